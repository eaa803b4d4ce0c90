//! The acceptor: promises, votes, and their recovery from the log. Safety-critical.
//!
//! This is the acceptor of *Paxos Made Simple*, section 2.2, with one promise that covers all
//! slots. A *vote* is an accepted proposal.

use protocol::{Responder, Time, mutants};

use super::{AcceptorState, Fx, Paxos, acceptor_state::Entry};
use crate::{
    Accept, Accepted, AcceptedValue, Ballot, Ignored, Nack, Prepare, Promise, Record, Reply, Slot,
    Value,
};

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
    /// Phase 1b: promises `ballot` unless a higher one was promised. Returns whether the promise is
    /// new, or `None` if it is rejected.
    pub(crate) fn promise(&mut self, ballot: Ballot) -> Option<bool> {
        if ballot < self.promised {
            return None;
        }
        let new = ballot > self.promised;
        self.promised = ballot;
        Some(new)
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
            bytes += entry.value.len() + 32;
            let Entry { ballot, value, is_chosen } = entry.clone();
            page.push(AcceptedValue { slot, ballot, value, is_chosen });
        }
        (page, None)
    }

    /// Phase 2b: accepts the proposal unless a higher ballot was promised (rule P1a).
    pub(crate) fn vote(&mut self, ballot: Ballot, slot: Slot, value: &Value) -> VoteResult {
        if ballot < self.promised && !mutants::is_enabled("accepts-below-promise") {
            return VoteResult::HigherBallot;
        }
        if slot < self.floor {
            return VoteResult::Truncated;
        }
        let is_chosen = match self.slots.get(slot) {
            Some(entry) if entry.is_chosen && !entry.value.fast_eq(value) => {
                return VoteResult::OtherValueChosen;
            }
            Some(entry) if entry.ballot == ballot && entry.value.fast_eq(value) => {
                return VoteResult::Duplicate;
            }
            Some(entry) if entry.ballot == ballot => return VoteResult::Contradiction,
            Some(entry) => entry.is_chosen,
            None => false,
        };
        self.promised = self.promised.max(ballot);
        self.slots.insert(slot, Entry { ballot, value: value.clone(), is_chosen });
        VoteResult::New
    }
}

impl Paxos {
    /// Handles `Prepare`. `fx.reply` holds the reply until the promise and all reported votes are
    /// durable.
    pub(super) fn on_prepare(
        &mut self,
        now: Time,
        responder: Responder,
        prepare: &Prepare,
        fx: &mut Fx,
    ) {
        let ballot = prepare.ballot;
        self.election.observe_ballot(ballot);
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
            Some(false) => {}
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
        let Accept { ballot, slot, value, watermark } = accept;
        self.election.observe_ballot(ballot);
        self.instances.observe_slot(slot);
        match self.acceptor.vote(ballot, slot, &value) {
            VoteResult::HigherBallot | VoteResult::OtherValueChosen => {
                let nack = self.nack(Some(slot));
                return fx.reply(responder, nack.into());
            }
            VoteResult::Truncated => {
                let nack = self.nack(None);
                return fx.reply(responder, nack.into());
            }
            VoteResult::Contradiction => return self.ignore(Ignored::Contradiction, fx),
            VoteResult::Duplicate => {}
            VoteResult::New => {
                let committed = self.acceptor.committed;
                let lsn = fx.save(Record::Accepted { ballot, slot, value, committed });
                self.record_index.insert(slot, lsn);
            }
        }
        self.follow(now, ballot, fx);
        let committed = self.acceptor.committed;
        fx.reply(responder, Reply::from(Accepted { ballot, slot, committed }));
        self.on_watermark(ballot, &watermark, fx);
    }

    /// Builds a rejection. It includes the chosen value of `slot`, if known, so that a deposed
    /// leader learns it.
    pub(super) fn nack(&self, slot: Option<Slot>) -> Nack {
        let chosen = slot.and_then(|slot| Some((slot, self.acceptor.chosen(slot)?.clone())));
        Nack { promised: self.acceptor.promised, committed: self.acceptor.committed, chosen }
    }
}
