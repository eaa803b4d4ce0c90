//! Linearizable reads without a log write or a clock (ReadIndex; Raft thesis, section 6.4).
//!
//! A read must see every value that was chosen and made known before the read arrived.
//!
//! 1. The leader notes the *read index*: the end of the slots that it knows to be chosen at its own
//!    ballot, or that a lower ballot may have chosen.
//! 2. A higher ballot needs the promises of a quorum before it can choose anything. The leader waits
//!    until a quorum has confirmed, *after* the read arrived, that it has made no such promise. Each
//!    such *leadership check* sends heartbeats with a higher `read_seq`, so a delayed reply cannot
//!    confirm a later read.
//! 3. The application answers once it has all slots below the read index.
//!
//! A leader that holds a lease after the read has arrived skips step 2; see `lease`.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use protocol::{NodeId, Responder, Time};

use super::{Fx, HeartbeatReply, Output, Paxos, RequestError, Role, refuse};
use crate::{Mode, Slot, agreement::Ballot};

/// A leader's pending reads. Each moves from `arrived` to `confirming` to `confirmed`.
#[derive(Debug, Default)]
pub(super) struct Reads {
    arrived: Vec<PendingRead>,
    /// The reads of the leadership check in progress.
    confirming: Vec<PendingRead>,
    confirmed: VecDeque<PendingRead>,
    /// The number of the latest check.
    read_seq: u64,
    /// The latest check that each peer has confirmed at this leader's ballot.
    confirmations: BTreeMap<NodeId, u64>,
    /// The size of all pending queries.
    bytes: usize,
    /// See [`Status::lease_reads`](super::Status::lease_reads).
    pub(super) lease_reads: u64,
}

#[derive(Debug)]
struct PendingRead {
    read_index: Slot,
    responder: Responder,
    query: Bytes,
}

impl Paxos {
    /// Step 1: queues a read with its read index; see [`ReadIndex`](super::LocalRequest::ReadIndex).
    pub fn on_read(&mut self, responder: Responder, query: Bytes, fx: &mut Fx) {
        if self.config.mode != Mode::Append {
            refuse(responder, RequestError::Malformed, fx);
            return;
        }
        let Role::Leader(leader) = &self.role else {
            refuse(responder, RequestError::NotLeader(self.leader()), fx);
            return;
        };
        if !self.has_room_for_read(query.len()) {
            refuse(responder, RequestError::Busy, fx);
            return;
        }

        let read_index = leader.watermark().slots.end.max(leader.reproposal_end());
        self.reads.bytes += query.len();
        self.reads.arrived.push(PendingRead { read_index, responder, query });
    }

    /// Step 2: starts one check for all reads that have arrived, unless a lease confirms them.
    pub(super) fn tick_reads(&mut self, now: Time, fx: &mut Fx) {
        if !self.reads.can_start_check() {
            return;
        }

        if self.has_lease(now) {
            self.reads.lease_reads += self.reads.arrived.len() as u64;
            self.reads.confirmed.extend(self.reads.arrived.drain(..));
        } else {
            self.reads.read_seq += 1;
            self.reads.confirming.append(&mut self.reads.arrived);
            self.broadcast_heartbeat(now, fx);
        }

        // Reads under a lease need no reply, and neither do the reads of the only voter.
        self.finish_check(fx);
    }

    /// Returns whether this node may confirm the leader of `ballot`: it has promised no higher one.
    pub(super) fn can_confirm(&self, ballot: Ballot) -> bool {
        ballot >= self.acceptor.promised()
    }

    /// Counts a heartbeat reply. One for another ballot does not count, whatever its `read_seq`.
    pub(super) fn count_confirmation(&mut self, from: NodeId, reply: &HeartbeatReply, fx: &mut Fx) {
        if self.role.ballot() == Some(reply.ballot) {
            let latest = self.reads.confirmations.entry(from).or_default();
            *latest = reply.read_seq.max(*latest);
            self.finish_check(fx);
        }
    }

    /// Ends the check if a quorum has confirmed it. The leader confirms by the same rule as a peer.
    pub(super) fn finish_check(&mut self, fx: &mut Fx) {
        let has_confirmed = |node| {
            if node == self.config.me {
                self.role.ballot().is_some_and(|ballot| self.can_confirm(ballot))
            } else {
                self.reads.confirmations.get(&node).is_some_and(|seq| *seq >= self.reads.read_seq)
            }
        };
        if self.membership.is_quorum(has_confirmed) {
            self.reads.confirmed.extend(self.reads.confirming.drain(..));
        }

        self.deliver_reads(fx);
    }

    /// Step 3: outputs the confirmed reads whose read index has been delivered.
    pub(super) fn deliver_reads(&mut self, fx: &mut Fx) {
        while let Some(PendingRead { responder, query, .. }) =
            self.reads.confirmed.pop_front_if(|read| read.read_index <= self.delivery.next)
        {
            self.reads.bytes -= query.len();
            fx.output_immediately(Output::ReadReady { responder, query });
        }
    }

    fn has_room_for_read(&self, query_bytes: usize) -> bool {
        let Reads { arrived, confirming, confirmed, bytes, .. } = &self.reads;
        arrived.len() + confirming.len() + confirmed.len() < self.config.tuning.max_queue_commands
            && bytes + query_bytes <= self.config.tuning.max_queue_bytes
    }
}

impl Reads {
    /// Returns whether reads have arrived and no check is in progress.
    pub(super) fn can_start_check(&self) -> bool {
        !self.arrived.is_empty() && self.confirming.is_empty()
    }

    pub(super) fn read_seq(&self) -> u64 {
        self.read_seq
    }

    /// Fails all pending reads, and forgets all confirmations, when this node steps down.
    pub(super) fn stop(&mut self, successor: Option<NodeId>, fx: &mut Fx) {
        let Self { arrived, confirming, confirmed, lease_reads, .. } = std::mem::take(self);
        self.lease_reads = lease_reads;
        for read in arrived.into_iter().chain(confirming).chain(confirmed) {
            refuse(read.responder, RequestError::NotLeader(successor), fx);
        }
    }
}
