//! Where the records of live slots stand in the log, so that it knows what may go.

use protocol::Lsn;

use crate::{Record, Slot, Slots};

/// The latest record of each slot from the floor on.
#[derive(Debug, Default)]
pub(super) struct RecordIndex(Slots<Lsn>);

impl RecordIndex {
    /// `slot` stands in record `lsn` now.
    pub(super) fn insert(&mut self, slot: Slot, lsn: Lsn) {
        if slot >= self.0.base() {
            self.0.insert(slot, lsn);
        }
    }

    /// One record of the own past.
    pub(super) fn replay(&mut self, lsn: Lsn, record: &Record, floor: Slot) {
        match record {
            Record::Accepted { slot, .. } | Record::Learned { slot, .. } => self.insert(*slot, lsn),
            Record::Checkpoint { .. } => self.truncate_below(floor),
            Record::Promised { .. } => {}
        }
    }

    /// Slots below `floor` need no record.
    pub(super) fn truncate_below(&mut self, floor: Slot) {
        self.0.truncate_below(floor);
    }

    /// The first record still needed, now that record `lsn` is a checkpoint.
    pub(super) fn first_needed(&self, lsn: Lsn) -> Lsn {
        self.0
            .iter_from(Slot(0))
            .map(|(_, record_lsn)| *record_lsn)
            .min()
            .map_or(lsn, |first| first.min(lsn))
    }
}
