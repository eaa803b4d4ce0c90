//! Replication: batching, flow control, and the catch-up of lagging nodes. Agreement does not
//! depend on it.
//!
//! Commands queue while the maximum number of batches is in flight, and the queue then becomes the
//! next batch. A slow peer never delays the others: the leader skips it while its window is full,
//! and the peer later fetches the values it missed.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use protocol::{CallId, NodeId, PeerReply, Responder, Time};

use super::{Fx, Paxos, Role, quorum::Members};
use crate::{
    Accept, Accepted, Config, Ignored, LocalReply, Mode, Nack, RequestError, RoleChangeReason,
    Slot, Value, Watermark, batch, message::MAX_RANGES,
};

/// A client that waits for its command to be committed.
#[derive(Debug)]
pub(super) enum Waiter {
    /// From `Request::Append`: the core replies with the slot.
    Append(Responder),
    /// From `Request::Propose`: the responder goes to the application in `Output::Decided`.
    Propose(Responder),
}

/// The leader's view of one peer.
#[derive(Debug)]
pub(super) struct Progress {
    pub(super) node: NodeId,
    position: usize,
    pub(super) in_flight: Vec<(CallId, Slot)>,
    /// The time of the peer's latest reply.
    pub(super) last_reply_at: Time,
    /// The highest read sequence number that the peer acknowledged.
    pub(super) read_seq: u64,
    pub(super) committed: Slot,
    pub(super) is_disk_healthy: bool,
    /// Set when an `Accept` call fails. The peer gets only heartbeats until it replies again.
    pub(super) is_unreachable: bool,
}

/// A leader's queued and in-flight proposals. Empty in the other roles.
#[derive(Debug, Default)]
pub(super) struct Replication {
    pub(super) queue: VecDeque<(Bytes, Waiter)>,
    queue_bytes: usize,
    waiters: VecDeque<(Slot, Vec<Waiter>)>,
    /// The time at which each undecided slot was proposed.
    pub(super) undecided: BTreeMap<Slot, Time>,
    pub(super) peers: Vec<Progress>,
    pub(super) heartbeat_at: Time,
    /// The time to send a new watermark in a heartbeat, unless an `Accept` carries it earlier.
    pub(super) announce_at: Option<Time>,
    pub(super) ranges_from: Slot,
    /// The slot after the highest proposal.
    next_slot: Slot,
    /// The numbers of batches and commands proposed since startup.
    pub(super) batches: (u64, u64),
    /// The number of commands in the latest batch.
    last_batch_len: usize,
}

impl Replication {
    /// Returns the state of a new leader, which assumes that all peers are healthy.
    pub(super) fn new(now: Time, config: &Config, members: &Members) -> Self {
        let peers = members
            .iter()
            .enumerate()
            .filter(|(_, node)| *node != config.me)
            .map(|(position, node)| Progress {
                node,
                position,
                in_flight: Vec::new(),
                last_reply_at: now,
                read_seq: 0,
                committed: Slot(0),
                is_disk_healthy: true,
                is_unreachable: false,
            })
            .collect();
        Self { peers, heartbeat_at: now, ..Self::default() }
    }

    pub(super) fn progress_mut(&mut self, node: NodeId) -> Option<&mut Progress> {
        self.peers.iter_mut().find(|peer| peer.node == node)
    }

    /// Returns whether another slot may be proposed.
    ///
    /// In `Append` mode, one stuck slot eventually blocks new proposals: later slots cannot be
    /// delivered, and the next leader would have to recover all of them.
    pub(super) fn has_capacity(&self, config: &Config) -> bool {
        match config.mode {
            Mode::Append => {
                let oldest =
                    self.undecided.first_key_value().map_or(self.next_slot, |(slot, _)| *slot);
                self.undecided.len() < config.max_in_flight_batches
                    && self.next_slot.0 - oldest.0 < config.max_undecided_slots as u64
            }
            Mode::Explicit => self.undecided.len() < config.max_undecided_slots,
        }
    }
}

impl Replication {
    /// Returns whether to propose the queued commands now: nothing is in flight, or they amount to
    /// half of the previous batch.
    ///
    /// Every slot costs each member a message and part of a sync, so small batches under load waste
    /// both.
    fn is_batch_ready(&self) -> bool {
        let queued = self.queue.len();
        queued > 0 && (self.undecided.is_empty() || queued * 2 >= self.last_batch_len)
    }
}

impl Paxos {
    /// Queues a command for the next batch.
    pub(super) fn on_append(&mut self, command: Bytes, waiter: Waiter, fx: &mut Fx) {
        let Role::Leader(_) = &self.role else {
            let error = RequestError::NotLeader(self.election.leader());
            return reply_error(waiter, error, fx);
        };
        if self.config.mode != Mode::Append {
            return reply_error(waiter, RequestError::Malformed, fx);
        }
        if command.len() > crate::config::MAX_VALUE {
            return reply_error(waiter, RequestError::TooLarge, fx);
        }
        let is_full = self.replication.queue.len() >= self.config.max_queue_commands
            || self.replication.queue_bytes + command.len() > self.config.max_queue_bytes;
        if is_full {
            return reply_error(waiter, RequestError::Busy, fx);
        }
        self.replication.queue_bytes += command.len();
        self.replication.queue.push_back((command, waiter));
    }

    /// Returns whether a proposal can be made now.
    pub(super) fn has_ready_proposal(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let is_ready = self.replication.is_batch_ready() || leader.has_recovery_proposals();
        is_ready && self.replication.has_capacity(&self.config)
    }

    /// Proposes as much as the window allows: recovery proposals first, then queued commands.
    pub(super) fn tick_proposals(&mut self, now: Time, fx: &mut Fx) {
        while self.has_ready_proposal() {
            let Role::Leader(leader) = &mut self.role else { return };
            if let Some((slot, value)) = leader.next_recovery_proposal() {
                self.propose(now, slot, value, Vec::new(), fx);
            } else if self.replication.is_batch_ready() {
                let slot = leader.next_slot;
                let (value, waiters) = self.next_batch();
                self.propose(now, slot, value, waiters, fx);
            }
        }
    }

    /// Removes as many queued commands as fit in one batch.
    fn next_batch(&mut self) -> (Value, Vec<Waiter>) {
        let queue = &mut self.replication.queue;
        let mut bytes = 0;
        let mut count = 0;
        for (command, _) in queue.iter().take(self.config.max_batch_commands) {
            if count > 0 && bytes + command.len() > self.config.max_batch_bytes {
                break;
            }
            bytes += command.len();
            count += 1;
        }
        let packed = batch::pack(BatchIter { queue: queue.iter().take(count), remaining: count });
        self.replication.queue_bytes -= bytes;
        self.replication.last_batch_len = count;
        self.replication.batches.0 += 1;
        self.replication.batches.1 += count as u64;
        let waiters = queue.drain(..count).map(|(_, waiter)| waiter).collect();
        (Value::Data(packed), waiters)
    }

    /// Phase 2a: sends `Accept` to this node and to every reachable peer whose window is not full.
    pub(super) fn propose(
        &mut self,
        now: Time,
        slot: Slot,
        value: Value,
        waiters: Vec<Waiter>,
        fx: &mut Fx,
    ) {
        let Role::Leader(leader) = &mut self.role else { return };
        leader.propose(&self.members, slot, value.clone());
        let ballot = leader.ballot;
        let watermark =
            next_watermark(&self.role, &mut self.replication.ranges_from, self.config.mode);
        self.replication.undecided.insert(slot, now);
        self.replication.next_slot = self.replication.next_slot.max(slot.next());
        if !waiters.is_empty() {
            self.replication.waiters.push_back((slot, waiters));
        }
        let accept = Accept { ballot, slot, value, watermark };
        for peer in &mut self.replication.peers {
            if !peer.is_unreachable && peer.in_flight.len() < self.config.max_in_flight_per_peer {
                let call = fx.send_immediately(peer.node, accept.clone());
                peer.in_flight.push((call, slot));
            }
        }
        fx.send_immediately(self.config.me, accept);
        self.replication.announce_at = None;
    }

    /// Sends `node` the undecided proposals that it has not voted for and that are not in flight,
    /// up to its window.
    pub(super) fn send_missing_accepts(&mut self, node: NodeId, fx: &mut Fx) {
        let watermark =
            next_watermark(&self.role, &mut self.replication.ranges_from, self.config.mode);
        let Role::Leader(leader) = &self.role else { return };
        let window = self.config.max_in_flight_per_peer;
        let Some(peer) = self.replication.progress_mut(node) else { return };
        for (slot, tally) in leader.undecided() {
            if peer.is_unreachable || peer.in_flight.len() >= window {
                return;
            }
            let is_in_flight = peer.in_flight.iter().any(|(_, sent)| *sent == slot);
            if is_in_flight || tally.votes.contains(peer.position) {
                continue;
            }
            let (ballot, value) = (leader.ballot, tally.value.clone());
            let accept = Accept { ballot, slot, value, watermark: watermark.clone() };
            let call = fx.send_immediately(peer.node, accept);
            peer.in_flight.push((call, slot));
        }
    }

    /// Counts a vote. A quorum of durable votes makes the value chosen.
    pub(super) fn on_accepted(
        &mut self,
        now: Time,
        origin: &PeerReply<()>,
        accepted: &Accepted,
        fx: &mut Fx,
    ) {
        let Role::Leader(leader) = &mut self.role else {
            return self.ignore(Ignored::StaleBallot, fx);
        };
        if let Some(peer) = self.replication.progress_mut(origin.from()) {
            peer.last_reply_at = now;
            peer.is_unreachable = false;
            peer.committed = peer.committed.max(accepted.committed);
            peer.in_flight.retain(|(call, _)| *call != origin.call());
        }
        match leader.count_vote(&self.members, origin, accepted) {
            Err(reason) => self.ignore(reason, fx),
            Ok(false) => {}
            Ok(true) => self.on_chosen(now, accepted.slot, fx),
        }
        if !self.replication.undecided.is_empty() {
            self.send_missing_accepts(origin.from(), fx);
        }
    }

    /// Delivers this leader's chosen proposal and advances the watermark.
    fn on_chosen(&mut self, now: Time, slot: Slot, fx: &mut Fx) {
        let Role::Leader(leader) = &self.role else { return };
        let Some(value) = leader.tally(slot).map(|tally| tally.value.clone()) else { return };
        self.replication.undecided.remove(&slot);
        self.learn(slot, &value, fx);
        if let Role::Leader(leader) = &mut self.role {
            leader.advance_watermark();
        }
        let at = now.plus(self.config.commit_linger);
        self.replication.announce_at = Some(self.replication.announce_at.unwrap_or(at));
    }

    /// Replies to the `Append` clients of a committed slot, and returns the responders of its
    /// `Propose` clients.
    ///
    /// All of them get `Unknown` instead unless this leader's own proposal was chosen.
    pub(super) fn complete_waiters(&mut self, slot: Slot, fx: &mut Fx) -> Vec<Option<Responder>> {
        let Some((first, _)) = self.replication.waiters.front() else { return Vec::new() };
        if *first != slot {
            return Vec::new();
        }
        let Role::Leader(leader) = &self.role else { return Vec::new() };
        let is_own_proposal = leader.has_chosen(slot);
        let Some((_, waiters)) = self.replication.waiters.pop_front() else { return Vec::new() };
        let mut responders = Vec::new();
        let count = waiters.len();
        for (index, waiter) in waiters.into_iter().enumerate() {
            match waiter {
                Waiter::Propose(responder) if is_own_proposal => {
                    responders.reserve(count - responders.len());
                    responders.resize_with(index, || None);
                    responders.push(Some(responder));
                }
                Waiter::Append(responder) if is_own_proposal => {
                    fx.reply_immediately(responder, LocalReply::Appended(slot))
                }
                waiter => reply_error(waiter, RequestError::Unknown, fx),
            }
        }
        responders
    }

    /// Handles a rejection: steps down for a higher ballot, or skips the slots that the acceptor
    /// has committed.
    pub(super) fn on_nack(&mut self, now: Time, origin: &PeerReply<()>, nack: &Nack, fx: &mut Fx) {
        self.election.observe_ballot(nack.promised);
        if let Some(peer) = self.replication.progress_mut(origin.from()) {
            peer.last_reply_at = now;
            peer.in_flight.retain(|(call, _)| *call != origin.call());
        }
        if let Some((slot, value)) = &nack.chosen {
            self.learn(*slot, value, fx);
        }
        if self.role.ballot().is_some_and(|ballot| nack.promised > ballot) {
            self.step_down(RoleChangeReason::HigherBallot, fx);
            self.election.shorten_timeout(now);
        } else if let Role::Leader(leader) = &mut self.role {
            leader.skip_committed(nack.committed);
            let start = leader.start;
            self.catch_up.target = self.catch_up.target.max(start);
            self.fail_proposals_below(start, fx);
        }
    }

    /// Fails all commands when this node steps down. Proposed ones may still be chosen and get
    /// `Unknown`; queued ones get `NotLeader`.
    pub(super) fn fail_proposals(&mut self, fx: &mut Fx) {
        let leader = self.election.leader();
        let replication = std::mem::take(&mut self.replication);
        for (_, waiters) in replication.waiters {
            waiters.into_iter().for_each(|waiter| reply_error(waiter, RequestError::Unknown, fx));
        }
        for (_, waiter) in replication.queue {
            reply_error(waiter, RequestError::NotLeader(leader), fx);
        }
        self.replication.batches = replication.batches;
    }

    /// Fails the proposals below `start` with `Unknown`: these slots are committed, possibly with
    /// another leader's values.
    pub(super) fn fail_proposals_below(&mut self, start: Slot, fx: &mut Fx) {
        self.replication.undecided = self.replication.undecided.split_off(&start);
        while self.replication.waiters.front().is_some_and(|(slot, _)| *slot < start) {
            if let Some((_, waiters)) = self.replication.waiters.pop_front() {
                waiters
                    .into_iter()
                    .for_each(|waiter| reply_error(waiter, RequestError::Unknown, fx));
            }
        }
    }
}

/// Returns the leader's watermark. If the ranges do not fit in one message, successive calls cycle
/// through them.
pub(super) fn next_watermark(role: &Role, ranges_from: &mut Slot, mode: Mode) -> Watermark {
    let Role::Leader(leader) = role else { return Watermark::default() };
    let watermark = leader.watermark(mode, *ranges_from);
    *ranges_from = match watermark.ranges.last() {
        Some((_, end)) if watermark.ranges.len() == MAX_RANGES => *end,
        _ => Slot(0),
    };
    watermark
}

fn reply_error(waiter: Waiter, error: RequestError, fx: &mut Fx) {
    let (Waiter::Append(responder) | Waiter::Propose(responder)) = waiter;
    fx.reply_immediately(responder, LocalReply::Error(error));
}

/// An exact-size iterator over the first commands of the queue, for [`batch::pack`].
#[derive(Clone)]
struct BatchIter<'a> {
    queue: std::iter::Take<std::collections::vec_deque::Iter<'a, (Bytes, Waiter)>>,
    remaining: usize,
}

impl<'a> Iterator for BatchIter<'a> {
    type Item = &'a Bytes;

    fn next(&mut self) -> Option<Self::Item> {
        let (command, _) = self.queue.next()?;
        self.remaining -= 1;
        Some(command)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining, Some(self.remaining))
    }
}

impl ExactSizeIterator for BatchIter<'_> {}
