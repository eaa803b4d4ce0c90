//! Independent Paxos instances ([`Mode::Explicit`]), as in the 6.824 lab.
//!
//! Programs use them through [`Instances`](crate::Instances).
//!
//! A follower forwards the value of a `Start` to the leader, which replies with the chosen value.
//! A slot that is never started stays undecided: a no-op would be a value that no caller proposed.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use protocol::{CallId, NodeId, Responder, Time};
use rangemap::RangeSet;

use super::{
    Fate, Forward, ForwardReply, Fx, Ignored, Output, Paxos, RequestError, Role, ignore,
    replication::ProposalKind,
};
use crate::{
    Mode, Slot, Value,
    agreement::{Acceptor, Ballot, Chosen, ChosenLog},
    config::MAX_VALUE,
};

/// The state of the instance API.
#[derive(Debug, Default)]
pub(super) struct InstanceState {
    /// The highest slot seen.
    max: Option<Slot>,
    /// Instances started on this node and not known to be chosen.
    pending: BTreeMap<Slot, PendingStart>,
    /// `Forward` requests that wait for their slot to be chosen: one per peer and slot, for at most
    /// `max_undecided_slots` slots.
    forward_responders: BTreeMap<Slot, Vec<Responder>>,
    /// The first slot that each member still needs.
    done: BTreeMap<NodeId, Slot>,
    /// The slots whose values are known. Any number of them can follow an unused slot, and a
    /// watermark must not cost time for each.
    decided: RangeSet<Slot>,
    /// A range that the latest watermark announced, and in which a value was missing.
    missing: Range<Slot>,
}

/// An instance that this node has started.
#[derive(Debug)]
struct PendingStart {
    value: Value,
    /// The unanswered `Forward` of the value to the leader.
    forward_call: Option<CallId>,
    /// The time of the next attempt to propose or forward the value.
    retry_at: Time,
}

impl InstanceState {
    pub(super) fn recover(acceptor: &Acceptor, chosen_log: &ChosenLog) -> Self {
        let mut state = Self::default();
        for vote in acceptor.votes(Slot(0)..Slot::END) {
            state.observe_slot(vote.slot);
        }
        for (slot, _) in chosen_log.values_from(Slot(0)) {
            state.observe_slot(slot);
            state.decided.insert(slot..slot.next());
        }
        state
    }

    pub(super) fn observe_slot(&mut self, slot: Slot) {
        self.max = self.max.max(Some(slot));
    }

    /// Returns the first slot that each member still needs, as far as this node knows.
    pub(super) fn done(&self) -> Vec<(NodeId, Slot)> {
        self.done.iter().map(|(node, slot)| (*node, *slot)).collect()
    }

    /// Returns the time of the next attempt for any pending instance.
    pub(super) fn deadline(&self) -> Option<Time> {
        let idle = self.pending.values().filter(|pending| pending.forward_call.is_none());
        idle.map(|pending| pending.retry_at).min()
    }
}

impl Paxos {
    /// Starts agreement on `value` in `slot`, and replies without waiting for the decision.
    pub(super) fn on_start(
        &mut self,
        now: Time,
        slot: Slot,
        value: Bytes,
    ) -> Result<(), RequestError> {
        if self.config.mode != Mode::Explicit {
            return Err(RequestError::Malformed);
        }
        if value.len() > MAX_VALUE || slot > Slot::MAX {
            return Err(RequestError::TooLarge);
        }
        if self.fate(slot) != Fate::Pending || self.instances.pending.contains_key(&slot) {
            return Ok(());
        }
        if self.instances.pending.len() >= self.config.tuning.max_undecided_slots {
            return Err(RequestError::Busy);
        }

        self.instances.observe_slot(slot);
        let pending =
            PendingStart { value: Value::Data(value), forward_call: None, retry_at: Time::ZERO };
        self.instances.pending.insert(slot, pending);

        // No leader is known, so hold an election soon.
        if self.leader().is_none() && self.role.ballot().is_none() {
            self.election.shorten_timeout(now);
        }
        Ok(())
    }

    /// Returns what this node knows about the instance in `slot`.
    #[must_use]
    pub fn fate(&self, slot: Slot) -> Fate {
        if slot < self.chosen_log.floor() {
            return Fate::Forgotten;
        }
        match self.chosen_log.value(slot) {
            Some(Value::Data(value)) => Fate::Decided(value.clone()),
            // Only a log has no-ops.
            Some(Value::Noop | Value::Membership(_)) => Fate::Decided(Bytes::new()),
            None => Fate::Pending,
        }
    }

    /// Returns the highest slot that this node has seen.
    #[must_use]
    pub fn max_slot(&self) -> Option<Slot> {
        self.instances.max
    }

    /// Records that the application no longer needs slots up to and including `slot`.
    pub(super) fn on_done(&mut self, slot: Slot, fx: &mut Fx) -> Result<(), RequestError> {
        if self.config.mode != Mode::Explicit {
            return Err(RequestError::Malformed);
        }
        self.merge_done(&[(self.config.me, slot.min(Slot::MAX).next())], fx);
        Ok(())
    }

    /// Updates each member's first needed slot from `done`, and forgets the slots that no member
    /// needs.
    ///
    /// Heartbeats carry the entries of all members because followers may never contact each other.
    /// Entries only increase, so reordering and duplication are harmless.
    pub(super) fn merge_done(&mut self, done: &[(NodeId, Slot)], fx: &mut Fx) {
        if self.config.mode != Mode::Explicit {
            return;
        }

        for (node, slot) in done {
            if self.membership.is_voter(*node) {
                let known = self.instances.done.entry(*node).or_default();
                *known = (*known).max(*slot);
            }
        }

        let first_needed = |node| self.instances.done.get(&node).copied().unwrap_or_default();
        let floor =
            self.membership.voters.keys().copied().map(first_needed).min().unwrap_or_default();
        if floor > self.chosen_log.floor() {
            self.truncate_log(floor, fx);
        }
    }

    /// Proposes pending instances, or forwards them to the leader.
    pub(super) fn tick_instances(&mut self, now: Time, fx: &mut Fx) {
        let due: Vec<Slot> = self
            .instances
            .pending
            .iter()
            .filter(|(_, pending)| pending.forward_call.is_none() && pending.retry_at <= now)
            .map(|(slot, _)| *slot)
            .collect();
        for slot in due {
            self.attempt_instance(now, slot, fx);
        }
    }

    /// Makes one attempt to get the pending value of `slot` proposed, and schedules the next.
    fn attempt_instance(&mut self, now: Time, slot: Slot, fx: &mut Fx) {
        let retry_at = now.plus(self.election.jitter_millis(20, 60));
        let known_leader = self.leader();
        let Some(pending) = self.instances.pending.get_mut(&slot) else { return };
        pending.retry_at = retry_at;
        let value = pending.value.clone();

        match (&self.role, known_leader) {
            (Role::Leader(leader), _) => {
                if leader.can_propose(slot)
                    && self.replication.has_capacity(&self.config, ProposalKind::New)
                {
                    self.propose(now, slot, value, fx);
                }
            }
            (Role::Follower, Some(leader)) if leader != self.config.me => {
                let forward = Forward { slot, value };
                let request = self.contacts.stamp(&self.membership, leader, forward);
                pending.forward_call = Some(fx.send_immediately(leader, request));
            }
            // Keep the full timeout: acceptors need time to sync their promises.
            (Role::Candidate(_), _) => {}
            // No leader is known, so hold an election soon.
            (Role::Follower, _) => self.election.shorten_timeout(now),
        }
    }

    /// Proposes a forwarded value if its slot is free, and replies once the slot is chosen.
    pub(super) fn on_forward(
        &mut self,
        now: Time,
        responder: Responder,
        forward: Forward,
        fx: &mut Fx,
    ) {
        let Forward { slot, value } = forward;
        if self.config.mode != Mode::Explicit || value.size() > MAX_VALUE {
            ignore(Ignored::Unsolicited, fx);
            return;
        }
        self.instances.observe_slot(slot);

        // Any node can answer for a slot that it knows to be decided.
        let floor = self.chosen_log.floor();
        if slot < floor {
            fx.reply_immediately(responder, ForwardReply::Forgotten(floor));
            return;
        }
        if let Some(chosen) = self.chosen_log.value(slot) {
            fx.reply_immediately(responder, ForwardReply::Chosen(slot, chosen.clone()));
            return;
        }

        // Any other slot needs a leader with room for the waiting peer and for the proposal.
        let Role::Leader(leader) = &self.role else {
            fx.reply_immediately(responder, ForwardReply::NotLeader(self.leader()));
            return;
        };
        let is_free = leader.can_propose(slot);
        let waiting = &self.instances.forward_responders;
        let is_full =
            waiting.len() >= self.config.tuning.max_undecided_slots && !waiting.contains_key(&slot);
        if is_full || (is_free && !self.replication.has_capacity(&self.config, ProposalKind::New)) {
            // `ForwardReply` has no `Busy`; `NotLeader` also makes the follower retry.
            fx.reply_immediately(responder, ForwardReply::NotLeader(None));
            return;
        }

        if is_free {
            self.propose(now, slot, value, fx);
        }

        let waiting = self.instances.forward_responders.entry(slot).or_default();
        // A peer forwards a slot again only after it has given up on its previous call.
        for previous in waiting.extract_if(.., |other| other.peer() == responder.peer()) {
            fx.reply_immediately(previous, ForwardReply::NotLeader(None));
        }
        waiting.push(responder);
    }

    /// Learns the result of a forwarded value, or schedules a retry.
    pub(super) fn on_forward_reply(
        &mut self,
        now: Time,
        call: CallId,
        reply: ForwardReply,
        fx: &mut Fx,
    ) {
        self.retry_forward(now, call);
        match reply {
            ForwardReply::Chosen(slot, value) => self.learn_value(slot, value, fx),
            ForwardReply::Forgotten(floor) => {
                self.instances.pending = self.instances.pending.split_off(&floor);
            }
            ForwardReply::NotLeader(_) => {}
        }
    }

    /// Schedules another attempt if `call` was a `Forward`.
    pub(super) fn retry_forward(&mut self, now: Time, call: CallId) {
        let mut instances = self.instances.pending.values_mut();
        if let Some(pending) = instances.find(|pending| pending.forward_call == Some(call)) {
            pending.forward_call = None;
            pending.retry_at = now.plus(self.election.jitter_millis(20, 60));
        }
    }

    /// Learns from a watermark's `ranges`, the chosen slots above a gap. Notes the first range in which
    /// this node still lacks a value, so that the value is fetched.
    pub(super) fn learn_instances(&mut self, ballot: Ballot, ranges: &[Range<Slot>], fx: &mut Fx) {
        if self.config.mode != Mode::Explicit {
            return;
        }

        let unknown: Vec<_> =
            ranges.iter().flat_map(|slots| self.instances.decided.gaps(slots)).collect();
        for slots in unknown {
            self.learn_from_votes(&Chosen { ballot, slots }, fx);
        }

        let missing = ranges.iter().find(|slots| self.first_unknown(slots).is_some());
        self.instances.missing = missing.cloned().unwrap_or_default();
    }

    /// Returns a slot beyond the committed prefix whose chosen value this node should fetch.
    pub(super) fn first_missing_instance(&self) -> Option<Slot> {
        self.first_unknown(&self.instances.missing)
    }

    /// Returns the first of `slots` that is neither committed nor known to be decided.
    fn first_unknown(&self, slots: &Range<Slot>) -> Option<Slot> {
        let slots = slots.start.max(self.chosen_log.committed())..slots.end;
        if slots.is_empty() {
            return None;
        }
        self.instances.decided.gaps(&slots).next().map(|gap| gap.start)
    }

    /// Outputs the newly chosen value of `slot`, and sends it to the peers that wait for it.
    pub(super) fn deliver_instance(&mut self, slot: Slot, fx: &mut Fx) {
        let value = self.chosen_log.value(slot).expect("the value was just learned").clone();
        self.instances.decided.insert(slot..slot.next());
        self.instances.pending.remove(&slot);

        for responder in self.instances.forward_responders.remove(&slot).unwrap_or_default() {
            fx.reply_immediately(responder, ForwardReply::Chosen(slot, value.clone()));
        }
        fx.output_immediately(Output::Decided { slot, value, responders: Vec::new() });
    }

    /// Drops instances below `floor` and replies `Forgotten` to the peers that wait for them.
    pub(super) fn forget_instances(&mut self, floor: Slot, fx: &mut Fx) {
        if floor > Slot(0) {
            self.instances.decided.remove(Slot(0)..floor);
        }
        self.instances.pending = self.instances.pending.split_off(&floor);

        let kept = self.instances.forward_responders.split_off(&floor);
        let forgotten = std::mem::replace(&mut self.instances.forward_responders, kept);
        for responder in forgotten.into_values().flatten() {
            fx.reply_immediately(responder, ForwardReply::Forgotten(floor));
        }
    }

    /// Replies `NotLeader` to all waiting peers when this node steps down.
    pub(super) fn fail_forwards(&mut self, successor: Option<NodeId>, fx: &mut Fx) {
        let waiting = std::mem::take(&mut self.instances.forward_responders);
        for responder in waiting.into_values().flatten() {
            fx.reply_immediately(responder, ForwardReply::NotLeader(successor));
        }
    }
}
