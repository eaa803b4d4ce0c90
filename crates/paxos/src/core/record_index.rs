//! Where the records of live slots stand in the log, so that it knows what may go.

use protocol::Lsn;

use crate::{Record, Slot, Slots};

/// The LSN of each retained slot's latest record. It determines how far the log can be truncated.
#[derive(Debug, Default)]
pub(super) struct RecordIndex(Slots<Lsn>);

impl RecordIndex {
    pub(super) fn insert(&mut self, slot: Slot, lsn: Lsn) {
        if slot >= self.0.base() {
            self.0.insert(slot, lsn);
        }
    }

    /// Indexes one record during recovery.
    pub(super) fn replay(&mut self, lsn: Lsn, record: &Record, floor: Slot) {
        match record {
            Record::Accepted { slot, .. } | Record::Learned { slot, .. } => self.insert(*slot, lsn),
            Record::Checkpoint { .. } => self.truncate_below(floor),
            Record::Promised { .. } => {}
        }
    }

    pub(super) fn truncate_below(&mut self, floor: Slot) {
        self.0.truncate_below(floor);
    }

    /// Returns the first record that recovery needs, given a checkpoint at `lsn`.
    pub(super) fn first_needed(&self, lsn: Lsn) -> Lsn {
        self.0
            .iter_from(Slot(0))
            .map(|(_, record_lsn)| *record_lsn)
            .min()
            .map_or(lsn, |first| first.min(lsn))
    }
}
