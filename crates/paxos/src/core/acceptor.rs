//! SAFETY: promise and accept. The acceptor of *Paxos Made Simple*, section 2.2, with one promise
//! that covers every slot.

use protocol::{Responder, Time, mutants};

use super::{AcceptorState, Fx, Paxos, acceptor_state::Entry};
use crate::{
    Accept, Accepted, AcceptedValue, Ballot, Ignored, Nack, Prepare, Promise, Record, Reply, Slot,
    Value,
};

/// What became of a vote that was asked for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum VoteResult {
    /// A higher ballot was promised.
    HigherBallot,
    /// The slot is below the floor.
    Truncated,
    /// This very vote was cast before.
    Duplicate,
    /// Cast now: save it.
    New,
    /// Another value is known to be chosen there: whoever asks was deposed and does not know it.
    OtherValueChosen,
    /// The value contradicts the same ballot's earlier one. Cannot happen among sound nodes.
    Contradiction,
}

impl AcceptorState {
    /// Phase 1b: promise unless something higher was promised (PMS 2.2, P1b). Whether the promise
    /// is new, or `None` if it is refused.
    pub(crate) fn promise(&mut self, ballot: Ballot) -> Option<bool> {
        if ballot < self.promised {
            return None;
        }
        let new = ballot > self.promised;
        self.promised = ballot;
        Some(new)
    }

    /// What was accepted from `from` on, one page of it, and where the next page starts. Slots
    /// below `committed` are not reported: they are settled, and the promise says so.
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

    /// Phase 2b: accept unless a higher ballot was promised (PMS 2.2, P1a).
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
    /// Phase 1b. The answer waits for the promise, and for every vote it reports, to be durable.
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

    /// Phase 2b. The answer waits for the vote to be durable; so does a repeated one.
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

    /// A refusal, with the outcome of the slot that was asked about if it is known: this is how a
    /// deposed leader learns.
    pub(super) fn nack(&self, slot: Option<Slot>) -> Nack {
        let chosen = slot.and_then(|slot| Some((slot, self.acceptor.chosen(slot)?.clone())));
        Nack { promised: self.acceptor.promised, committed: self.acceptor.committed, chosen }
    }
}
