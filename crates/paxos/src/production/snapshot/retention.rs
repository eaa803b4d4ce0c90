//! The sender's rule: keep the log while a peer downloads a snapshot and catches up.

use std::time::Duration;

use protocol::Time;

/// The longest time for which one chunk holds the log.
const MAX_HOLD: Duration = Duration::from_secs(120);

/// Defers compaction for peers that download a snapshot. Otherwise a peer of a busy group would find
/// the slots after its snapshot compacted, and would need one snapshot after another.
///
/// Such a peer *holds* the log. A hold ends when the peer has been silent for too long, or when a new
/// download has become cheaper than the log. Suppose that a peer downloads 100 MB, and a new snapshot
/// allows a compaction when the log has 500 MB. That compaction is deferred, at most until the first
/// snapshot at which the log has 600 MB or more.
#[derive(Debug, Default)]
pub struct Retention {
    hold: Option<Hold>,
    /// The size of the log when the oldest deferred compaction became possible.
    deferred_at: Option<u64>,
}

/// The claim of all downloads on the log.
#[derive(Clone, Copy, Debug, Default)]
struct Hold {
    until: Time,
    /// The size of the largest snapshot that the hold serves.
    bytes: u64,
}

impl Retention {
    /// Holds the log for a peer that has asked for a part of a snapshot of `bytes`. The peer gets one
    /// second per megabyte to ask again, or to install the snapshot and fetch the later slots.
    pub fn hold(&mut self, now: Time, bytes: u64) {
        let until = now.plus(Duration::from_micros(bytes).min(MAX_HOLD));
        let old = self.hold.unwrap_or_default();
        self.hold = Some(Hold { until: until.max(old.until), bytes: bytes.max(old.bytes) });
    }

    /// Ends the hold early.
    pub fn release(&mut self) {
        // An expired hold still has a deadline, at which the caller takes the deferred compaction.
        if let Some(hold) = &mut self.hold {
            *hold = Hold { until: Time::ZERO, bytes: 0 };
        }
    }

    /// Notes that a new snapshot allows a compaction. `log_bytes` must grow with the log.
    pub fn on_snapshot(&mut self, log_bytes: u64) {
        let deferred_at = *self.deferred_at.get_or_insert(log_bytes);
        let growth = log_bytes.saturating_sub(deferred_at);
        if self.hold.is_some_and(|hold| growth >= hold.bytes) {
            self.hold = None;
        }
    }

    /// Returns whether to compact now. Call it after `on_snapshot`, and at the deadline.
    pub fn take_compaction(&mut self, now: Time) -> bool {
        if self.hold.is_some_and(|hold| now < hold.until) {
            return false;
        }
        self.hold = None;
        self.deferred_at.take().is_some()
    }

    /// Returns the end of the hold, if there is one.
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        self.hold.map(|hold| hold.until)
    }
}
