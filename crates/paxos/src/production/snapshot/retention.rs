//! The sender's rule: keep the log while a peer downloads a snapshot and catches up.

use std::time::Duration;

use protocol::Time;

/// The longest time for which one chunk holds the log.
const MAX_HOLD: Duration = Duration::from_secs(120);

/// Defers compaction for peers that download. Otherwise a peer under load finds the slots after its
/// snapshot compacted, and needs one snapshot after another.
///
/// A slow peer holds the log until the next snapshot, and beyond it only until the log has grown by
/// the size of the download. From there on, a new download is cheaper than the log.
#[derive(Debug, Default)]
pub struct Retention {
    /// The end of the hold, and the size of the largest snapshot that it serves.
    hold: Option<(Time, u64)>,
    /// The size of the log when the oldest deferred compaction became possible.
    deferred_at: Option<u64>,
}

impl Retention {
    /// Holds the log for a peer that has asked for a part of a snapshot of `bytes`. It gets one
    /// second per megabyte to ask again, or to install the snapshot and fetch the later slots.
    pub fn hold(&mut self, now: Time, bytes: u64) {
        let until = now.plus(Duration::from_micros(bytes).min(MAX_HOLD));
        let (old_until, old_bytes) = self.hold.unwrap_or_default();
        self.hold = Some((until.max(old_until), bytes.max(old_bytes)));
    }

    /// Ends the hold early.
    pub fn release(&mut self) {
        self.hold = self.hold.map(|_| (Time::ZERO, 0));
    }

    /// Notes that a new snapshot allows a compaction. `log_bytes` must grow with the log.
    pub fn on_snapshot(&mut self, log_bytes: u64) {
        let growth = log_bytes.saturating_sub(*self.deferred_at.get_or_insert(log_bytes));
        self.hold.take_if(|(_, bytes)| growth >= *bytes);
    }

    /// Returns whether to compact now. Call it after `on_snapshot`, and at the deadline.
    pub fn take_compaction(&mut self, now: Time) -> bool {
        self.hold.take_if(|(until, _)| *until <= now);
        self.hold.is_none() && self.deferred_at.take().is_some()
    }

    /// Returns the end of the hold, if there is one.
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        self.hold.map(|(until, _)| until)
    }
}
