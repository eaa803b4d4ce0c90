//! SAFETY: what may be proposed, and when it is chosen (PMS 2.2 P2c, and 3 for the gaps).

use std::collections::{BTreeMap, VecDeque};

use protocol::{PeerReply, mutants};

use super::quorum::{Members, Votes};
use crate::{
    Accepted, AcceptedValue, Ballot, Ignored, Mode, Promise, Slot, Slots, Value, Watermark,
    message::MAX_RANGES,
};

/// The widest gap between what is settled and the highest vote reported that a new leader of a log
/// takes on, in slots. Sound nodes stay far below; a larger number is a broken peer's, and would
/// oblige us to fill a desert. No single report is ever left out: it might be the only trace of a
/// chosen value. Who cannot honour all of them does not lead.
const MAX_RECOVERY_SLOTS: u64 = 1 << 20;

/// A node that has promised itself a ballot and asks the others to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Candidate {
    /// Its ballot.
    pub ballot: Ballot,
    /// Reports are asked from here: everything below is settled for the candidate itself.
    pub from: Slot,
    promises: Votes,
    start: Slot,
    highest_accepted: BTreeMap<Slot, (Ballot, bool, Value)>,
}

/// What a page of a promise led to.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PromiseResult {
    /// It was for another ballot, or counted before.
    Ignore(Ignored),
    /// This acceptor has more to report, from there on.
    NextPage(Slot),
    /// Not a quorum yet.
    Pending,
    /// A quorum has promised and reported completely.
    Won,
    /// A quorum has promised, but the reports oblige to more than can be done.
    GapTooLarge,
}

impl Candidate {
    pub(crate) fn new(ballot: Ballot, from: Slot) -> Self {
        Self {
            ballot,
            from,
            promises: Votes::default(),
            start: from,
            highest_accepted: BTreeMap::new(),
        }
    }

    /// Takes one page of a promise. An acceptor counts when its last page is here.
    pub(crate) fn on_promise(
        &mut self,
        members: &Members,
        origin: &PeerReply<()>,
        promise: Promise,
        mode: Mode,
    ) -> PromiseResult {
        if promise.ballot != self.ballot {
            return PromiseResult::Ignore(Ignored::StaleBallot);
        }
        self.start = self.start.max(promise.committed);
        for AcceptedValue { slot, ballot, value, is_chosen } in promise.accepted {
            // P2c: of all votes reported for a slot, the one with the highest ballot binds us. A
            // chosen value outranks them all; it is the same value anyway.
            let is_higher = match self.highest_accepted.get(&slot) {
                Some(_) if mutants::is_enabled("adopts-first-reported") => false,
                Some((best_ballot, is_best_chosen, _)) => {
                    (is_chosen, ballot) > (*is_best_chosen, *best_ballot)
                }
                None => true,
            };
            if is_higher {
                self.highest_accepted.insert(slot, (ballot, is_chosen, value));
            }
        }
        if let Some(next) = promise.next_page {
            return PromiseResult::NextPage(next);
        }
        if !self.promises.insert(members, origin) {
            return PromiseResult::Ignore(Ignored::Duplicate);
        }
        let highest_slot =
            self.highest_accepted.last_key_value().map_or(Slot(0), |(slot, _)| *slot);
        match mode {
            _ if !members.is_quorum(self.promises) => PromiseResult::Pending,
            Mode::Append if highest_slot.0.saturating_sub(self.start.0) > MAX_RECOVERY_SLOTS => {
                PromiseResult::GapTooLarge
            }
            _ => PromiseResult::Won,
        }
    }

    /// Takes office, with the proposals that the promises oblige it to make: bound values, and in
    /// a log a no-op for every gap between them. Slots below the highest `committed` reported are
    /// settled elsewhere and never proposed in.
    pub(crate) fn into_leader(mut self, mode: Mode) -> Leader {
        let start = self.start;
        self.highest_accepted = self.highest_accepted.split_off(&start);
        let recovery_end =
            self.highest_accepted.last_key_value().map_or(start, |(slot, _)| slot.next());
        let mut recovery_proposals = VecDeque::new();
        match mode {
            Mode::Append => {
                let mut slot = start;
                while slot < recovery_end {
                    let value = self
                        .highest_accepted
                        .remove(&slot)
                        .map_or(Value::Noop, |(_, _, value)| value);
                    recovery_proposals.push_back((slot, value));
                    slot = slot.next();
                }
            }
            Mode::Explicit => {
                recovery_proposals.extend(
                    self.highest_accepted.into_iter().map(|(slot, (_, _, value))| (slot, value)),
                );
            }
        }
        Leader {
            ballot: self.ballot,
            start,
            recovery_end,
            next_slot: recovery_end,
            chosen_end: start,
            recovery_proposals,
            tallies: Slots::default(),
        }
    }
}

/// A node that a quorum has promised to: it proposes at most one value per slot at its ballot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Leader {
    /// Its ballot.
    pub ballot: Ballot,
    /// Everything below is settled elsewhere: it proposes nothing there.
    pub start: Slot,
    /// The takeover ends here: reads wait until everything below is chosen.
    pub recovery_end: Slot,
    /// The next slot of a log.
    pub next_slot: Slot,
    /// Everything in `start..chosen_end` was chosen at this ballot.
    pub chosen_end: Slot,
    /// What the promises oblige it to propose and it has not proposed yet, in slot order.
    recovery_proposals: VecDeque<(Slot, Value)>,
    tallies: Slots<Tally>,
}

/// One proposal of this ballot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Tally {
    pub(crate) value: Value,
    pub(crate) votes: Votes,
    pub(crate) is_chosen: bool,
}

impl Leader {
    /// Is any value as good as another for `slot`? Not where something is settled, was proposed
    /// already, or is bound by what the promises reported (P2c).
    pub(crate) fn can_propose(&self, slot: Slot) -> bool {
        let needs_recovery =
            self.recovery_proposals.binary_search_by_key(&slot, |(slot, _)| *slot).is_ok();
        slot >= self.chosen_end && self.tallies.get(slot).is_none() && !needs_recovery
    }

    /// The next proposal that the promises oblige to, unless its slot was settled meanwhile.
    pub(crate) fn next_recovery_proposal(&mut self) -> Option<(Slot, Value)> {
        while let Some((slot, value)) = self.recovery_proposals.pop_front() {
            if slot >= self.chosen_end {
                return Some((slot, value));
            }
        }
        None
    }

    /// Whether it owes proposals.
    pub(crate) fn has_recovery_proposals(&self) -> bool {
        !self.recovery_proposals.is_empty()
    }

    /// Proposes `value` in `slot`: the only value of this ballot there.
    pub(crate) fn propose(&mut self, members: &Members, slot: Slot, value: Value) {
        assert!(self.can_propose(slot), "slot {slot} was proposed in already");
        let mut tally = Tally { value, votes: Votes::default(), is_chosen: false };
        if mutants::is_enabled("counts-own-vote-unsaved") {
            tally.votes.insert_unchecked(members, self.ballot.node);
        }
        self.tallies.insert(slot, tally);
        self.next_slot = self.next_slot.max(slot.next());
    }

    /// Counts a durable vote. `Ok(true)` when it made the slot chosen.
    pub(crate) fn count_vote(
        &mut self,
        members: &Members,
        origin: &PeerReply<()>,
        accepted: &Accepted,
    ) -> Result<bool, Ignored> {
        if accepted.ballot != self.ballot && !mutants::is_enabled("counts-mixed-ballots") {
            return Err(Ignored::StaleBallot);
        }
        let Some(tally) = self.tallies.get_mut(accepted.slot) else {
            return Err(Ignored::AlreadyChosen);
        };
        if tally.is_chosen {
            return Err(Ignored::AlreadyChosen);
        }
        if !tally.votes.insert(members, origin) {
            return Err(Ignored::Duplicate);
        }
        tally.is_chosen = members.is_quorum(tally.votes);
        Ok(tally.is_chosen)
    }

    /// Moves the watermark over everything tallied as chosen at this ballot, and lets go of it.
    pub(crate) fn advance_watermark(&mut self) {
        while self.tallies.get(self.chosen_end).is_some_and(|tally| tally.is_chosen) {
            self.chosen_end = self.chosen_end.next();
        }
        self.tallies.truncate_below(self.chosen_end);
    }

    /// An acceptor says that everything below `committed` is settled: nothing there is ours to
    /// propose, nor to claim.
    pub(crate) fn skip_committed(&mut self, committed: Slot) {
        if committed > self.chosen_end {
            self.start = committed;
            self.chosen_end = committed;
            self.next_slot = self.next_slot.max(committed);
            self.recovery_end = self.recovery_end.max(committed);
            self.tallies.truncate_below(committed);
            self.advance_watermark();
        }
    }

    /// Whether `slot` was chosen at this ballot: its value is the one proposed here.
    pub(crate) fn has_chosen(&self, slot: Slot) -> bool {
        let is_in_watermark = slot >= self.start && slot < self.chosen_end;
        is_in_watermark || self.tallies.get(slot).is_some_and(|tally| tally.is_chosen)
    }

    /// The tally of `slot`, while it is open or above the watermark.
    pub(crate) fn tally(&self, slot: Slot) -> Option<&Tally> {
        self.tallies.get(slot)
    }

    /// The proposals that are not chosen yet, in slot order.
    pub(crate) fn undecided(&self) -> impl Iterator<Item = (Slot, &Tally)> {
        self.tallies.iter_from(self.chosen_end).filter(|(_, tally)| !tally.is_chosen)
    }

    /// What may be said to be chosen: own tallies at this ballot, nothing else. Runs above the
    /// watermark are listed from `from` on, as many as fit.
    pub(crate) fn watermark(&self, mode: Mode, from: Slot) -> Watermark {
        let mut ranges: Vec<(Slot, Slot)> = Vec::new();
        if mode == Mode::Explicit {
            let from = from.max(self.chosen_end);
            for (slot, _) in self.tallies.iter_from(from).filter(|(_, t)| t.is_chosen) {
                let is_full = ranges.len() == MAX_RANGES;
                match ranges.last_mut() {
                    Some((_, end)) if *end == slot => *end = slot.next(),
                    _ if is_full => break,
                    _ => ranges.push((slot, slot.next())),
                }
            }
        }
        Watermark { start: self.start, end: self.chosen_end, ranges }
    }
}
