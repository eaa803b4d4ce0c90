//! Reads that see every write acknowledged before them, without a disk and without a clock.
//!
//! A read notes how far the log was when it came, then waits for proof that this node still led
//! *after* it came: a quorum that echoes a leadership check begun later, none of it having
//! promised a higher ballot. A check has a number of its own that only rises within a ballot; it
//! is never a request's number, which a late echo of an older check could confirm by mistake.

use std::collections::VecDeque;

use bytes::Bytes;
use protocol::{Responder, Time};

use super::{Fx, Paxos, Role};
use crate::{LocalReply, Mode, Output, RequestError, Slot};

/// One read under way: it may be answered once everything below `read_index` has been handed out.
#[derive(Debug)]
struct PendingRead {
    read_index: Slot,
    responder: Responder,
    /// The words of the layer above, if the answer is its business.
    query: Option<Bytes>,
}

/// The reads of a leader.
#[derive(Debug, Default)]
pub(super) struct ReadIndex {
    /// The number of the latest check begun.
    pub(super) read_seq: u64,
    arrived: Vec<PendingRead>,
    confirming: VecDeque<(u64, Vec<PendingRead>)>,
    confirmed: VecDeque<PendingRead>,
    /// How many wait, and the bytes of their words.
    pending_count: usize,
    pending_bytes: usize,
}

impl ReadIndex {
    /// Whether a check should be begun at once: reads have come, and none is under way.
    pub(super) fn can_start_round(&self) -> bool {
        !self.arrived.is_empty() && self.confirming.is_empty()
    }
}

impl Paxos {
    /// A read came, from the own process or the layer above.
    pub(super) fn on_read(&mut self, responder: Responder, query: Option<Bytes>, fx: &mut Fx) {
        let bytes = query.as_ref().map_or(0, Bytes::len);
        let is_full = self.reads.pending_count >= self.config.max_queue_commands
            || self.reads.pending_bytes + bytes > self.config.max_queue_bytes;
        let error = match &self.role {
            _ if self.config.mode != Mode::Append => RequestError::Malformed,
            Role::Leader(_) if is_full => RequestError::Busy,
            Role::Leader(leader) => {
                // Everything acknowledged so far lies below: by this leadership below its
                // watermark, by an earlier one below the end of the takeover.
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

    /// Begins a check for all reads that have come: one for many.
    pub(super) fn tick_reads(&mut self, now: Time, fx: &mut Fx) {
        if self.reads.can_start_round() {
            self.reads.read_seq += 1;
            let arrived = std::mem::take(&mut self.reads.arrived);
            self.reads.confirming.push_back((self.reads.read_seq, arrived));
            self.broadcast_heartbeat(now, fx);
            self.confirm_reads(fx);
        }
    }

    /// A peer echoed a check: reads that came before it began may have a quorum now. This node
    /// counts itself: while it leads it has promised nothing higher.
    pub(super) fn confirm_reads(&mut self, fx: &mut Fx) {
        while let Some((read_seq, _)) = self.reads.confirming.front() {
            let acks =
                self.replication.peers.iter().filter(|peer| peer.read_seq >= *read_seq).count();
            if acks + 1 < self.members.majority() {
                break;
            }
            if let Some((_, reads)) = self.reads.confirming.pop_front() {
                self.reads.confirmed.extend(reads);
            }
        }
        self.deliver_reads(fx);
    }

    /// Answers confirmed reads whose slots have all been handed out.
    pub(super) fn deliver_reads(&mut self, fx: &mut Fx) {
        while self.reads.confirmed.front().is_some_and(|read| read.read_index <= self.delivered) {
            let Some(PendingRead { responder, query, .. }) = self.reads.confirmed.pop_front()
            else {
                return;
            };
            self.reads.pending_count -= 1;
            self.reads.pending_bytes -= query.as_ref().map_or(0, Bytes::len);
            match query {
                Some(query) => fx.output_immediately(Output::ReadReady { responder, query }),
                None => fx.reply_immediately(responder, LocalReply::ReadReady(self.delivered)),
            }
        }
    }

    /// Leadership is over: nothing can be confirmed any more.
    pub(super) fn fail_reads(&mut self, fx: &mut Fx) {
        let error = RequestError::NotLeader(self.election.leader());
        let ReadIndex { arrived, confirming, confirmed, .. } = std::mem::take(&mut self.reads);
        let confirming = confirming.into_iter().flat_map(|(_, reads)| reads);
        for read in arrived.into_iter().chain(confirming).chain(confirmed) {
            fx.reply_immediately(read.responder, LocalReply::Error(error));
        }
    }
}
