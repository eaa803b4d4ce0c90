//! Evaluating queries: each one waits until the state has all entries below its index.
//!
//! A query that waits for longer than that sees a later state, which is still linearizable.

use std::collections::VecDeque;

use bytes::Bytes;
use protocol::{Effects, Responder, Time};

use super::Replica;
use crate::{
    consensus::{Consensus, RequestError, Slot},
    scheduler::Pending,
};

pub(super) const MAX_QUEUED_READS: usize = 16_384;
pub(super) const MAX_QUEUED_READ_BYTES: usize = 32 << 20;

/// The queries that wait for entries, or for a later step.
#[derive(Debug, Default)]
pub(super) struct ReadQueue {
    /// Each read with its index and its time of arrival, ordered by index.
    waiting: VecDeque<(Slot, Time, Pending)>,
    waiting_bytes: usize,
}

impl ReadQueue {
    pub(super) fn first_arrival(&self) -> Option<Time> {
        self.waiting.front().map(|(_, arrived_at, _)| *arrived_at)
    }
}

impl<C: Consensus> Replica<C> {
    /// Answers a client's query from all entries that the consensus core has delivered so far.
    pub(super) fn on_read_ready(
        &mut self,
        now: Time,
        responder: Responder,
        query: Bytes,
        fx: &mut Effects<Self>,
    ) {
        self.read_at(now, self.delivered, Pending::new(responder, query), fx);
    }

    /// Evaluates a query once all entries below `index` are applied, which is usually at once.
    pub(super) fn read_at(
        &mut self,
        now: Time,
        index: Slot,
        read: Pending,
        fx: &mut Effects<Self>,
    ) {
        let position = self.read_queue.waiting.partition_point(|(other, ..)| *other <= index);
        if position == 0 && self.can_read(index) {
            return self.in_slice(now, fx, |replica, fx| replica.run_query(read, fx));
        }
        let queue = &mut self.read_queue;
        let is_full = queue.waiting.len() >= MAX_QUEUED_READS
            || queue.waiting_bytes + read.bytes.len() > MAX_QUEUED_READ_BYTES;
        if is_full {
            return fx.reply_immediately(read.responder, RequestError::Busy);
        }
        queue.waiting_bytes += read.bytes.len();
        queue.waiting.insert(position, (index, now, read));
    }

    /// Removes the first queued read, if it can be evaluated now.
    pub(super) fn take_ready_read(&mut self) -> Option<Pending> {
        let &(index, ..) = self.read_queue.waiting.front()?;
        if !self.can_read(index) {
            return None;
        }
        let (.., read) = self.read_queue.waiting.pop_front()?;
        self.read_queue.waiting_bytes -= read.bytes.len();
        Some(read)
    }

    /// Returns whether a read with this index can be evaluated now.
    fn can_read(&self, index: Slot) -> bool {
        self.applied >= index
            && !self.backlog.is_within_entry()
            && self.backlog.paused_until.is_none()
    }

    /// Evaluates a query on the current state. The reply is among the actions that the caller must run.
    pub(super) fn run_query(&mut self, read: Pending, fx: &mut Effects<Self>) {
        if self.downloader.is_decoding() {
            return fx.reply_immediately(read.responder, RequestError::NotLeader(None));
        }
        if let Err(responder) = self.application.query(read, &mut self.actions) {
            fx.reply_immediately(responder, RequestError::Malformed);
        }
    }
}
