//! Independent Paxos instances ([`Mode::Explicit`]), as in the 6.824 lab.
//!
//! Programs use them through [`Instances`](crate::Instances).
//!
//! A follower forwards the value of a `Start` to the leader, which replies with the chosen value.
//! A slot that is never started stays undecided: a no-op would be a value that no caller proposed.

use std::collections::BTreeMap;

use bytes::Bytes;
use protocol::{CallId, NodeId, PeerReply, Responder, Time, mutants};

use super::{Fx, Paxos, Role};
use crate::{
    Fate, Mode, RequestError, Slot,
    config::MAX_VALUE,
    core::{Forward, ForwardReply, Ignored, LocalReply, Value},
};

/// The state of the instance API.
#[derive(Debug, Default)]
pub(super) struct Instances {
    /// The highest slot seen.
    max: Option<Slot>,
    /// Instances started on this node and not known to be chosen.
    pending: BTreeMap<Slot, PendingStart>,
    /// `Forward` requests that wait for their slot to be chosen: one per peer and slot, for at most
    /// `max_undecided_slots` slots.
    forward_responders: BTreeMap<Slot, Vec<Responder>>,
    /// The first slot that each member still needs.
    done: BTreeMap<NodeId, Slot>,
}

#[derive(Debug)]
struct PendingStart {
    value: Value,
    forward_call: Option<CallId>,
    retry_at: Time,
}

impl Instances {
    pub(super) fn observe_slot(&mut self, slot: Slot) {
        self.max = Some(self.max.map_or(slot, |max| max.max(slot)));
    }

    /// Returns the first slot that each member still needs, as far as this node knows.
    #[inline]
    pub(super) fn done(&self) -> Vec<(NodeId, Slot)> {
        if self.done.is_empty() {
            return Vec::new();
        }
        self.done.iter().map(|(node, slot)| (*node, *slot)).collect()
    }

    #[inline]
    pub(super) fn deadline(&self) -> Option<Time> {
        if self.pending.is_empty() {
            return None;
        }
        let idle = self.pending.values().filter(|pending| pending.forward_call.is_none());
        idle.map(|pending| pending.retry_at).min()
    }
}

impl Paxos {
    /// Starts agreement on `value` in `slot`, and replies without waiting for the decision.
    pub(super) fn on_start(
        &mut self,
        now: Time,
        responder: Responder,
        slot: Slot,
        value: Bytes,
        fx: &mut Fx,
    ) {
        let reply = if self.config.mode != Mode::Explicit {
            LocalReply::Error(RequestError::Malformed)
        } else if value.len() > MAX_VALUE || slot > Slot::MAX {
            LocalReply::Error(RequestError::TooLarge)
        } else if slot < self.acceptor.floor
            || self.acceptor.chosen(slot).is_some()
            || self.instances.pending.contains_key(&slot)
        {
            LocalReply::Started
        } else if self.instances.pending.len() >= self.config.max_undecided_slots {
            LocalReply::Error(RequestError::Busy)
        } else {
            self.instances.observe_slot(slot);
            let value = Value::data(value);
            let pending = PendingStart { value, forward_call: None, retry_at: Time::ZERO };
            self.instances.pending.insert(slot, pending);
            if self.election.leader().is_none() && self.role.ballot().is_none() {
                self.election.shorten_timeout(now);
            }
            LocalReply::Started
        };
        fx.reply_immediately(responder, reply);
    }

    /// Returns what this node knows about the instance in `slot`.
    #[must_use]
    pub fn fate(&self, slot: Slot) -> Fate {
        match self.acceptor.chosen(slot) {
            _ if slot < self.acceptor.floor => Fate::Forgotten,
            Some(Value::Data(value) | Value::Command(value)) => Fate::Decided(Bytes::clone(value)),
            // Only a log has no-ops.
            Some(Value::Noop) => Fate::Decided(Bytes::new()),
            None => Fate::Pending,
        }
    }

    /// Returns the highest slot that this node has seen.
    #[must_use]
    pub fn max_slot(&self) -> Option<Slot> {
        self.instances.max
    }

    /// Records that the application no longer needs slots up to and including `slot`.
    pub(super) fn on_done(&mut self, responder: Responder, slot: Slot, fx: &mut Fx) {
        if self.config.mode == Mode::Explicit {
            let me = self.config.me;
            self.merge_done(&[(me, slot.min(Slot::MAX).next())], fx);
            fx.reply_immediately(responder, LocalReply::Ack);
        } else {
            fx.reply_immediately(responder, LocalReply::Error(RequestError::Malformed));
        }
    }

    /// Updates each member's first needed slot from `done`, and forgets the slots that no member
    /// needs.
    ///
    /// Heartbeats carry the entries of all members because followers may never contact each other.
    /// Entries only increase, so reordering and duplication are harmless.
    #[inline]
    pub(super) fn merge_done(&mut self, done: &[(NodeId, Slot)], fx: &mut Fx) {
        if self.config.mode == Mode::Explicit {
            self.advance_floor(done, fx);
        }
    }

    /// Records `done`, and truncates the slots that no member needs.
    #[inline(never)]
    fn advance_floor(&mut self, done: &[(NodeId, Slot)], fx: &mut Fx) {
        for (node, slot) in done {
            if self.members.position(*node).is_some() {
                let known = self.instances.done.entry(*node).or_default();
                *known = (*known).max(*slot);
            }
        }
        let first_needed = |node| self.instances.done.get(&node).copied().unwrap_or_default();
        let floor = self.members.iter().map(first_needed).min().unwrap_or_default();
        if floor > self.acceptor.floor {
            self.truncate_log(floor, fx);
        }
    }

    /// Proposes pending instances, or forwards them to the leader.
    pub(super) fn tick_instances(&mut self, now: Time, fx: &mut Fx) {
        if self.instances.pending.is_empty() {
            return;
        }
        let is_due =
            |pending: &PendingStart| pending.forward_call.is_none() && pending.retry_at <= now;
        let slots: Vec<Slot> =
            self.instances.pending.iter().filter(|(_, p)| is_due(p)).map(|(s, _)| *s).collect();
        for slot in slots {
            let retry_at = now.plus(self.election.jitter_millis(20, 60));
            let leader = self.election.leader();
            let Some(pending) = self.instances.pending.get_mut(&slot) else { continue };
            pending.retry_at = retry_at;
            let value = pending.value.clone();
            match (&self.role, leader) {
                (Role::Leader(leader), _) => {
                    if leader.can_propose(slot)
                        && self.replication.has_capacity(&self.config, false)
                    {
                        self.propose(now, slot, value, fx);
                    }
                }
                (Role::Follower, Some(leader)) if leader != self.config.me => {
                    pending.forward_call =
                        Some(fx.send_immediately(leader, Forward { slot, value }));
                }
                // Keep the full timeout: acceptors need time to sync their promises.
                (Role::Candidate(_), _) => {}
                // No leader is known, so hold an election soon.
                (Role::Follower, _) => self.election.shorten_timeout(now),
            }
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
        if self.config.mode != Mode::Explicit || value.len() > MAX_VALUE {
            return self.ignore(Ignored::Unsolicited, fx);
        }
        self.instances.observe_slot(slot);
        if slot < self.acceptor.floor {
            return fx.reply_immediately(responder, ForwardReply::Forgotten(self.acceptor.floor));
        }
        if let Some(value) = self.acceptor.chosen(slot) {
            return fx.reply_immediately(responder, ForwardReply::Chosen(slot, value.clone()));
        }
        let Role::Leader(leader) = &self.role else {
            return fx
                .reply_immediately(responder, ForwardReply::NotLeader(self.election.leader()));
        };
        let is_bounded = !mutants::is_enabled("forwards-pile-up");
        let is_free = leader.can_propose(slot);
        let waiting = &self.instances.forward_responders;
        let is_full =
            waiting.len() >= self.config.max_undecided_slots && !waiting.contains_key(&slot);
        if (is_bounded && is_full)
            || (is_free && !self.replication.has_capacity(&self.config, false))
        {
            // `ForwardReply` has no `Busy`; `NotLeader` also makes the follower retry.
            return fx.reply_immediately(responder, ForwardReply::NotLeader(None));
        }
        if is_free {
            self.propose(now, slot, value, fx);
        }
        let waiting = self.instances.forward_responders.entry(slot).or_default();
        // A peer forwards a slot again only after it has given up on its previous call.
        for previous in
            waiting.extract_if(.., |other| is_bounded && other.peer() == responder.peer())
        {
            fx.reply_immediately(previous, ForwardReply::NotLeader(None));
        }
        waiting.push(responder);
    }

    /// Learns the result of a forwarded value, or schedules a retry.
    pub(super) fn on_forward_reply(
        &mut self,
        now: Time,
        origin: &PeerReply<()>,
        reply: &ForwardReply,
        fx: &mut Fx,
    ) {
        let call = Some(origin.call());
        if let Some(pending) = self.instances.pending.values_mut().find(|p| p.forward_call == call)
        {
            pending.forward_call = None;
            pending.retry_at = now.plus(self.election.jitter_millis(20, 60));
        }
        match reply {
            ForwardReply::Chosen(slot, value) => self.learn(*slot, value, fx),
            ForwardReply::Forgotten(floor) => {
                self.instances.pending = self.instances.pending.split_off(floor);
            }
            ForwardReply::NotLeader(_) => {}
        }
    }

    pub(super) fn on_forward_failed(&mut self, now: Time, call: CallId) {
        let call = Some(call);
        if let Some(pending) = self.instances.pending.values_mut().find(|p| p.forward_call == call)
        {
            pending.forward_call = None;
            pending.retry_at = now.plus(self.election.jitter_millis(10, 40));
        }
    }

    /// Stops retrying `slot` and sends its chosen value to the waiting peers.
    pub(super) fn on_instance_decided(&mut self, slot: Slot, value: &Value, fx: &mut Fx) {
        self.instances.pending.remove(&slot);
        for responder in self.instances.forward_responders.remove(&slot).unwrap_or_default() {
            fx.reply_immediately(responder, ForwardReply::Chosen(slot, value.clone()));
        }
    }

    /// Drops instances below `floor` and replies `Forgotten` to the peers that wait for them.
    pub(super) fn forget_instances(&mut self, floor: Slot, fx: &mut Fx) {
        self.instances.pending = self.instances.pending.split_off(&floor);
        let kept = self.instances.forward_responders.split_off(&floor);
        let forgotten = std::mem::replace(&mut self.instances.forward_responders, kept);
        for responder in forgotten.into_values().flatten() {
            fx.reply_immediately(responder, ForwardReply::Forgotten(floor));
        }
    }

    /// Replies `NotLeader` to all waiting peers when this node steps down.
    pub(super) fn fail_forwards(&mut self, successor: Option<NodeId>, fx: &mut Fx) {
        for responder in
            std::mem::take(&mut self.instances.forward_responders).into_values().flatten()
        {
            fx.reply_immediately(responder, ForwardReply::NotLeader(successor));
        }
    }
}
