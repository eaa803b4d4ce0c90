//! The acceptor: promises, votes, and their recovery from the log. Safety-critical.
//!
//! This is the acceptor of *Paxos Made Simple*, section 2.2, with one promise that covers all
//! slots. A *vote* is an accepted proposal.
//!
//! Branches behind `mutants::is_enabled` are deliberate bugs that only mutation tests turn on.

use std::num::NonZeroU64;

use protocol::{CallId, Lsn, Responder, Time, mutants};

use super::{Fx, Paxos, SlotRanges};
use crate::{
    Ballot, Slot,
    core::{
        Accept, Accepted, AcceptedValue, Nack, Output, Prepare, Promise, Record, Reply, Slots,
        Value,
    },
};

/// The estimated bytes that each slot adds to a `Promise` or `FetchReply`, besides its value.
pub(super) const PAGE_ENTRY_OVERHEAD: usize = 32;

/// An acceptor's state for one slot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Entry {
    /// The ballot of the latest vote, or [`Ballot::NONE`] if the value was only learned.
    pub ballot: Ballot,
    /// The value voted for, or the chosen one.
    pub value: Value,
    /// Whether `value` is known to be chosen.
    pub is_chosen: bool,
}

/// The state of an acceptor: one promise for all slots, and an entry per slot.
///
/// It contains no time or randomness, so model checks can hash it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct AcceptorState {
    /// The highest ballot promised. Lower ballots are rejected.
    pub(crate) promised: Ballot,
    /// The first retained slot. Earlier ones are in a snapshot, or all members have released them
    /// with `Done`.
    pub(crate) floor: Slot,
    /// The end of the committed prefix: all slots below it are chosen.
    pub(crate) committed: Slot,
    /// The entries from `floor` on.
    pub(crate) slots: Slots<Entry>,
    /// An index of the chosen entries above `committed`.
    pub(crate) chosen_ranges: SlotRanges,
}

/// The acceptor's response to a proposal.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum VoteResult {
    /// Rejected: a higher ballot was promised.
    HigherBallot,
    /// Rejected: the slot was truncated from the log.
    Truncated,
    /// The same proposal was accepted before.
    Duplicate,
    /// Accepted. The caller must save the vote.
    New,
    /// Rejected: a different value is chosen, so the sender is a deposed leader.
    OtherValueChosen,
    /// The same ballot already proposed a different value. Only a faulty node does this.
    Contradiction,
}

impl AcceptorState {
    /// Returns the highest ballot promised.
    #[must_use]
    pub fn promised(&self) -> Ballot {
        self.promised
    }

    /// Returns the first slot that has not been truncated.
    #[must_use]
    pub fn floor(&self) -> Slot {
        self.floor
    }

    /// Returns the end (exclusive) of the committed prefix.
    #[must_use]
    pub fn committed(&self) -> Slot {
        self.committed
    }

    /// Returns the entry of `slot`.
    #[must_use]
    pub fn entry(&self, slot: Slot) -> Option<&Entry> {
        self.slots.get(slot)
    }

    /// Returns the entries of `from` and later slots, in order.
    pub fn entries_from(&self, from: Slot) -> impl Iterator<Item = (Slot, &Entry)> {
        self.slots.iter_from(from)
    }

    /// Returns the chosen value of `slot`, if it is known and not truncated.
    #[must_use]
    pub fn chosen(&self, slot: Slot) -> Option<&Value> {
        self.entry(slot).filter(|entry| entry.is_chosen).map(|entry| &entry.value)
    }

    /// Phase 1b: promises `ballot` unless a higher one was promised. Returns whether the promise is
    /// new, or `None` if it is rejected.
    pub(crate) fn promise(&mut self, ballot: Ballot) -> Option<bool> {
        if ballot < self.promised {
            return None;
        }
        let is_new = ballot > self.promised;
        self.promised = ballot;
        Some(is_new)
    }

    /// Returns one page of the values accepted in `from` and later slots, and the start of the next
    /// page.
    ///
    /// Committed slots are omitted: [`Promise::committed`] keeps the candidate from proposing
    /// there.
    pub(crate) fn accepted_page(
        &self,
        from: Slot,
        max_page_bytes: usize,
    ) -> (Vec<AcceptedValue>, Option<Slot>) {
        let mut page = Vec::new();
        let mut bytes = 0;
        for (slot, entry) in self.slots.iter_from(from.max(self.committed)) {
            if !page.is_empty() && bytes + entry.value.len() > max_page_bytes {
                return (page, Some(slot));
            }
            bytes += entry.value.len() + PAGE_ENTRY_OVERHEAD;
            let Entry { ballot, value, is_chosen } = entry.clone();
            page.push(AcceptedValue { slot, ballot, value, is_chosen });
        }
        (page, None)
    }

    /// Phase 2b: accepts the proposal unless a higher ballot was promised (rule P1a).
    #[inline(always)]
    pub(crate) fn vote(&mut self, ballot: Ballot, slot: Slot, value: &Value) -> VoteResult {
        if ballot < self.promised && !mutants::is_enabled("accepts-below-promise") {
            return VoteResult::HigherBallot;
        }
        if slot < self.floor {
            return VoteResult::Truncated;
        }
        let cell = self.slots.cell(slot);
        let is_chosen = match cell {
            Some(entry) if entry.is_chosen && entry.value != *value => {
                return VoteResult::OtherValueChosen;
            }
            Some(entry) if entry.ballot == ballot && entry.value == *value => {
                return VoteResult::Duplicate;
            }
            Some(entry) if entry.ballot == ballot => return VoteResult::Contradiction,
            Some(entry) => entry.is_chosen,
            None => false,
        };
        if ballot > self.promised {
            self.promised = ballot;
        }
        *cell = Some(Entry { ballot, value: value.clone(), is_chosen });
        VoteResult::New
    }

    /// Applies one record during recovery. Records must be replayed in log order.
    pub(crate) fn replay(&mut self, record: &Record) {
        match record {
            Record::Promised { ballot } => self.promised = self.promised.max(*ballot),
            Record::Accepted { ballot, slot, value, committed } => {
                self.promised = self.promised.max(*ballot);
                if *slot >= self.floor {
                    let is_chosen = self.chosen(*slot).is_some();
                    let value = match self.entry(*slot) {
                        // A learned value is the chosen one; a later vote can only repeat it.
                        Some(entry) if is_chosen => entry.value.clone(),
                        _ => value.clone(),
                    };
                    self.slots.insert(*slot, Entry { ballot: *ballot, value, is_chosen });
                }
                self.commit_up_to(*committed);
            }
            Record::Learned { slot, value } => {
                if *slot >= self.floor {
                    let ballot = self.entry(*slot).map_or(Ballot::NONE, |entry| entry.ballot);
                    let entry = Entry { ballot, value: value.clone(), is_chosen: true };
                    self.slots.insert(*slot, entry);
                    self.on_entry_chosen(*slot);
                }
            }
            Record::Lease { .. } | Record::KnownVotes(_) | Record::VotesLost => {}
            Record::Checkpoint { promised, floor, committed } => {
                self.promised = self.promised.max(*promised);
                self.truncate_below(*floor);
                self.commit_up_to(*committed);
            }
        }
    }

    /// Marks the slots below `committed` as chosen, stopping at the first missing entry.
    fn commit_up_to(&mut self, committed: Slot) {
        while self.committed < committed {
            let Some(entry) = self.slots.get_mut(self.committed) else { return };
            entry.is_chosen = true;
            self.committed = self.committed.next();
        }
    }

    /// Extends the committed prefix or `chosen_ranges` by `slot`, which was just marked as chosen.
    #[inline(always)]
    pub(crate) fn on_entry_chosen(&mut self, slot: Slot) {
        if slot > self.committed {
            self.chosen_ranges.insert(slot);
        } else if slot == self.committed {
            self.committed = slot.next();
        }
        if !self.chosen_ranges.is_empty() {
            self.advance_committed();
        }
    }

    /// Advances `committed` over consecutive chosen slots.
    pub(crate) fn advance_committed(&mut self) {
        while self.slots.get(self.committed).is_some_and(|entry| entry.is_chosen) {
            self.committed = self.committed.next();
        }
        if mutants::is_enabled("commits-across-a-gap")
            && let Some((slot, _)) = self.slots.iter_from(self.committed).find(|(_, e)| e.is_chosen)
        {
            self.committed = slot.next();
        }
        self.chosen_ranges.truncate_below(self.committed);
    }

    /// Discards all slots below `floor` and treats them as committed. The floor never decreases.
    pub(crate) fn truncate_below(&mut self, floor: Slot) {
        if floor > self.floor {
            self.floor = floor;
            self.slots.truncate_below(floor);
            self.committed = self.committed.max(floor);
            self.advance_committed();
        }
    }
}

impl Paxos {
    /// Handles `Prepare`. `fx.reply` holds the reply until the promise and all reported votes are
    /// durable.
    #[cold]
    pub(super) fn on_prepare(
        &mut self,
        now: Time,
        responder: Responder,
        prepare: &Prepare,
        fx: &mut Fx,
    ) {
        let ballot = prepare.ballot;
        self.election.observe_ballot(ballot);
        if self.grants.forbid(now, ballot, prepare.released) {
            return fx.reply(responder, self.nack(None).into());
        }
        match self.acceptor.promise(ballot) {
            None => {
                let nack = self.nack(None);
                return fx.reply(responder, nack.into());
            }
            Some(true) => {
                if !mutants::is_enabled("promise-not-saved") {
                    fx.save(Record::Promised { ballot });
                }
                self.on_higher_ballot(now, ballot, fx);
            }
            Some(false) => {} // The ballot was already promised, so there is nothing to save.
        }
        let (accepted, next_page) =
            self.acceptor.accepted_page(prepare.from, self.config.max_page_bytes);
        let committed = self.acceptor.committed;
        fx.reply(responder, Promise { ballot, committed, accepted, next_page }.into());
    }

    /// Handles `Accept`. `fx.reply` holds the reply until the vote is durable, also for a
    /// duplicate.
    pub(super) fn on_accept(
        &mut self,
        now: Time,
        responder: Responder,
        accept: Accept,
        fx: &mut Fx,
    ) {
        if self.must_catch_up_first(&accept) {
            return fx.reply(responder, self.nack(None).into());
        }
        let Accept { ballot, slot, value, watermark, .. } = accept;
        self.election.observe_ballot(ballot);
        match self.vote(ballot, slot, value, fx) {
            VoteResult::New | VoteResult::Duplicate => {}
            VoteResult::HigherBallot | VoteResult::OtherValueChosen | VoteResult::Truncated => {
                return fx.reply(responder, self.nack(Some(slot)).into());
            }
            VoteResult::Contradiction => {
                return fx.output_immediately(Output::Contradiction { slot });
            }
        }
        self.follow(now, ballot, fx);
        let committed = self.acceptor.committed;
        fx.reply(responder, Reply::from(Accepted { ballot, slot, committed }));
        self.on_watermark(ballot, &watermark, fx);
    }

    /// Votes on this leader's own proposal. The vote counts only when its reply arrives, which
    /// `fx.reply_to_self` holds until the vote is durable.
    pub(super) fn accept_own(
        &mut self,
        ballot: Ballot,
        slot: Slot,
        value: Value,
        fx: &mut Fx,
    ) -> CallId {
        match self.vote(ballot, slot, value, fx) {
            VoteResult::New | VoteResult::Duplicate => {
                let committed = self.acceptor.committed;
                fx.reply_to_self(Accepted { ballot, slot, committed }.into())
            }
            _ => fx.reply_to_self(self.nack(Some(slot)).into()),
        }
    }

    /// Votes on a proposal, and saves the vote if it is new.
    #[inline(always)]
    fn vote(&mut self, ballot: Ballot, slot: Slot, value: Value, fx: &mut Fx) -> VoteResult {
        self.instances.observe_slot(slot);
        let result = self.acceptor.vote(ballot, slot, &value);
        if result == VoteResult::New {
            self.backlog.add(self.delivered, &value);
            let committed = self.acceptor.committed;
            let lsn = fx.save(Record::Accepted { ballot, slot, value, committed });
            self.record_index.insert(slot, lsn);
            // The announcement that this slot is chosen may have arrived before the proposal.
            // Make the next watermark check the slot again.
            self.applied_watermark.1 = self.applied_watermark.1.min(slot);
        }
        result
    }

    /// Builds a rejection. It includes the chosen value of `slot`, if known, so that a deposed
    /// leader learns it.
    #[cold]
    pub(super) fn nack(&self, slot: Option<Slot>) -> Nack {
        let chosen = slot.and_then(|slot| Some((slot, self.acceptor.chosen(slot)?.clone())));
        Nack { promised: self.acceptor.promised, committed: self.acceptor.committed, chosen }
    }
}

/// The LSN of each retained slot's latest record. It determines how far the log can be truncated.
#[derive(Debug, Default)]
pub(super) struct RecordIndex(Slots<NonZeroU64>);

impl RecordIndex {
    pub(super) fn insert(&mut self, slot: Slot, lsn: Lsn) {
        if slot >= self.0.base() {
            *self.0.cell(slot) = NonZeroU64::new(lsn.0); // LSNs start at 1.
        }
    }

    /// Indexes one record during recovery.
    pub(super) fn replay(&mut self, lsn: Lsn, record: &Record, floor: Slot) {
        match record {
            Record::Accepted { slot, .. } | Record::Learned { slot, .. } => self.insert(*slot, lsn),
            Record::Checkpoint { .. } => self.truncate_below(floor),
            _ => {}
        }
    }

    pub(super) fn truncate_below(&mut self, floor: Slot) {
        self.0.truncate_below(floor);
    }

    /// Returns the first record that recovery needs, given the LSN of the latest checkpoint.
    pub(super) fn first_needed(&self, checkpoint: Lsn) -> Lsn {
        self.0
            .iter_from(Slot(0))
            .map(|(_, record_lsn)| Lsn(record_lsn.get()))
            .min()
            .map_or(checkpoint, |first| first.min(checkpoint))
    }
}
