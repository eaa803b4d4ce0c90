//! Replication: when a leader proposes, and when each peer gets the proposal.
//!
//! Commands queue while the maximum number of batches is in flight, and the queue then becomes the
//! next batch. A slow peer never delays the others: the leader skips it while its *window* of
//! unanswered calls is full, and the peer later fetches the values it missed.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use protocol::{CallId, DISK_STALL_TIMEOUT, DiskHealth, NodeId, Responder, Time};

use super::{
    Accept, Fx, HeartbeatReply, MAX_RANGES, Paxos, RequestError, Role, Watermark, refuse,
    timeouts::transfer_time,
    transfer::{CLOSE_LAG_SLOTS, Transfer},
};
use crate::{Config, Mode, Slot, Value, agreement::Proposal, config::MAX_VALUE};

/// A leader stops proposing while this many bytes of its own votes wait for its disk. Its followers
/// can form a majority without it, so its unsynced votes could otherwise grow without bound.
const MAX_UNSYNCED_BYTES: usize = 16 << 20;
/// The estimated memory of an unsynced vote in bytes, besides its value.
const UNSYNCED_VOTE_OVERHEAD: usize = 1024;
/// The size from which heartbeats do not announce a value that is still in transit. A smaller value
/// is cheap to fetch, and its `Accept` is more likely lost than slow.
const LARGE_VALUE_BYTES: usize = 16 << 10;

/// A leader's queued and in-flight proposals. Empty in the other roles.
#[derive(Debug, Default)]
pub(super) struct Replication {
    /// The commands that wait for a slot, oldest first.
    pub(super) queue: VecDeque<QueuedCommand>,
    queue_bytes: usize,
    /// The clients of each proposed batch, in the order of its commands.
    responders: BTreeMap<Slot, Vec<Responder>>,
    /// The slots that are proposed and not yet chosen.
    pub(super) undecided: BTreeMap<Slot, InTransit>,
    /// The slot after the highest proposal.
    next_slot: Slot,
    /// The leader's own votes that wait for its disk, oldest first.
    unsynced: VecDeque<UnsyncedVote>,
    unsynced_bytes: usize,
    pub(super) peers: BTreeMap<NodeId, Progress>,
    pub(super) transfer: Option<Transfer>,
    pub(super) heartbeat_at: Time,
    /// The time to send a new watermark in a heartbeat, unless an `Accept` carries it earlier.
    pub(super) announce_at: Option<Time>,
    /// The slot at which the ranges of the next watermark start.
    ranges_from: Slot,
    /// The number of batches proposed since startup.
    pub(super) batches: u64,
    /// The number of commands in those batches.
    pub(super) batched_commands: u64,
    /// The number of commands in the latest batch.
    last_batch_len: usize,
}

/// A command that waits for a slot, and its client.
#[derive(Debug)]
pub(super) struct QueuedCommand {
    command: Bytes,
    responder: Responder,
}

/// A vote of the leader itself that is not durable yet.
#[derive(Debug)]
struct UnsyncedVote {
    /// The call whose reply shows that the vote is durable.
    call: CallId,
    slot: Slot,
    /// The estimated memory of the vote.
    bytes: usize,
}

/// Why a leader proposes in a slot. The kinds of proposals have different limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProposalKind {
    /// The leader has a new value.
    New,
    /// The leader has a new value, and its earlier proposals wait for slow disks.
    BehindSlowDisks,
    /// The leader completes a slot in which a lower ballot may have chosen a value.
    Recovered,
}

/// A value that the leader is sending.
#[derive(Clone, Copy, Debug)]
pub(super) struct InTransit {
    slot: Slot,
    bytes: usize,
    /// The time by which the value should have reached the peers.
    pub(super) arrives_by: Time,
}

/// The leader's view of one peer.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The unanswered `Accept` calls.
    in_flight: BTreeMap<CallId, InTransit>,
    /// Every undecided proposal below this slot is in flight or has the peer's vote.
    sent_below: Slot,
    /// The time of the peer's latest reply.
    pub(super) last_reply_at: Time,
    /// The committed slots that the peer lacked in its latest heartbeat reply.
    pub(super) lag: Option<u64>,
    /// The number of heartbeat replies in a row in which it was close behind.
    pub(super) close_replies: u8,
    /// The health of its disk in its latest heartbeat reply.
    pub(super) disk: DiskHealth,
    /// Whether its disk has finished a late sync since it was last fast.
    is_disk_known_slow: bool,
    /// Whether its application was behind in its latest heartbeat reply.
    pub(super) is_behind: bool,
    /// Set when an `Accept` call fails. The peer gets only heartbeats while its disk hangs or
    /// is worse than the leader's, because further values would pile up in its memory.
    pub(super) is_paused: bool,
    /// Whether a failed `Accept` has caused a heartbeat since the last broadcast of heartbeats.
    pub(super) has_extra_heartbeat: bool,
}

impl Paxos {
    /// Queues a command for the next batch; see [`Propose`](super::LocalRequest::Propose).
    pub fn on_command(&mut self, responder: Responder, command: Bytes, fx: &mut Fx) {
        let is_full = self.replication.queue.len() >= self.config.tuning.max_queue_commands
            || self.replication.queue_bytes + command.len() > self.config.tuning.max_queue_bytes;

        if !self.is_leader() {
            refuse(responder, RequestError::NotLeader(self.leader()), fx);
        } else if self.config.mode != Mode::Append {
            refuse(responder, RequestError::Malformed, fx);
        } else if command.len() > MAX_VALUE {
            refuse(responder, RequestError::TooLarge, fx);
        } else if is_full {
            refuse(responder, RequestError::Busy, fx);
        } else {
            self.replication.queue_bytes += command.len();
            self.replication.queue.push_back(QueuedCommand { command, responder });
        }
    }

    /// Proposes while there is capacity: first in the slots to recover, then a requested membership,
    /// then the queued commands.
    pub(super) fn tick_proposals(&mut self, now: Time, fx: &mut Fx) {
        while self.has_ready_proposal() {
            if let Some(slot) = self.next_recovery_slot() {
                // The leader replaces the no-op if phase 1 has found a value.
                self.propose(now, slot, Value::Noop, fx);
            } else if let Some(membership) = self.take_unproposed_change() {
                self.propose(now, self.replication.next_slot, Value::Membership(membership), fx);
            } else {
                let batch = self.replication.next_batch(&self.config);
                self.propose(now, self.replication.next_slot, batch, fx);
            }
        }
    }

    /// Returns whether a proposal can be made now.
    pub(super) fn has_ready_proposal(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let recovery_slot = self.next_recovery_slot();
        let slot = recovery_slot.unwrap_or(self.replication.next_slot);
        let kind = if recovery_slot.is_some() {
            ProposalKind::Recovered
        } else if self.is_waiting_for_slow_disks() {
            ProposalKind::BehindSlowDisks
        } else {
            ProposalKind::New
        };

        let is_ready = if self.has_unproposed_change() || leader.must_repropose_membership(slot) {
            // Propose a membership only once this leader has committed all earlier slots. The voters
            // need those slots before they vote, and may have to fetch them from this leader.
            self.chosen_log.committed() == slot
        } else {
            recovery_slot.is_some() || self.replication.is_batch_ready(kind)
        };
        is_ready && leader.can_propose(slot) && self.replication.has_capacity(&self.config, kind)
    }

    /// Returns whether no quorum has fast disks, and even this leader's newest proposal is overdue.
    ///
    /// A further batch then need not wait for the earlier ones. With syncs of 2 s, a command would
    /// otherwise wait 2 s for a slot, 2 s for the running sync, and 2 s for its own sync.
    fn is_waiting_for_slow_disks(&self) -> bool {
        let is_overdue = |value: &InTransit| self.now.since(value.arrives_by) >= DISK_STALL_TIMEOUT;
        self.replication.undecided.values().next_back().is_some_and(is_overdue)
            && self.has_active_quorum(self.now, |_| true)
            && !self.has_active_quorum(self.now, |disk| disk == DiskHealth::Fast)
    }

    /// Returns the next slot in which a new leader must propose before it takes new values.
    ///
    /// Delivery of a log stops at a gap, so there the leader also fills the slots without a vote
    /// (*Paxos Made Simple*, section 3).
    fn next_recovery_slot(&self) -> Option<Slot> {
        let Role::Leader(leader) = &self.role else { return None };
        match self.config.mode {
            Mode::Append => {
                let next = self.replication.next_slot;
                (next < leader.reproposal_end()).then_some(next)
            }
            Mode::Explicit => leader.slots_to_repropose().next(),
        }
    }

    /// Sends a new proposal to every peer whose window has room.
    pub(super) fn replicate(&mut self, now: Time, proposal: &Proposal, fx: &mut Fx) {
        let slot = proposal.slot;
        let bytes = proposal.value.size();
        let watermark = self.next_watermark();
        let kind = self.proposal_kind(slot);
        let replication = &mut self.replication;

        // Estimate when the value will have arrived. Its copies, one for each peer, may have to wait
        // for all values that are already in flight.
        let in_flight_kib =
            (replication.in_flight_bytes() + bytes * replication.peers.len()) / 1024;
        let value = InTransit { slot, bytes, arrives_by: now.plus(transfer_time(in_flight_kib)) };
        replication.undecided.insert(slot, value);
        replication.next_slot = replication.next_slot.max(slot.next());

        // The `Accept` carries the watermark, so no heartbeat is needed to announce it.
        replication.announce_at = None;
        for (node, peer) in &mut replication.peers {
            if peer.has_room(&self.config, kind) {
                let accept = accept(proposal, &watermark, in_flight_kib);
                let request = self.contacts.stamp(&self.membership, *node, accept);
                let call = fx.send_immediately(*node, request);
                peer.in_flight.insert(call, value);
            } else {
                // `send_missing_accepts` returns to this slot when the window has room.
                peer.sent_below = peer.sent_below.min(slot);
            }
        }
    }

    /// Sends `node` the undecided proposals that it has not voted for and that are not in flight,
    /// up to its window.
    pub(super) fn send_missing_accepts(&mut self, node: NodeId, fx: &mut Fx) {
        loop {
            // Find the next undecided slot that the peer may lack.
            let Role::Leader(leader) = &self.role else { return };
            let Some(peer) = self.replication.peers.get(&node) else { return };
            let mut undecided = self.replication.undecided.range(peer.sent_below..);
            let Some((&slot, &value)) = undecided.next() else { return };
            if !peer.has_room(&self.config, self.proposal_kind(slot)) {
                return;
            }

            let is_in_flight = peer.in_flight.values().any(|sent| sent.slot == slot);
            if !is_in_flight && let Some(proposal) = leader.awaited_vote(slot, node).cloned() {
                let in_flight_kib = (self.replication.in_flight_bytes() + value.bytes) / 1024;
                let accept = accept(&proposal, &self.next_watermark(), in_flight_kib);
                let call = self.send(node, accept, fx);
                self.replication.peer_mut(node).in_flight.insert(call, value);
            }
            self.replication.peer_mut(node).sent_below = slot.next();
        }
    }

    fn proposal_kind(&self, slot: Slot) -> ProposalKind {
        match &self.role {
            Role::Leader(leader) if slot < leader.reproposal_end() => ProposalKind::Recovered,
            _ => ProposalKind::New,
        }
    }

    /// Pauses replication to `to` after a failed `Accept`. The first failure since the last
    /// broadcast sends a heartbeat, to learn whether that peer's disk is healthy.
    pub(super) fn on_accept_failed(&mut self, to: NodeId, call: CallId, fx: &mut Fx) {
        let Some(peer) = self.replication.peers.get_mut(&to) else { return };
        if peer.in_flight.remove(&call).is_none() {
            return;
        }

        let was_paused = peer.is_paused;
        peer.is_paused = true;
        peer.sent_below = Slot(0);

        // A healthy reply to the heartbeat resumes replication. Send at most one extra heartbeat per
        // broadcast: if only the connection for values is down, heartbeats and failing `Accept`s would
        // otherwise alternate at the speed of the network.
        if !was_paused && !peer.has_extra_heartbeat {
            peer.has_extra_heartbeat = true;
            let heartbeat = self.next_heartbeat(None);
            self.send(to, heartbeat, fx);
        }
    }

    /// Returns the leader's watermark. If its ranges do not fit in one message, successive calls
    /// cycle through them.
    pub(super) fn next_watermark(&mut self) -> Watermark {
        let Role::Leader(leader) = &self.role else { unreachable!("only a leader announces") };
        let slots = leader.watermark().slots;

        // Only independent instances announce the chosen slots above a gap.
        let limit = if self.config.mode == Mode::Explicit { MAX_RANGES } else { 0 };
        let further = leader.chosen_from(self.replication.ranges_from.max(slots.end));
        let ranges: Vec<_> = further.take(limit).map(|chosen| chosen.slots).collect();

        // After a full message, the next one continues behind its last range. Otherwise the next
        // one starts over.
        self.replication.ranges_from = ranges.get(MAX_RANGES - 1).map_or(Slot(0), |last| last.end);
        Watermark { start: slots.start, end: slots.end, ranges }
    }

    /// Returns the clients of a committed slot. If another leader's proposal may have been chosen
    /// there, they get `OutcomeUnknown` instead.
    pub(super) fn take_responders(&mut self, slot: Slot, fx: &mut Fx) -> Vec<Responder> {
        let responders = self.replication.responders.remove(&slot).unwrap_or_default();
        if matches!(&self.role, Role::Leader(leader) if leader.has_chosen(slot)) {
            return responders;
        }

        for client in responders {
            refuse(client, RequestError::OutcomeUnknown, fx);
        }
        Vec::new()
    }

    /// Sets up a new leader.
    pub(super) fn start_replication(&mut self, now: Time, next_slot: Slot) {
        self.replication.next_slot = next_slot;
        self.update_peers(now);
    }

    /// Starts to replicate to the members that are new to this leader, and assumes that they are
    /// healthy. Stops for those that were removed.
    pub(super) fn update_peers(&mut self, now: Time) {
        let mut known = std::mem::take(&mut self.replication.peers);
        let mut peers = BTreeMap::new();
        for node in self.peers() {
            let progress = known
                .remove(&node)
                .unwrap_or_else(|| Progress { last_reply_at: now, ..Progress::default() });
            peers.insert(node, progress);
        }

        self.replication.peers = peers;
        self.replication.heartbeat_at = now;
    }
}

fn accept(proposal: &Proposal, watermark: &Watermark, in_flight_kib: usize) -> Accept {
    let Proposal { ballot, slot, value } = proposal.clone();
    Accept { ballot, slot, value, watermark: watermark.clone(), in_flight_kib }
}

/// Returns whether one more value may be in flight beside `values`, under a limit of `batches`.
///
/// Recovered values must stay in their own slots, and cannot be merged into batches. So more than
/// `batches` of them may be in flight, until their bytes would fill that many batches.
fn has_room<'a>(
    values: impl ExactSizeIterator<Item = &'a InTransit>,
    batches: usize,
    kind: ProposalKind,
    config: &Config,
) -> bool {
    let max_bytes = batches.saturating_mul(config.tuning.max_batch_bytes);
    values.len() < batches
        || (kind == ProposalKind::Recovered
            && values.len() < config.tuning.max_undecided_slots
            && values.map(|value| value.bytes).sum::<usize>() < max_bytes)
}

impl Replication {
    /// Returns whether another slot may be proposed.
    ///
    /// In `Append` mode, one stuck slot eventually blocks new proposals: later slots cannot be
    /// delivered, and the next leader would have to recover all of them.
    pub(super) fn has_capacity(&self, config: &Config, kind: ProposalKind) -> bool {
        let is_draining = self.transfer.is_some_and(|transfer| transfer.is_draining);
        if self.unsynced_bytes >= MAX_UNSYNCED_BYTES || is_draining {
            return false;
        }

        match config.mode {
            Mode::Append => {
                let batches = if kind == ProposalKind::BehindSlowDisks {
                    config.tuning.max_in_flight_batches.max(config.tuning.max_in_flight_per_peer)
                } else {
                    config.tuning.max_in_flight_batches
                };
                let oldest = self.undecided.keys().next().unwrap_or(&self.next_slot);
                has_room(self.undecided.values(), batches, kind, config)
                    && self.next_slot.0 - oldest.0 < config.tuning.max_undecided_slots as u64
            }
            // Recovery can be long in this mode, and must leave room for new instances.
            Mode::Explicit if kind == ProposalKind::Recovered => {
                self.undecided.len() * 2 < config.tuning.max_undecided_slots
            }
            Mode::Explicit => self.undecided.len() < config.tuning.max_undecided_slots,
        }
    }

    /// Returns whether to propose the queued commands now. The leader does so if nothing is in flight, if
    /// its proposals wait for slow disks, or if the queue is at least half as long as the previous batch.
    ///
    /// Every slot costs each member a message and a log write, so small batches are wasteful under
    /// load.
    fn is_batch_ready(&self, kind: ProposalKind) -> bool {
        let queued = self.queue.len();
        let is_wait_useless = self.undecided.is_empty() || kind == ProposalKind::BehindSlowDisks;
        queued > 0 && (is_wait_useless || queued * 2 >= self.last_batch_len)
    }

    /// Removes as many queued commands as fit in one batch, and returns the batch. The caller must
    /// propose it in `next_slot`.
    fn next_batch(&mut self, config: &Config) -> Value {
        let mut commands = Vec::new();
        let mut responders = Vec::new();
        let mut bytes = 0;
        while commands.len() < config.tuning.max_batch_commands {
            // The first command always fits, or a large command would block the queue for good.
            let fits = |queued: &mut QueuedCommand| {
                commands.is_empty() || bytes + queued.command.len() <= config.tuning.max_batch_bytes
            };
            let Some(queued) = self.queue.pop_front_if(fits) else { break };
            bytes += queued.command.len();
            commands.push(queued.command);
            responders.push(queued.responder);
        }

        self.queue_bytes -= bytes;
        self.last_batch_len = commands.len();
        self.batches += 1;
        self.batched_commands += commands.len() as u64;
        self.responders.insert(self.next_slot, responders);
        Value::batch(&commands)
    }

    fn peer_mut(&mut self, node: NodeId) -> &mut Progress {
        self.peers.get_mut(&node).expect("the leader replicates to this node")
    }

    /// Returns the size of the values in all unanswered `Accept` calls. The calls to all peers
    /// count, because they may share the leader's uplink.
    fn in_flight_bytes(&self) -> usize {
        self.peers.values().flat_map(|peer| peer.in_flight.values()).map(|value| value.bytes).sum()
    }

    /// Notes the leader's own vote, whose reply to `call` waits for the disk.
    pub(super) fn on_own_vote(&mut self, call: CallId, slot: Slot, value_bytes: usize) {
        let bytes = value_bytes + UNSYNCED_VOTE_OVERHEAD;
        self.unsynced.push_back(UnsyncedVote { call, slot, bytes });
        self.unsynced_bytes += bytes;
    }

    /// Returns whether a slot is decided although the leader's own vote still waits for its disk.
    pub(super) fn is_own_vote_late(&self) -> bool {
        self.unsynced.front().is_some_and(|vote| !self.undecided.contains_key(&vote.slot))
    }

    /// Notes a vote. It shows that the voter's disk works, so replication to the voter resumes.
    pub(super) fn on_vote(&mut self, now: Time, from: NodeId, call: CallId) {
        if let Some(peer) = self.on_reply(now, from, call) {
            peer.is_paused = false;
            peer.is_disk_known_slow |= peer.disk.is_stalled();
        }
    }

    /// Notes a refused `Accept`, whose proposal may have to be sent again.
    pub(super) fn on_refusal(&mut self, now: Time, from: NodeId, call: CallId) {
        if let Some(peer) = self.on_reply(now, from, call) {
            peer.sent_below = Slot(0);
        }
    }

    /// Removes an answered call from the peer's window or, if the leader answered itself, from
    /// `unsynced`. Returns the peer.
    fn on_reply(&mut self, now: Time, from: NodeId, call: CallId) -> Option<&mut Progress> {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.last_reply_at = now;
            peer.in_flight.remove(&call);
            return Some(peer);
        }

        // The log is synced in order, so the leader's earlier votes are durable too.
        while let Some(vote) = self.unsynced.pop_front_if(|vote| vote.call <= call) {
            self.unsynced_bytes -= vote.bytes;
        }
        None
    }

    /// Notes that `slot` is chosen, and that the peers must hear of it by `deadline`.
    pub(super) fn on_chosen(&mut self, slot: Slot, deadline: Time) {
        self.undecided.remove(&slot);
        self.announce_at.get_or_insert(deadline);
    }

    /// Returns the time of the next heartbeat, which comes early if it has slots to announce.
    pub(super) fn heartbeat_deadline(&self) -> Time {
        self.announce_at.map_or(self.heartbeat_at, |announce_at| announce_at.min(self.heartbeat_at))
    }

    /// Fails the proposals below `start` with `OutcomeUnknown`: these slots are committed, possibly
    /// with another leader's values.
    pub(super) fn abandon_below(&mut self, start: Slot, fx: &mut Fx) {
        self.next_slot = self.next_slot.max(start);
        self.undecided = self.undecided.split_off(&start);
        for (_, responders) in self.responders.extract_if(..start, |_, _| true) {
            for client in responders {
                refuse(client, RequestError::OutcomeUnknown, fx);
            }
        }
    }

    /// Fails all commands when this node steps down. Proposed ones may still be chosen and get
    /// `OutcomeUnknown`; queued ones get `NotLeader`.
    pub(super) fn stop(&mut self, successor: Option<NodeId>, fx: &mut Fx) {
        self.abandon_below(Slot::END, fx);

        // Only the statistics outlast a leadership.
        let stopped = std::mem::take(self);
        self.batches = stopped.batches;
        self.batched_commands = stopped.batched_commands;

        for queued in stopped.queue {
            refuse(queued.responder, RequestError::NotLeader(successor), fx);
        }
    }
}

impl Progress {
    /// Notes what the peer reports to a leader that has `committed` these slots, and has `own_disk`.
    pub(super) fn on_heartbeat_reply(
        &mut self,
        now: Time,
        reply: &HeartbeatReply,
        committed: Slot,
        own_disk: DiskHealth,
    ) {
        self.disk = reply.disk;
        if !reply.disk.is_stalled() {
            self.is_disk_known_slow = reply.disk == DiskHealth::Slow;
        }
        if reply.disk != DiskHealth::Hung && !own_disk.is_better_than(reply.disk) {
            self.is_paused = false;
        }

        let lag = committed.0.saturating_sub(reply.committed.0);
        let is_close = lag <= CLOSE_LAG_SLOTS && !self.is_disk_stalled() && !reply.is_behind;
        self.close_replies = if is_close { self.close_replies.saturating_add(1) } else { 0 };
        self.last_reply_at = now;
        self.lag = Some(lag);
        self.is_behind = reply.is_behind;
    }

    /// Returns whether the peer's disk hangs, or has stalled and is not known to be only slow.
    pub(super) fn is_disk_stalled(&self) -> bool {
        self.disk == DiskHealth::Hung || (self.disk.is_stalled() && !self.is_disk_known_slow)
    }

    /// Returns whether the peer's window has room for another `Accept`.
    fn has_room(&self, config: &Config, kind: ProposalKind) -> bool {
        let batches = config.tuning.max_in_flight_per_peer;
        !self.is_paused && has_room(self.in_flight.values(), batches, kind, config)
    }

    /// Shortens `watermark` to end before the first large value that is on its way to this peer. A
    /// heartbeat can overtake that value, and would make the peer fetch a second copy.
    pub(super) fn limit_watermark(
        &mut self,
        now: Time,
        config: &Config,
        watermark: &mut Watermark,
    ) {
        if now >= self.last_reply_at.plus(config.tuning.election_timeout) {
            // The peer is down or cut off, so the values are probably lost.
            for value in self.in_flight.values_mut() {
                value.arrives_by = now;
            }
        }

        let first_on_its_way = self
            .in_flight
            .values()
            .filter(|value| value.bytes >= LARGE_VALUE_BYTES && now < value.arrives_by)
            .map(|value| value.slot)
            .min();
        if let Some(first) = first_on_its_way {
            watermark.end = watermark.end.min(first).max(watermark.start);
            watermark.ranges.retain(|slots| slots.end <= first);
        }
    }
}
