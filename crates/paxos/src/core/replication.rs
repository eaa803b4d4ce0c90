//! Replication: batching, flow control, and the catch-up of lagging nodes. Agreement does not
//! depend on it.
//!
//! Commands queue while the maximum number of batches is in flight, and the queue then becomes the
//! next batch. A slow peer never delays the others: the leader skips it while its *window* of
//! unanswered calls is full, and the peer later fetches the values it missed.
//!
//! The *watermark* is the range of slots that the leader announces as chosen, like Raft's commit
//! index.

use std::collections::VecDeque;

use bytes::Bytes;
use protocol::{CallId, NodeId, PeerReply, Responder, Time, mutants};

use super::{Fx, Members, Paxos, Role, transfer::Transfer};
use crate::{
    Config, Mode, RequestError, Slot,
    core::{
        Accept, Accepted, Fetch, Heartbeat, Ignored, KnownVote, LocalReply, Nack, RoleChangeReason,
        Value, Watermark, batch, message::MAX_RANGES, timeouts::transfer_time,
    },
};

/// A leader stops proposing while this many bytes of its own votes wait for its disk. Its followers
/// can form a majority without it, so its unsynced votes could otherwise grow without bound.
const MAX_UNSYNCED_BYTES: usize = 16 << 20;
/// The estimated memory of an unsynced vote in bytes, besides its value.
const UNSYNCED_VOTE_OVERHEAD: usize = 1024;
/// The size from which heartbeats do not announce a value that is still in transit. A smaller value
/// is cheap to fetch, and its `Accept` is more likely lost than slow.
const LARGE_VALUE_BYTES: usize = 16 << 10;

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
    /// The peer's index in `Members`.
    position: usize,
    /// The unanswered `Accept` calls.
    in_flight: Vec<PendingAccept>,
    /// Every undecided proposal below this slot is in flight or has the peer's vote.
    sent_below: Slot,
    /// The time of the peer's latest reply.
    pub(super) last_reply_at: Time,
    /// The highest read sequence number that the peer acknowledged.
    pub(super) read_seq: u64,
    /// The end of the lease that the peer has granted.
    pub(super) lease_until: Time,
    pub(super) committed: Slot,
    pub(super) is_disk_healthy: bool,
    /// Set when an `Accept` call fails. The peer gets only heartbeats until it reports a healthy
    /// disk, because further values would pile up in its memory while its disk is stalled.
    pub(super) is_paused: bool,
}

/// An unanswered `Accept` call.
#[derive(Debug)]
struct PendingAccept {
    call: CallId,
    slot: Slot,
    /// The size of the value.
    bytes: usize,
    /// The time by which the value should have reached the peers.
    arrives_by: Time,
}

/// A slot that is proposed and not yet chosen.
#[derive(Clone, Copy, Debug)]
pub(super) struct Undecided {
    slot: Slot,
    /// The size of the value.
    bytes: usize,
    /// The time by which the value should have reached the peers.
    pub(super) arrives_by: Time,
}

impl Progress {
    /// Returns whether the peer's window has space for another `Accept`.
    ///
    /// Recovered values cannot be batched, so their window is as large as that of full batches.
    fn has_space(&self, config: &Config, is_recovered: bool) -> bool {
        let (count, batches) = (self.in_flight.len(), config.max_in_flight_per_peer);
        let sizes = self.in_flight.iter().map(|accept| accept.bytes);
        !self.is_paused && (count < batches || (is_recovered && fits(sizes, batches, config)))
    }

    /// Shortens `watermark` to end before the first large value that is on its way to this peer. A
    /// heartbeat can overtake that value, and would make the peer fetch a second copy.
    pub(super) fn limit_watermark(
        &mut self,
        now: Time,
        config: &Config,
        mut watermark: Watermark,
    ) -> Watermark {
        if now >= self.last_reply_at.plus(config.election_timeout) {
            // The peer is down or cut off, so the values are probably lost.
            self.in_flight.iter_mut().for_each(|accept| accept.arrives_by = now);
        }
        let is_on_its_way =
            |accept: &&PendingAccept| accept.bytes >= LARGE_VALUE_BYTES && now < accept.arrives_by;
        if let Some(first) =
            self.in_flight.iter().filter(is_on_its_way).map(|accept| accept.slot).min()
            && !mutants::is_enabled("announces-values-in-transit")
        {
            watermark.end = watermark.end.min(first).max(watermark.start);
            watermark.ranges =
                watermark.ranges.into_iter().filter(|(_, end)| *end <= first).collect();
        }
        watermark
    }
}

/// A leader's queued and in-flight proposals. Empty in the other roles.
#[derive(Debug, Default)]
pub(super) struct Replication {
    pub(super) queue: VecDeque<(Bytes, Waiter)>,
    queue_bytes: usize,
    /// The client of each proposed command with the command's slot, in log order.
    waiters: VecDeque<(Slot, Waiter)>,
    /// The undecided slots in order.
    pub(super) undecided: Vec<Undecided>,
    /// The leader's own votes that wait for its disk, oldest first, each with its size.
    unsynced: VecDeque<(CallId, usize)>,
    unsynced_bytes: usize,
    /// The time at which the leader noticed that no majority replies.
    pub(super) quorum_lost_at: Option<Time>,
    pub(super) peers: Vec<Progress>,
    pub(super) transfer: Option<Transfer>,
    pub(super) heartbeat_at: Time,
    /// The time to send a new watermark in a heartbeat, unless an `Accept` carries it earlier.
    pub(super) announce_at: Option<Time>,
    /// The slot at which the ranges of the next watermark start; see [`next_watermark`].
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
                sent_below: Slot(0),
                last_reply_at: now,
                read_seq: 0,
                lease_until: Time::ZERO,
                committed: Slot(0),
                is_disk_healthy: true,
                is_paused: false,
            })
            .collect();
        Self { peers, heartbeat_at: now, ..Self::default() }
    }

    pub(super) fn progress_mut(&mut self, node: NodeId) -> Option<&mut Progress> {
        self.peers.iter_mut().find(|peer| peer.node == node)
    }

    /// Returns the size of the values in all unanswered `Accept` calls. The calls to all peers
    /// count, because they may share the leader's uplink.
    fn in_flight_bytes(&self) -> usize {
        self.peers.iter().flat_map(|peer| &peer.in_flight).map(|accept| accept.bytes).sum()
    }

    /// Removes an answered call from the peer's window or, if the leader answered itself, from
    /// `unsynced`. Returns the peer.
    #[inline]
    fn on_reply(&mut self, now: Time, origin: &PeerReply<()>) -> Option<&mut Progress> {
        if let Some(peer) = self.peers.iter_mut().find(|peer| peer.node == origin.from()) {
            peer.last_reply_at = now;
            peer.in_flight.retain(|accept| accept.call != origin.call());
            return Some(peer);
        }
        while let Some((_, bytes)) = self.unsynced.pop_front_if(|(call, _)| *call <= origin.call())
        {
            self.unsynced_bytes -= bytes;
        }
        None
    }

    /// Returns whether another slot may be proposed.
    ///
    /// In `Append` mode, one stuck slot eventually blocks new proposals: later slots cannot be
    /// delivered, and the next leader would have to recover all of them.
    pub(super) fn has_capacity(&self, config: &Config, is_recovered: bool) -> bool {
        if self.unsynced_bytes >= MAX_UNSYNCED_BYTES
            && !mutants::is_enabled("leader-outruns-its-disk")
        {
            return false;
        }
        if self.transfer.is_some_and(|transfer| transfer.is_draining) {
            return false;
        }
        match config.mode {
            Mode::Append => {
                let oldest = self.undecided.first().map_or(self.next_slot, |oldest| oldest.slot);
                let batches = config.max_in_flight_batches;
                let sizes = self.undecided.iter().map(|proposal| proposal.bytes);
                (self.undecided.len() < batches || (is_recovered && fits(sizes, batches, config)))
                    && self.next_slot.0 - oldest.0 < config.max_undecided_slots as u64
            }
            Mode::Explicit => self.undecided.len() < config.max_undecided_slots,
        }
    }

    /// Returns whether to propose the queued commands now: nothing is in flight, or the queue is at
    /// least half as long as the previous batch.
    ///
    /// Every slot costs each member a message and a log write, so small batches are wasteful under
    /// load.
    fn is_batch_ready(&self) -> bool {
        let queued = self.queue.len();
        queued > 0 && (self.undecided.is_empty() || queued * 2 >= self.last_batch_len)
    }
}

/// Returns whether values of `sizes` leave space in a window that holds `batches` full batches.
fn fits(sizes: impl ExactSizeIterator<Item = usize>, batches: usize, config: &Config) -> bool {
    sizes.len() < config.max_undecided_slots
        && sizes.sum::<usize>() < batches.saturating_mul(config.max_batch_bytes)
}

impl Paxos {
    /// Queues a command for the next batch.
    #[inline(always)]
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
    #[inline]
    pub(super) fn has_ready_proposal(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let is_recovering = leader.has_recovery_proposals();
        (is_recovering || self.replication.is_batch_ready())
            && self.replication.has_capacity(&self.config, is_recovering)
    }

    /// Proposes while there is capacity: first the values recovered in phase 1, then queued
    /// commands.
    pub(super) fn tick_proposals(&mut self, now: Time, fx: &mut Fx) {
        while self.has_ready_proposal() {
            let Role::Leader(leader) = &mut self.role else { return };
            if let Some((slot, value)) = leader.next_recovery_proposal() {
                self.propose(now, slot, value, fx);
            } else if let slot = leader.next_slot
                && self.has_ready_proposal()
            {
                let value = self.next_batch(slot);
                self.propose(now, slot, value, fx);
            }
        }
    }

    /// Removes as many queued commands as fit in one batch. Their clients then wait for `slot`.
    fn next_batch(&mut self, slot: Slot) -> Value {
        let queue = &mut self.replication.queue;
        let mut bytes = 0;
        let mut count = 0;
        while count < self.config.max_batch_commands
            && let Some((command, _)) = queue.get(count)
        {
            if count > 0 && bytes + command.len() > self.config.max_batch_bytes {
                break;
            }
            bytes += command.len();
            count += 1;
        }
        self.replication.queue_bytes -= bytes;
        self.replication.last_batch_len = count;
        let (batches, commands) = self.replication.batches;
        self.replication.batches = (batches + 1, commands + count as u64);
        if count == 1
            && let Some((command, waiter)) = queue.pop_front()
        {
            self.replication.waiters.push_back((slot, waiter));
            return Value::Command(command.into());
        }
        let packed = batch::pack(queue.range(..count).map(|(command, _)| command));
        self.replication.waiters.extend(queue.drain(..count).map(|(_, waiter)| (slot, waiter)));
        Value::data(packed)
    }

    /// Phase 2a: sends `Accept` to every reachable peer whose window is not full, and votes.
    pub(super) fn propose(&mut self, now: Time, slot: Slot, value: Value, fx: &mut Fx) {
        let Role::Leader(leader) = &mut self.role else { return };
        leader.propose(&self.members, slot, &value);
        let (ballot, is_recovered) = (leader.ballot, slot < leader.recovery_end);
        let watermark =
            next_watermark(&self.role, &mut self.replication.ranges_from, self.config.mode);
        let bytes = value.len();
        let in_flight_kib =
            (self.replication.in_flight_bytes() + bytes * self.replication.peers.len()) / 1024;
        let arrives_by = now.plus(transfer_time(in_flight_kib));
        let index = self.replication.undecided.partition_point(|other| other.slot < slot);
        self.replication.undecided.insert(index, Undecided { slot, bytes, arrives_by });
        self.replication.next_slot = self.replication.next_slot.max(slot.next());
        for peer in &mut self.replication.peers {
            if peer.has_space(&self.config, is_recovered) {
                let (value, watermark) = (value.clone(), watermark.clone());
                let accept = Accept { ballot, slot, value, watermark, in_flight_kib };
                let call = fx.send_immediately(peer.node, accept);
                peer.in_flight.push(PendingAccept { call, slot, bytes, arrives_by });
            } else {
                peer.sent_below = peer.sent_below.min(slot);
            }
        }
        let call = self.accept_own(ballot, slot, value, fx);
        self.replication.unsynced.push_back((call, bytes + UNSYNCED_VOTE_OVERHEAD));
        self.replication.unsynced_bytes += bytes + UNSYNCED_VOTE_OVERHEAD;
        self.replication.announce_at = None;
    }

    /// Sends `node` the undecided proposals that it has not voted for and that are not in flight,
    /// up to its window.
    pub(super) fn send_missing_accepts(&mut self, node: NodeId, fx: &mut Fx) {
        let watermark =
            next_watermark(&self.role, &mut self.replication.ranges_from, self.config.mode);
        let Role::Leader(leader) = &self.role else { return };
        let replication = &mut self.replication;
        let Some(index) = replication.peers.iter().position(|peer| peer.node == node) else {
            return;
        };
        let sent_below = replication.peers[index].sent_below;
        let first = replication.undecided.partition_point(|proposal| proposal.slot < sent_below);
        for &Undecided { slot, bytes, arrives_by } in &replication.undecided[first..] {
            let peer = &mut replication.peers[index];
            if !peer.has_space(&self.config, slot < leader.recovery_end) {
                return;
            }
            peer.sent_below = slot.next();
            let Some(tally) = leader.tally(slot) else { continue };
            if tally.votes.contains(peer.position)
                || peer.in_flight.iter().any(|accept| accept.slot == slot)
            {
                continue;
            }
            let (ballot, value) = (leader.ballot, tally.value.clone());
            let in_flight_kib = (replication.in_flight_bytes() + bytes) / 1024;
            let accept =
                Accept { ballot, slot, value, watermark: watermark.clone(), in_flight_kib };
            let call = fx.send_immediately(node, accept);
            replication.peers[index].in_flight.push(PendingAccept {
                call,
                slot,
                bytes,
                arrives_by,
            });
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
        let Accepted { ballot, slot, .. } = *accepted;
        self.known_votes.insert(KnownVote { voter: origin.from(), ballot, slot });
        let Role::Leader(leader) = &mut self.role else {
            return self.ignore(Ignored::StaleBallot, fx);
        };
        if let Some(peer) = self.replication.on_reply(now, origin) {
            peer.is_paused = false;
            peer.committed = peer.committed.max(accepted.committed);
        }
        match leader.count_vote(&self.members, origin, accepted) {
            Err(reason) => self.ignore(reason, fx),
            Ok(None) => {}
            Ok(Some(value)) => {
                leader.advance_watermark();
                self.on_chosen(now, accepted.slot, &value, fx);
            }
        }
        if !self.replication.undecided.is_empty() && origin.from() != self.config.me {
            self.send_missing_accepts(origin.from(), fx);
        }
    }

    /// Delivers this leader's chosen proposal and schedules its announcement.
    fn on_chosen(&mut self, now: Time, slot: Slot, value: &Value, fx: &mut Fx) {
        self.replication.undecided.retain(|other| other.slot != slot);
        self.learn(slot, value, fx);
        let deadline = now.plus(self.config.commit_linger);
        self.replication.announce_at = Some(self.replication.announce_at.unwrap_or(deadline));
    }

    /// Replies to the `Append` clients of a committed slot, and returns the responders of its
    /// `Propose` clients.
    ///
    /// All of them get `OutcomeUnknown` instead unless this leader's own proposal was chosen.
    pub(super) fn complete_waiters(&mut self, slot: Slot, fx: &mut Fx) -> Vec<Option<Responder>> {
        let Role::Leader(leader) = &self.role else { return Vec::new() };
        let is_own_proposal = leader.has_chosen(slot);
        let waiters = &mut self.replication.waiters;
        let mut responders = Vec::new();
        for index in 0.. {
            let Some((_, waiter)) = waiters.pop_front_if(|(first, _)| *first == slot) else {
                break;
            };
            match waiter {
                Waiter::Propose(responder) if is_own_proposal => {
                    // Pad with `None`, so that each responder has the index of its command.
                    responders.resize_with(index, || None);
                    responders.push(Some(responder));
                }
                Waiter::Append(responder) if is_own_proposal => {
                    fx.reply_immediately(responder, LocalReply::Appended(slot))
                }
                waiter => reply_error(waiter, RequestError::OutcomeUnknown, fx),
            }
        }
        responders
    }

    /// Handles a rejection: steps down for a higher ballot, or skips the slots that the acceptor
    /// has committed.
    #[cold]
    pub(super) fn on_nack(&mut self, now: Time, origin: &PeerReply<()>, nack: &Nack, fx: &mut Fx) {
        self.election.observe_ballot(nack.promised);
        if let Some(peer) = self.replication.on_reply(now, origin) {
            peer.sent_below = Slot(0);
        }
        if let Some((slot, value)) = &nack.chosen {
            self.learn(*slot, value, fx);
        }
        if self.role.ballot().is_some_and(|ballot| nack.promised > ballot) {
            self.step_down(RoleChangeReason::HigherBallot, Some(nack.promised.node), fx);
            self.election.shorten_timeout(now);
        } else if let Role::Leader(leader) = &mut self.role {
            leader.skip_committed(nack.committed);
            let start = leader.start;
            self.catch_up.target = self.catch_up.target.max(start);
            self.fail_proposals_below(start, fx);
        } else {
            // If this node is a candidate, the acceptor may not promise yet. Ask it again.
            self.on_election_call_failed(now, origin.from(), origin.call(), fx);
        }
    }

    /// Pauses replication to `to` after a failed `Accept`, and sends a heartbeat to learn whether
    /// that peer's disk is healthy.
    pub(super) fn on_accept_failed(&mut self, to: NodeId, call: CallId, fx: &mut Fx) {
        let Some(peer) = self.replication.progress_mut(to) else { return };
        let before = peer.in_flight.len();
        peer.in_flight.retain(|accept| accept.call != call);
        if peer.in_flight.len() == before {
            return;
        }
        peer.sent_below = Slot(0);
        if peer.is_paused {
            return;
        }
        peer.is_paused = true;
        let watermark =
            next_watermark(&self.role, &mut self.replication.ranges_from, self.config.mode);
        if let Role::Leader(leader) = &self.role {
            let (ballot, read_seq, done) =
                (leader.ballot, self.reads.read_seq, self.instances.done());
            fx.send_immediately(to, Heartbeat { ballot, watermark, read_seq, sent_at: None, done });
        }
    }

    /// Fails all commands when this node steps down. Proposed ones may still be chosen and get
    /// `OutcomeUnknown`; queued ones get `NotLeader`.
    pub(super) fn fail_proposals(&mut self, successor: Option<NodeId>, fx: &mut Fx) {
        let replication = std::mem::take(&mut self.replication);
        for (_, waiter) in replication.waiters {
            reply_error(waiter, RequestError::OutcomeUnknown, fx);
        }
        for (_, waiter) in replication.queue {
            reply_error(waiter, RequestError::NotLeader(successor), fx);
        }
        self.replication.batches = replication.batches;
    }

    /// Fails the proposals below `start` with `OutcomeUnknown`: these slots are committed, possibly
    /// with another leader's values.
    pub(super) fn fail_proposals_below(&mut self, start: Slot, fx: &mut Fx) {
        self.replication.undecided.retain(|proposal| proposal.slot >= start);
        while let Some((_, waiter)) =
            self.replication.waiters.pop_front_if(|(slot, _)| *slot < start)
        {
            reply_error(waiter, RequestError::OutcomeUnknown, fx);
        }
    }
}

/// Returns the leader's watermark. If the ranges do not fit in one message, successive calls cycle
/// through them.
#[inline(always)]
pub(super) fn next_watermark(role: &Role, ranges_from: &mut Slot, mode: Mode) -> Watermark {
    let Role::Leader(leader) = role else { return Watermark::default() };
    let watermark = leader.watermark(mode, *ranges_from);
    *ranges_from = match watermark.ranges.last() {
        Some((_, end)) if watermark.ranges.len() == MAX_RANGES => *end,
        _ => Slot(0),
    };
    watermark
}

#[cold]
fn reply_error(waiter: Waiter, error: RequestError, fx: &mut Fx) {
    let (Waiter::Append(responder) | Waiter::Propose(responder)) = waiter;
    fx.reply_immediately(responder, LocalReply::Error(error));
}

/// The state of fetching chosen values that this node has missed, one page at a time.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// Some member has committed all slots below this one.
    pub(super) target: Slot,
    /// A chosen range above `target` whose first value is missing here (`Explicit` mode only).
    pub(super) missing_range: Option<(Slot, Slot)>,
    /// The unanswered fetch and its recipient.
    in_flight: Option<(CallId, NodeId)>,
    /// See [`Fetch::failures`].
    failures: u32,
    /// Whether a value was already missing at the previous tick.
    is_gap_noticed: bool,
    /// The earliest time for the next fetch.
    not_before: Time,
    /// The number of unsuccessful fetches. It selects the peer to try next.
    rotations: usize,
    /// The longest committed prefix that a peer reported in the latest campaign, and that peer.
    pub(super) most_advanced: Option<(Slot, NodeId)>,
}

impl CatchUp {
    /// Clears the fetch in flight if it is `call`, and returns whether it was.
    pub(super) fn finish_fetch(&mut self, call: CallId) -> bool {
        self.in_flight.take_if(|(pending, _)| *pending == call).is_some()
    }

    /// Allows the next fetch at the next tick.
    pub(super) fn skip_delay(&mut self) {
        self.not_before = Time::ZERO;
    }

    /// Directs the next fetch to a different peer.
    pub(super) fn rotate_peer(&mut self) {
        self.rotations += 1;
    }
}

impl Paxos {
    /// Returns the first chosen slot whose value this node lacks.
    fn first_missing(&self) -> Option<Slot> {
        if self.next_needed() < self.catch_up.target.max(self.acceptor.floor) {
            return Some(self.next_needed());
        }
        let missing_range =
            self.catch_up.missing_range.filter(|_| self.config.mode == Mode::Explicit);
        missing_range.map(|(slot, _)| slot).filter(|slot| self.acceptor.chosen(*slot).is_none())
    }

    /// Returns when `tick_catch_up` must run next.
    #[inline]
    pub(super) fn fetch_deadline(&self) -> Option<Time> {
        if self.catch_up.in_flight.is_some() || self.is_delivery_paused {
            return None;
        }
        match (self.first_missing(), self.catch_up.is_gap_noticed) {
            (Some(_), true) => Some(self.catch_up.not_before),
            // `is_gap_noticed` is out of date: tick now to update it.
            (Some(_), false) | (None, true) => Some(Time::ZERO),
            (None, false) => None,
        }
    }

    /// Fetches missing values, first from the leader and then from each peer in turn.
    pub(super) fn tick_catch_up(&mut self, now: Time, fx: &mut Fx) {
        if self.fetch_deadline().is_some_and(|deadline| deadline <= now) {
            self.fetch_missing(now, fx);
        }
    }

    #[cold]
    fn fetch_missing(&mut self, now: Time, fx: &mut Fx) {
        let peers: Vec<_> = self.members.iter().filter(|n| *n != self.config.me).collect();
        let Some(from) = self.first_missing().filter(|_| !peers.is_empty()) else {
            self.catch_up.is_gap_noticed = false;
            self.catch_up.rotations = 0;
            self.catch_up.failures = 0;
            self.catch_up.target = self.catch_up.target.min(self.acceptor.committed);
            return;
        };
        if !self.catch_up.is_gap_noticed {
            // Messages can be reordered, so the missing `Accept` may still arrive.
            self.catch_up.is_gap_noticed = true;
            self.catch_up.not_before = now.plus(self.config.commit_linger);
            if self.catch_up.not_before > now {
                return;
            }
        }
        let preferred = self
            .preferred_source()
            .and_then(|node| peers.iter().position(|peer| *peer == node))
            .unwrap_or(0);
        let to = peers[(preferred + self.catch_up.rotations) % peers.len()];
        let fetch = Fetch { from, failures: self.catch_up.failures };
        let call = if mutants::is_enabled("fetch-outruns-the-disk") {
            fx.send_immediately(to, fetch)
        } else {
            // Wait until the previous page is durable, or pages would pile up in memory.
            fx.send(to, fetch.into())
        };
        self.catch_up.in_flight = Some((call, to));
        self.catch_up.not_before = now.plus(self.config.heartbeat_interval);
        // Every peer was tried twice: start over with the preferred one.
        if self.catch_up.rotations > 2 * peers.len() {
            self.catch_up.rotations = 0;
        }
    }

    /// Returns the peer that most likely has the missing values.
    fn preferred_source(&self) -> Option<NodeId> {
        let leader = self.election.leader().filter(|leader| *leader != self.config.me);
        leader.or(self.catch_up.most_advanced.map(|(_, node)| node))
    }

    /// Abandons the fetch in flight after a change of leader, unless it went to the preferred peer.
    /// A fetch from a dead leader may take seconds to fail.
    pub(super) fn redirect_catch_up(&mut self) {
        let preferred = self.preferred_source();
        self.catch_up.in_flight.take_if(|(_, to)| Some(*to) != preferred);
        self.catch_up.rotations = 0;
    }

    /// Switches to another peer if `call` was the fetch in flight.
    pub(super) fn on_fetch_failed(&mut self, call: CallId) {
        if self.catch_up.finish_fetch(call) {
            self.catch_up.failures = self.catch_up.failures.saturating_add(1);
            self.catch_up.rotate_peer();
        }
    }
}
