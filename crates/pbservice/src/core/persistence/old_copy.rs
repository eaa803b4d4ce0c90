//! A new backup keeps its last complete state, the *old copy*, until the new one has arrived. The
//! old copy is never served. An operator can export it if the primary's disk fails meanwhile.

use protocol::Effects;
use viewservice::Incarnation;

use super::Persister;
use crate::{
    core::Replica,
    message::{ITEM_OVERHEAD, Record},
    state::{State, TransferProgress},
};

/// The number of keys of a discarded old copy that are freed in one step.
///
/// Freeing millions of keys at once would delay the backup's pings. The backup would lose its role,
/// receive the state again, and stall again at the end of that transfer.
const KEYS_FREED_PER_STEP: usize = 65_536;

/// The incarnation under which the old copy is logged again. This number tells recovery that the copy
/// is out of date, so the server inherits no role. The view service never issues this number.
pub(super) const STALE_COPY: Incarnation = Incarnation(0);

impl Persister {
    /// Empties `state`, and keeps it as the old copy if it was complete.
    pub(in crate::core) fn retire(&mut self, state: &mut State) {
        let state = std::mem::replace(state, State::missing());
        let logged_bytes = std::mem::take(&mut self.bytes_since_checkpoint);
        if self.is_durable && state.is_complete() && !state.is_unused() {
            self.old_copy = Some(state);
            self.abandoned_bytes = 0;
        } else {
            self.abandoned_bytes += logged_bytes;
        }
    }

    /// Logs that this server has given up its state in order to receive the primary's.
    pub(in crate::core) fn log_wipe(&mut self, fx: &mut Effects<Replica>) {
        let Some(incarnation) = self.reset() else { return };
        let start_lsn = fx.save(Record::Wiped(incarnation));
        self.is_empty_start_logged = false;
        self.wiped_lsn = Some(start_lsn);
        self.abandoned_bytes += ITEM_OVERHEAD;

        let Some(old_copy) = &self.old_copy else {
            // Nothing before this record is worth keeping.
            self.drop_old_copy(fx);
            return;
        };

        // The records of failed transfers follow the old copy in the log, so they cannot be truncated
        // without it. Before they fill the disk, log the old copy again and truncate everything before
        // the new records.
        let copy_bytes = old_copy.transfer_bytes();
        let has_space = copy_bytes as u64 <= self.available_bytes;
        if has_space && self.abandoned_bytes > self.checkpoint_bytes.max(copy_bytes) {
            log_stale_copy(old_copy, fx);
            self.wiped_lsn = Some(fx.save(Record::Wiped(incarnation)));
            self.abandoned_bytes = 0;
            fx.truncate_log(start_lsn);
        }
    }

    /// Discards everything before the current transfer, once the records so far are durable.
    pub(super) fn drop_old_copy(&mut self, fx: &mut Effects<Replica>) {
        if let Some(wiped_lsn) = self.wiped_lsn.take() {
            self.discarded = self.old_copy.take();
            self.abandoned_bytes = 0;
            self.free_discarded_keys();
            fx.truncate_log(wiped_lsn);
        }
    }

    pub(super) fn free_discarded_keys(&mut self) {
        if let Some(state) = self.discarded.take() {
            self.discarded = state.free_keys(KEYS_FREED_PER_STEP);
        }
    }
}

/// Logs all of `old_copy` like a transfer, under the incarnation [`STALE_COPY`].
fn log_stale_copy(old_copy: &State, fx: &mut Effects<Replica>) {
    fx.save(Record::Wiped(STALE_COPY));
    fx.save(Record::Items(vec![old_copy.begin_transfer()]));

    let mut progress = TransferProgress::start();
    while progress != TransferProgress::Complete {
        let (chunk, next) = old_copy.next_chunk(&progress);
        fx.save(Record::Items(vec![chunk]));
        progress = next;
    }
}
