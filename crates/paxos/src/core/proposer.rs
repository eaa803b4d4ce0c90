//! The proposer: ballots, the choice of values, and the counting of votes. Safety-critical.
//!
//! A [`Candidate`] runs phase 1 and a [`Leader`] runs phase 2. See *Paxos Made Simple*: section 2.2
//! for rule P2c, and section 3 for gaps in the log.
//!
//! The *watermark* is the range of slots that the leader announces as chosen, like Raft's commit
//! index. Branches behind `mutants::is_enabled` are deliberate bugs that only mutation tests turn
//! on.

use std::collections::{BTreeMap, VecDeque};

use protocol::{NodeId, PeerReply, Time, mutants};

use super::{Fx, Members, Paxos, Replication, Role, SlotRanges, Votes};
use crate::{
    Ballot, Mode, Slot,
    core::{
        Accepted, AcceptedValue, Ignored, Output, Prepare, Promise, Record, RoleChangeReason,
        Slots, Value, Watermark,
        message::{MAX_RANGES, MAX_ROUND},
    },
};

/// The maximum number of gaps that a new leader fills with no-ops in `Append` mode.
///
/// A leader has few slots in flight, so only a faulty peer's vote leaves more gaps, and filling them
/// could exhaust memory. Ignoring the vote would be unsafe, because it might be the only trace of a
/// chosen value. The candidate gives up instead.
const MAX_NOOPS: u64 = 1 << 20;

/// The state of a node that is collecting promises.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Candidate {
    /// The candidate's ballot.
    pub ballot: Ballot,
    /// The first slot for which votes are requested. The candidate has committed all earlier ones.
    pub from: Slot,
    promises: Votes,
    /// The end of the longest committed prefix reported so far. Becomes [`Leader::start`].
    start: Slot,
    /// The highest vote reported for each slot.
    highest_accepted: BTreeMap<Slot, ReportedVote>,
}

/// A vote that a promise reported.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct ReportedVote {
    ballot: Ballot,
    is_chosen: bool,
    value: Value,
}

/// The result of handling one page of a promise. A promise with many votes takes several pages.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PromiseResult {
    /// The page is for another ballot, or the acceptor was already counted.
    Ignore(Ignored),
    /// The acceptor has another page, which starts at this slot.
    NextPage(Slot),
    /// The acceptor was counted, but there is no quorum yet.
    Pending,
    /// A quorum has promised and reported all its votes.
    Won,
    /// A quorum has promised, but recovery would exceed [`MAX_NOOPS`].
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

    /// Merges one page of a promise. An acceptor counts toward the quorum only with its last page.
    #[cold]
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
            // P2c: adopt the value of the highest-ballot vote. A value known to be chosen takes
            // precedence, since the highest vote of a quorum would have the same value.
            let is_higher = match self.highest_accepted.get(&slot) {
                Some(_) if mutants::is_enabled("adopts-first-reported") => false,
                Some(best) => (is_chosen, ballot) > (best.is_chosen, best.ballot),
                None => true,
            };
            if is_higher {
                self.highest_accepted.insert(slot, ReportedVote { ballot, is_chosen, value });
            }
        }
        if let Some(next) = promise.next_page {
            return PromiseResult::NextPage(next);
        }
        if !self.promises.insert(members, origin) {
            return PromiseResult::Ignore(Ignored::Duplicate);
        }
        match mode {
            _ if !members.is_quorum(self.promises) => PromiseResult::Pending,
            Mode::Append if self.gap_count() > MAX_NOOPS => PromiseResult::GapTooLarge,
            _ => PromiseResult::Won,
        }
    }

    /// Returns the number of slots without a reported vote, between `start` and the highest vote.
    fn gap_count(&self) -> u64 {
        let votes = self.highest_accepted.range(self.start..);
        let end = votes.clone().next_back().map_or(self.start, |(slot, _)| slot.next());
        end.0 - self.start.0 - votes.count() as u64
    }

    /// Returns a leader that will propose every adopted value and, in `Append` mode, a no-op for
    /// each gap.
    ///
    /// The leader never proposes in a slot that an acceptor reported as committed.
    pub(crate) fn into_leader(mut self, mode: Mode) -> Leader {
        let start = self.start;
        self.highest_accepted = self.highest_accepted.split_off(&start);
        let recovery_end =
            self.highest_accepted.last_key_value().map_or(start, |(slot, _)| slot.next());
        let mut recovery_proposals = VecDeque::new();
        let (mut tallies, mut chosen_ranges) = (Slots::default(), SlotRanges::default());
        match mode {
            Mode::Append => {
                let mut slot = start;
                while slot < recovery_end {
                    let value =
                        self.highest_accepted.remove(&slot).map_or(Value::Noop, |vote| vote.value);
                    recovery_proposals.push_back((slot, value));
                    slot = slot.next();
                }
            }
            Mode::Explicit => {
                // The committed prefix ends at the first unused slot, so any number of chosen slots
                // can lie above `start`. Proposing them all again would take too long.
                for (slot, ReportedVote { value, is_chosen, .. }) in self.highest_accepted {
                    if is_chosen {
                        tallies.insert(slot, Tally { value, votes: Votes::default(), is_chosen });
                        chosen_ranges.insert(slot);
                    } else {
                        recovery_proposals.push_back((slot, value));
                    }
                }
            }
        }
        Leader {
            ballot: self.ballot,
            start,
            recovery_end,
            next_slot: recovery_end,
            chosen_end: start,
            recovery_proposals,
            tallies,
            chosen_ranges,
        }
    }
}

/// The state of a node whose ballot a quorum has promised. It proposes at most one value per slot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Leader {
    /// The leader's ballot.
    pub ballot: Ballot,
    /// The first slot in which this leader may propose. Some member has committed all earlier ones.
    pub start: Slot,
    /// The end of the slots recovered from earlier leaders. Reads wait until all of them are
    /// chosen.
    pub recovery_end: Slot,
    /// The slot for the next batch in `Append` mode.
    pub next_slot: Slot,
    /// All slots in `start..chosen_end` were chosen at this ballot or, in `Explicit` mode, reported
    /// as chosen by a promise.
    pub chosen_end: Slot,
    /// Adopted values and no-ops that remain to be proposed, in slot order.
    recovery_proposals: VecDeque<(Slot, Value)>,
    tallies: Slots<Tally>,
    /// An index of the chosen tallies above `chosen_end`.
    chosen_ranges: SlotRanges,
}

/// A proposal of this ballot and the votes for it, or a value that a promise reported as chosen.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Tally {
    /// Replaced by a no-op when [`Leader::count_vote`] completes the quorum.
    pub(crate) value: Value,
    pub(crate) votes: Votes,
    pub(crate) is_chosen: bool,
}

impl Leader {
    /// Returns whether `slot` is free for any value: it is not committed, has no proposal at this
    /// ballot, and has no adopted value (P2c).
    #[inline(always)]
    pub(crate) fn can_propose(&self, slot: Slot) -> bool {
        let needs_recovery = self.has_recovery_proposals()
            && self.recovery_proposals.binary_search_by_key(&slot, |(slot, _)| *slot).is_ok();
        slot >= self.chosen_end && self.tallies.get(slot).is_none() && !needs_recovery
    }

    /// Removes the next recovery proposal, skipping slots that were committed in the meantime.
    pub(crate) fn next_recovery_proposal(&mut self) -> Option<(Slot, Value)> {
        while let Some((slot, value)) = self.recovery_proposals.pop_front() {
            if slot >= self.chosen_end {
                return Some((slot, value));
            }
        }
        None
    }

    pub(crate) fn has_recovery_proposals(&self) -> bool {
        !self.recovery_proposals.is_empty()
    }

    /// Records `value` as this ballot's only proposal for `slot`.
    pub(crate) fn propose(&mut self, members: &Members, slot: Slot, value: &Value) {
        assert!(self.can_propose(slot), "slot {slot} is not free for a new proposal");
        let mut votes = Votes::default();
        if mutants::is_enabled("counts-own-vote-unsaved") {
            votes.insert_unchecked(members, self.ballot.node);
        }
        self.tallies.cell(slot).get_or_insert_with(|| Tally {
            value: value.clone(),
            votes,
            is_chosen: false,
        });
        self.next_slot = self.next_slot.max(slot.next());
    }

    /// Counts a durable vote. If it completes a quorum, moves the chosen value out of the tally.
    pub(crate) fn count_vote(
        &mut self,
        members: &Members,
        origin: &PeerReply<()>,
        accepted: &Accepted,
    ) -> Result<Option<Value>, Ignored> {
        if accepted.ballot != self.ballot && !mutants::is_enabled("counts-mixed-ballots") {
            return Err(Ignored::StaleBallot);
        }
        let Some(tally) = self.tallies.get_mut(accepted.slot).filter(|tally| !tally.is_chosen)
        else {
            return Ok(None); // The quorum was complete without this vote.
        };
        if !tally.votes.insert(members, origin) {
            return Err(Ignored::Duplicate);
        }
        tally.is_chosen = members.is_quorum(tally.votes);
        if tally.is_chosen && accepted.slot > self.chosen_end {
            self.chosen_ranges.insert(accepted.slot);
        }
        Ok(tally.is_chosen.then(|| std::mem::replace(&mut tally.value, Value::Noop)))
    }

    /// Advances `chosen_end` over consecutive chosen slots and drops their tallies.
    #[inline(always)]
    pub(crate) fn advance_watermark(&mut self) {
        while self.tallies.get(self.chosen_end).is_some_and(|tally| tally.is_chosen) {
            self.chosen_end = self.chosen_end.next();
        }
        self.tallies.truncate_below(self.chosen_end);
        self.chosen_ranges.truncate_below(self.chosen_end);
    }

    /// Moves `start` past slots that an acceptor has committed. They may hold another leader's
    /// values, so the watermark must not cover them.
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

    /// Returns whether this leader's own proposal was chosen in `slot`.
    pub(crate) fn has_chosen(&self, slot: Slot) -> bool {
        let is_in_watermark = slot >= self.start && slot < self.chosen_end;
        is_in_watermark || self.tallies.get(slot).is_some_and(|tally| tally.is_chosen)
    }

    /// Returns the tally of `slot`, unless `chosen_end` has passed it.
    pub(crate) fn tally(&self, slot: Slot) -> Option<&Tally> {
        self.tallies.get(slot)
    }

    /// Returns the slots chosen at this ballot. In `Explicit` mode, includes up to [`MAX_RANGES`]
    /// ranges beyond `chosen_end`, starting at `from`.
    #[inline(always)]
    pub(crate) fn watermark(&self, mode: Mode, from: Slot) -> Watermark {
        let ranges = match mode {
            Mode::Append => Box::default(),
            Mode::Explicit => self.chosen_ranges.iter_from(from).take(MAX_RANGES).collect(),
        };
        Watermark { start: self.start, end: self.chosen_end, ranges }
    }
}

impl Paxos {
    /// Phase 1a: becomes a candidate with a ballot above all that this node has seen.
    ///
    /// The node saves its own promise first, and `fx.send` holds each `Prepare` until that record
    /// is durable. The node therefore cannot reuse the ballot after a restart.
    #[cold]
    pub(super) fn campaign(&mut self, now: Time, fx: &mut Fx) {
        let mut round = self.election.highest_round.max(self.acceptor.promised.round) + 1;
        if mutants::is_enabled("ballot-reused-after-restart") {
            round = self.election.campaigns + 1;
        }
        let ballot = Ballot { round, node: self.config.me };
        if round > MAX_ROUND {
            // Only a faulty peer can exhaust the rounds. This node remains an acceptor.
            self.election.timeout_at = now.plus(self.config.election_timeout);
            return;
        }
        self.election.observe_ballot(ballot);
        self.election.campaigns += 1;
        self.election.following = None;
        self.election.pre_vote = None;
        self.election.prepares_to_retry.clear();
        self.election.pending_prepares.clear();
        self.election.on_new_ballot();
        self.election.restart_campaign_timer(now, &self.config);
        self.catch_up.most_advanced = None;
        self.election.probe_at = now.plus(self.config.heartbeat_interval);
        if !mutants::is_enabled("ballot-reused-after-restart") {
            self.acceptor.promise(ballot);
            fx.save(Record::Promised { ballot });
        }
        let from = self.acceptor.committed;
        self.role = Role::Candidate(Candidate::new(ballot, from));
        fx.output_immediately(Output::RoleChanged {
            ballot,
            is_leader: false,
            reason: RoleChangeReason::CampaignStarted,
        });
        for node in self.members.iter().collect::<Vec<_>>() {
            self.send_prepare(node, ballot, from, fx);
        }
    }

    pub(super) fn send_prepare(&mut self, to: NodeId, ballot: Ballot, from: Slot, fx: &mut Fx) {
        let call = fx.send(to, Prepare { ballot, from, released: self.election.released }.into());
        self.election.pending_prepares.push((call, to, from));
    }

    /// Handles one page of a promise.
    #[cold]
    pub(super) fn on_promise(
        &mut self,
        now: Time,
        origin: &PeerReply<()>,
        promise: Promise,
        fx: &mut Fx,
    ) {
        let Role::Candidate(candidate) = &mut self.role else {
            return self.ignore(Ignored::StaleBallot, fx);
        };
        let ballot = candidate.ballot;
        let position =
            self.election.pending_prepares.iter().position(|(call, _, _)| *call == origin.call());
        let pending = position.map(|index| self.election.pending_prepares.swap_remove(index));
        let page_start = pending.map(|(_, _, from)| from);
        if promise.ballot == ballot && page_start.is_none() {
            // This page was already handled or has been requested again. Requesting the next page
            // for every duplicate would multiply the pages in flight.
            return self.ignore(Ignored::Duplicate, fx);
        }
        let last_covered = promise.accepted.last().map(|accepted| accepted.slot).max(page_start);
        if promise.next_page.is_some_and(|next| last_covered.is_none_or(|last| next <= last)) {
            return self.ignore(Ignored::Invalid, fx); // Paging would never end.
        }
        if promise.ballot == ballot && origin.from() != self.config.me {
            let reported = Some((promise.committed, origin.from()));
            self.catch_up.most_advanced = self.catch_up.most_advanced.max(reported);
        }
        match candidate.on_promise(&self.members, origin, promise, self.config.mode) {
            PromiseResult::Ignore(reason) => self.ignore(reason, fx),
            PromiseResult::NextPage(next) => {
                // Extend the timeout, so that a promise with many pages can complete.
                self.election.restart_campaign_timer(now, &self.config);
                self.send_prepare(origin.from(), ballot, next, fx);
            }
            PromiseResult::Pending => {}
            PromiseResult::Won => self.become_leader(now, fx),
            PromiseResult::GapTooLarge => {
                self.step_down(RoleChangeReason::CampaignFailed, None, fx);
                self.election.timeout_at = now.plus(self.election.random_timeout(&self.config));
            }
        }
    }

    /// Turns the candidate into a leader after a quorum has promised.
    fn become_leader(&mut self, now: Time, fx: &mut Fx) {
        let Role::Candidate(candidate) = std::mem::replace(&mut self.role, Role::Follower) else {
            return;
        };
        let mut leader = candidate.into_leader(self.config.mode);
        // So far, the only tallies are values that were reported as chosen.
        for (slot, tally) in leader.tallies.iter_from(leader.start) {
            self.learn(slot, &tally.value, fx);
        }
        leader.advance_watermark();
        let (ballot, start) = (leader.ballot, leader.start);
        let batches = self.replication.batches;
        self.replication = Replication::new(now, &self.config, &self.members);
        self.replication.batches = batches;
        self.catch_up.target = self.catch_up.target.max(start);
        self.election.following = Some(ballot);
        // A leader has no election timeout.
        self.election.timeout_at = Time(u64::MAX);
        self.election.last_catch_up_progress = (self.next_needed(), now);
        self.election.on_leader_established();
        self.priorities_ignored_until = Time::ZERO;
        self.role = Role::Leader(leader);
        self.redirect_catch_up();
        fx.output_immediately(Output::RoleChanged {
            ballot,
            is_leader: true,
            reason: RoleChangeReason::Elected,
        });
    }
}
