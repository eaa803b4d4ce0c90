//! Linearizable reads without a log write or a clock (ReadIndex; Raft thesis, section 6.4).
//!
//! A read records how far the log is committed when it arrives. It then waits for a quorum to
//! acknowledge a heartbeat sent *after* its arrival, which proves that no newer leader existed by
//! then. Each round of heartbeats has a higher `read_seq`, so a delayed reply to an earlier round
//! cannot confirm a later read.
//!
//! A leader that holds a lease after the read has arrived needs no such round; see `lease`.

use std::collections::VecDeque;

use bytes::Bytes;
use protocol::{NodeId, Responder, Time, mutants};

use super::{Fx, Paxos, Role};
use crate::{
    Mode, RequestError, Slot,
    core::{LocalReply, Output},
};

/// A read that waits for confirmed leadership and for the delivery of all slots below `read_index`.
#[derive(Debug)]
struct PendingRead {
    read_index: Slot,
    responder: Responder,
    /// The application's query, or `None` for a `ReadBarrier`.
    query: Option<Bytes>,
}

/// A leader's pending reads. Each moves from `arrived` to `confirming` to `confirmed`.
#[derive(Debug, Default)]
pub(super) struct ReadIndex {
    /// The sequence number of the latest confirmation round.
    pub(super) read_seq: u64,
    arrived: Vec<PendingRead>,
    /// The reads of each unconfirmed round, with its `read_seq`.
    confirming: VecDeque<(u64, Vec<PendingRead>)>,
    /// Reads that only wait until their read index is delivered to the application.
    confirmed: VecDeque<PendingRead>,
    /// The number of reads in all three queues.
    pending_count: usize,
    pending_bytes: usize,
}

impl ReadIndex {
    /// Returns whether reads have arrived and no confirmation round is in progress.
    pub(super) fn can_start_round(&self) -> bool {
        !self.arrived.is_empty() && self.confirming.is_empty()
    }
}

impl Paxos {
    /// Queues a `Request::ReadIndex` or `Request::ReadBarrier`.
    pub(super) fn on_read(&mut self, responder: Responder, query: Option<Bytes>, fx: &mut Fx) {
        let bytes = query.as_ref().map_or(0, Bytes::len);
        let is_full = self.reads.pending_count >= self.config.max_queue_commands
            || self.reads.pending_bytes + bytes > self.config.max_queue_bytes;
        let error = match &self.role {
            _ if self.config.mode != Mode::Append => RequestError::Malformed,
            Role::Leader(_) if is_full => RequestError::Busy,
            Role::Leader(leader) => {
                // Commands acknowledged by this leader are below `chosen_end`, and those
                // acknowledged by earlier leaders are below `recovery_end`.
                let read_index =
                    leader.chosen_end.max(leader.recovery_end).max(self.acceptor.committed);
                self.reads.pending_count += 1;
                self.reads.pending_bytes += bytes;
                self.reads.arrived.push(PendingRead { read_index, responder, query });
                return;
            }
            _ => RequestError::NotLeader(self.election.leader()),
        };
        fx.reply_immediately(responder, LocalReply::Error(error));
    }

    /// Confirms all reads that have arrived by the lease, or starts one confirmation round for them.
    pub(super) fn tick_reads(&mut self, now: Time, fx: &mut Fx) {
        if !self.reads.can_start_round() {
            return;
        }
        if self.has_lease(now) {
            self.lease_reads += self.reads.arrived.len() as u64;
            self.reads.confirmed.extend(self.reads.arrived.drain(..));
            self.deliver_reads(fx);
        } else {
            self.reads.read_seq += 1;
            let arrived = std::mem::take(&mut self.reads.arrived);
            self.reads.confirming.push_back((self.reads.read_seq, arrived));
            self.broadcast_heartbeat(now, fx);
            self.confirm_reads(fx);
        }
    }

    /// Confirms the reads whose round a quorum has acknowledged. The leader counts itself, because
    /// promising a higher ballot would have made it step down.
    #[inline]
    pub(super) fn confirm_reads(&mut self, fx: &mut Fx) {
        while let Some((read_seq, _)) = self.reads.confirming.front() {
            let acks =
                self.replication.peers.iter().filter(|peer| peer.read_seq >= *read_seq).count();
            let quorum = if mutants::is_enabled("one-peer-confirms-reads") {
                2
            } else {
                self.members.majority()
            };
            if acks + 1 < quorum {
                break;
            }
            if let Some((_, reads)) = self.reads.confirming.pop_front() {
                self.reads.confirmed.extend(reads);
            }
        }
        self.deliver_reads(fx);
    }

    /// Completes the confirmed reads whose read index has been delivered.
    #[inline(always)]
    pub(super) fn deliver_reads(&mut self, fx: &mut Fx) {
        while self.reads.confirmed.front().is_some_and(|read| read.read_index <= self.delivered) {
            self.deliver_next_read(fx);
        }
    }

    fn deliver_next_read(&mut self, fx: &mut Fx) {
        let Some(PendingRead { responder, query, .. }) = self.reads.confirmed.pop_front() else {
            return;
        };
        self.reads.pending_count -= 1;
        self.reads.pending_bytes -= query.as_ref().map_or(0, Bytes::len);
        match query {
            Some(query) => fx.output_immediately(Output::ReadReady { responder, query }),
            None => fx.reply_immediately(responder, LocalReply::ReadReady(self.delivered)),
        }
    }

    /// Fails all pending reads when this node steps down.
    pub(super) fn fail_reads(&mut self, successor: Option<NodeId>, fx: &mut Fx) {
        let error = RequestError::NotLeader(successor);
        let ReadIndex { arrived, confirming, confirmed, .. } = std::mem::take(&mut self.reads);
        let confirming = confirming.into_iter().flat_map(|(_, reads)| reads);
        for read in arrived.into_iter().chain(confirming).chain(confirmed) {
            fx.reply_immediately(read.responder, LocalReply::Error(error));
        }
    }
}
