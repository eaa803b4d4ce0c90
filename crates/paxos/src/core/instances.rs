//! The door `Instances`: the caller names the slot (start, status, done, max, min).
//!
//! Whoever is asked to start an instance and does not lead hands it to the leader; the leader's
//! answer is the outcome. A slot that nobody starts stays open for ever: filling it would choose
//! a value that nobody proposed.

use std::collections::BTreeMap;

use bytes::Bytes;
use protocol::{CallId, NodeId, PeerReply, Responder, Time};

use super::{Fx, Paxos, Role};
use crate::{
    Fate, Forward, ForwardReply, Ignored, LocalReply, Mode, RequestError, Slot, Value,
    config::MAX_VALUE,
};

/// What is under way at this door.
#[derive(Debug, Default)]
pub(super) struct Instances {
    /// The highest slot heard of.
    max: Option<Slot>,
    /// Started here and not known to be chosen.
    pending: BTreeMap<Slot, PendingStart>,
    /// Peers that wait for an outcome.
    forward_responders: BTreeMap<Slot, Vec<Responder>>,
    /// Each member's first slot that it still needs.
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
        self.max = self.max.max(Some(slot));
    }

    /// Everybody's `done`, as far as it is known, for the others.
    pub(super) fn done(&self) -> Vec<(NodeId, Slot)> {
        self.done.iter().map(|(node, slot)| (*node, *slot)).collect()
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        let idle = self.pending.values().filter(|pending| pending.forward_call.is_none());
        idle.map(|pending| pending.retry_at).min()
    }
}

impl Paxos {
    /// `start`: begin agreement on `value` in `slot`. Returns at once.
    pub(super) fn on_start(
        &mut self,
        now: Time,
        responder: Responder,
        slot: Slot,
        value: Bytes,
        fx: &mut Fx,
    ) {
        let reply = match () {
            () if self.config.mode != Mode::Explicit => LocalReply::Error(RequestError::Malformed),
            () if value.len() > MAX_VALUE || slot > Slot::MAX => {
                LocalReply::Error(RequestError::TooLarge)
            }
            () if slot < self.acceptor.floor || self.acceptor.chosen(slot).is_some() => {
                LocalReply::Started
            }
            () if self.instances.pending.contains_key(&slot) => LocalReply::Started,
            () if self.instances.pending.len() >= self.config.max_undecided_slots => {
                LocalReply::Error(RequestError::Busy)
            }
            () => {
                self.instances.observe_slot(slot);
                let value = Value::Data(value);
                let pending = PendingStart { value, forward_call: None, retry_at: Time::ZERO };
                self.instances.pending.insert(slot, pending);
                if self.election.leader().is_none() && self.role.ballot().is_none() {
                    self.election.shorten_timeout(now);
                }
                LocalReply::Started
            }
        };
        fx.reply_immediately(responder, reply);
    }

    /// What became of `slot`, as far as this node knows.
    pub(super) fn on_fate(&mut self, responder: Responder, slot: Slot, fx: &mut Fx) {
        let fate = match self.acceptor.chosen(slot) {
            _ if slot < self.acceptor.floor => Fate::Forgotten,
            Some(value) => Fate::Decided(value.clone()),
            None => Fate::Pending,
        };
        fx.reply_immediately(responder, LocalReply::Fate(fate));
    }

    /// The lowest slot not forgotten, and the highest heard of.
    pub(super) fn on_bounds(&mut self, responder: Responder, fx: &mut Fx) {
        fx.reply_immediately(
            responder,
            LocalReply::Bounds { min: self.acceptor.floor, max: self.instances.max },
        );
    }

    /// The own process does not need slots up to `slot` any more.
    pub(super) fn on_done(&mut self, responder: Responder, slot: Slot, fx: &mut Fx) {
        if self.config.mode == Mode::Explicit {
            let me = self.config.me;
            self.merge_done(&[(me, slot.min(Slot::MAX).next())], fx);
            fx.reply_immediately(responder, LocalReply::Ack);
        } else {
            fx.reply_immediately(responder, LocalReply::Error(RequestError::Malformed));
        }
    }

    /// Somebody told what everybody is done with. The whole vector travels, since in a group
    /// around a leader two followers may never talk to each other. Each entry only rises, so order
    /// and repetition do not matter.
    pub(super) fn merge_done(&mut self, done: &[(NodeId, Slot)], fx: &mut Fx) {
        if self.config.mode != Mode::Explicit {
            return;
        }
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

    /// Moves what was started here: proposes it, or hands it to the leader.
    pub(super) fn tick_instances(&mut self, now: Time, fx: &mut Fx) {
        let is_due =
            |pending: &PendingStart| pending.forward_call.is_none() && pending.retry_at <= now;
        let slots: Vec<Slot> =
            self.instances.pending.iter().filter(|(_, p)| is_due(p)).map(|(s, _)| *s).collect();
        for slot in slots {
            let retry_at = now.plus(self.election.jitter(20, 60));
            let leader = self.election.leader();
            let Some(pending) = self.instances.pending.get_mut(&slot) else { continue };
            pending.retry_at = retry_at;
            let value = pending.value.clone();
            match (&self.role, leader) {
                (Role::Leader(leader), _) => {
                    if leader.can_propose(slot) && self.replication.has_capacity(&self.config) {
                        self.propose(now, slot, value, Vec::new(), fx);
                    }
                }
                (Role::Follower, Some(leader)) if leader != self.config.me => {
                    pending.forward_call =
                        Some(fx.send_immediately(leader, Forward { slot, value }));
                }
                // A campaign has its own patience; hurrying it would end it before the disks answer.
                (Role::Candidate(_), _) => {}
                (Role::Follower, _) => self.election.shorten_timeout(now),
            }
        }
    }

    /// A peer wants this value chosen, or to hear what was.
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
        if leader.can_propose(slot) {
            if !self.replication.has_capacity(&self.config) {
                return fx.reply_immediately(responder, ForwardReply::NotLeader(None));
            }
            self.propose(now, slot, value, Vec::new(), fx);
        }
        self.instances.forward_responders.entry(slot).or_default().push(responder);
    }

    /// What became of a value that was handed to the leader.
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
            pending.retry_at = now.plus(self.election.jitter(20, 60));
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
            pending.retry_at = now.plus(self.election.jitter(10, 40));
        }
    }

    /// A slot's value is known: whoever waited for it hears.
    pub(super) fn on_instance_decided(&mut self, slot: Slot, value: &Value, fx: &mut Fx) {
        self.instances.pending.remove(&slot);
        for responder in self.instances.forward_responders.remove(&slot).unwrap_or_default() {
            fx.reply_immediately(responder, ForwardReply::Chosen(slot, value.clone()));
        }
    }

    /// Slots below `floor` were forgotten by everybody: nobody can be told more than that.
    pub(super) fn forget_instances(&mut self, floor: Slot, fx: &mut Fx) {
        self.instances.pending = self.instances.pending.split_off(&floor);
        let kept = self.instances.forward_responders.split_off(&floor);
        let forgotten = std::mem::replace(&mut self.instances.forward_responders, kept);
        for responder in forgotten.into_values().flatten() {
            fx.reply_immediately(responder, ForwardReply::Forgotten(floor));
        }
    }

    /// Leadership is over: peers that waited must ask whoever leads next.
    pub(super) fn fail_forwards(&mut self, fx: &mut Fx) {
        for responder in
            std::mem::take(&mut self.instances.forward_responders).into_values().flatten()
        {
            fx.reply_immediately(responder, ForwardReply::NotLeader(None));
        }
    }
}
