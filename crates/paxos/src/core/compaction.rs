//! Compaction: truncates the log once the application has a snapshot.
//!
//! The node discards the values that the snapshot covers, except for some *trailing* slots, which spare
//! a slightly lagging peer a snapshot. With a snapshot of the slots below 5,000, and 1,024 trailing
//! slots of small values, the floor (the first slot kept) becomes 3,976.
//!
//! On disk, only the start of the log can be deleted, and that start may hold the node's promise or its
//! membership. So the node first saves those again, and keeps all records from the first one that a
//! retained slot or the latest checkpoint needs.

use std::collections::BTreeMap;

use protocol::Lsn;

use super::{Fx, Paxos};
use crate::{
    Slot, Value,
    agreement::{self, Record},
};

/// What a node needs to know in order to truncate its log.
#[derive(Debug)]
pub(super) struct Compaction {
    /// The LSN of each retained slot's first record.
    first_records: BTreeMap<Slot, Lsn>,
    /// The end (exclusive) of the application's latest snapshot.
    pub(super) snapshot: Option<Slot>,
}

impl Compaction {
    pub(super) fn new(applied: Slot) -> Self {
        Self { first_records: BTreeMap::new(), snapshot: (applied > Slot(0)).then_some(applied) }
    }

    /// Appends `record` to the log.
    pub(super) fn save(&mut self, record: Record, fx: &mut Fx) {
        let lsn = fx.save(record.clone().into());
        self.on_saved(lsn, &record);
    }

    /// Notes the `lsn` of `record`, so that a truncation keeps the record while it is needed.
    pub(super) fn on_saved(&mut self, lsn: Lsn, record: &Record) {
        match record {
            Record::Promised { .. } => {}
            Record::Accepted { slot, .. } | Record::Learned { slot, .. } => {
                self.first_records.entry(*slot).or_insert(lsn);
            }
            Record::Checkpoint { floor, .. } => {
                self.first_records = self.first_records.split_off(floor);
                // The log needs its latest checkpoint, whichever slots it keeps.
                self.first_records.insert(Slot::END, lsn);
            }
        }
    }
}

impl Paxos {
    /// Discards all slots below `floor`. Their records are deleted once a checkpoint is durable.
    pub(super) fn truncate_log(&mut self, floor: Slot, fx: &mut Fx) {
        self.chosen_log.truncate_below(floor);
        self.forget_committed(fx);
        let floor = self.chosen_log.floor();
        self.replication.abandon_below(floor, fx);
        self.forget_instances(floor, fx);

        // The truncation may delete any record that belongs to no retained slot, so save again all
        // that a restart needs.
        self.compaction.save(agreement::checkpoint(&self.acceptor, &self.chosen_log), fx);
        self.save_membership_again(fx);
        self.leases.save_length_again(fx);
        self.known_votes.save(fx);

        let first_needed = self.compaction.first_records.values().min();
        fx.truncate_log(*first_needed.expect("the checkpoint is needed"));
    }

    /// Truncates the log after the application saved a snapshot of all slots below `upto`. Keeps
    /// some trailing slots for lagging peers.
    pub fn on_compact(&mut self, upto: Slot, fx: &mut Fx) {
        // After a restart, the log may not yet be truncated for the current snapshot.
        let is_outdated = self.compaction.snapshot.is_some_and(|latest| upto < latest);
        if is_outdated || upto > self.delivery.next {
            return;
        }

        self.compaction.snapshot = Some(upto);
        let floor = self.first_trailing_slot(upto.min(self.chosen_log.committed()));
        self.truncate_log(floor, fx);
    }

    /// Returns whether the log begins after the application's latest snapshot, as it does when a newer
    /// one was damaged.
    pub(crate) fn lacks_snapshot(&self) -> bool {
        self.compaction.snapshot.unwrap_or_default() < self.chosen_log.floor()
    }

    /// Returns the first slot to keep when compacting up to `upto`.
    fn first_trailing_slot(&self, upto: Slot) -> Slot {
        let lowest = Slot(upto.0.saturating_sub(self.config.tuning.trailing_slots))
            .max(self.chosen_log.floor());

        // Go back from `upto` for as long as the values fit in `trailing_bytes`.
        let mut floor = upto;
        let mut budget = self.config.tuning.trailing_bytes;
        while floor > lowest {
            let previous = Slot(floor.0 - 1);
            let size = self.chosen_log.value(previous).map_or(0, Value::size);
            let Some(remaining) = budget.checked_sub(size) else { break };
            floor = previous;
            budget = remaining;
        }
        floor.max(lowest)
    }

    /// Commits the slots below `end` that the application's state covers but the log lacks. Returns
    /// whether there were any.
    ///
    /// The application's state holds no memberships. The caller must therefore know that this node has
    /// every membership that was chosen in these slots; a snapshot alone commits nothing.
    pub(super) fn skip_applied(&mut self, end: Slot, fx: &mut Fx) -> bool {
        let end = end.min(self.delivery.next);
        if end <= self.chosen_log.committed() {
            return false;
        }

        self.truncate_log(end, fx);
        // The values above the gap are now committed too.
        self.deliver(fx);
        true
    }

    /// Continues after the application installed a snapshot of all slots below `upto`. The promise and
    /// later votes are kept.
    pub fn on_install(&mut self, upto: Slot, fx: &mut Fx) {
        self.delivery.is_paused = false;
        if upto > self.delivery.next {
            self.compaction.snapshot = Some(upto);
            self.delivery.next = upto;

            // A snapshot holds no memberships, so the log skips only the slots whose memberships
            // this node is known to have.
            let skippable = self.catch_up.skippable.max(self.chosen_log.committed());
            self.truncate_log(upto.min(skippable), fx);
            self.catch_up.skip_delay();
        }
        self.deliver(fx);
    }
}
