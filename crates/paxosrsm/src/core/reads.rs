//! Evaluating queries: each one waits until the state has all entries below its index.
//!
//! A query also waits while an entry is partly applied, and during the pause between two time slices of
//! the state machine (`backlog`). The query may then see more entries than its index demands. That is
//! still linearizable, because those entries were committed before the query is answered.

use std::collections::VecDeque;

use bytes::Bytes;
use protocol::{Effects, Responder, Time};

use super::{Replica, backlog::MAX_DELAY};
use crate::{
    consensus::{Consensus, RequestError, Slot},
    scheduler::Pending,
};

pub(super) const MAX_QUEUED_READS: usize = 16_384;
pub(super) const MAX_QUEUED_READ_BYTES: usize = 32 << 20;

/// A query in the [`ReadQueue`].
#[derive(Debug)]
struct QueuedRead {
    /// The query must see all entries below this index.
    index: Slot,
    arrived_at: Time,
    read: Pending,
}

/// The queries that wait for entries, or for a later step.
#[derive(Debug, Default)]
pub(super) struct ReadQueue {
    /// Ordered by index.
    waiting: VecDeque<QueuedRead>,
    waiting_bytes: usize,
}

impl ReadQueue {
    pub(super) fn first_arrival(&self) -> Option<Time> {
        self.waiting.front().map(|queued| queued.arrived_at)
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
        // A read does not overtake the queued reads with the same or a lower index.
        let position = self.read_queue.waiting.partition_point(|queued| queued.index <= index);
        if position == 0 && self.can_read(index) {
            self.query_in_slice(now, read, fx);
            return;
        }

        let queue = &mut self.read_queue;
        let is_full = queue.waiting.len() >= MAX_QUEUED_READS
            || queue.waiting_bytes + read.bytes.len() > MAX_QUEUED_READ_BYTES;
        if is_full {
            fx.reply_immediately(read.responder, RequestError::Busy);
            return;
        }
        queue.waiting_bytes += read.bytes.len();
        queue.waiting.insert(position, QueuedRead { index, arrived_at: now, read });
    }

    /// Returns whether a query has all its entries, and has waited for more than [`MAX_DELAY`].
    pub(super) fn has_overdue_query(&self, now: Time) -> bool {
        let first = self.read_queue.waiting.front();
        first.is_some_and(|read| {
            read.index <= self.applied && now.since(read.arrived_at) > MAX_DELAY
        })
    }

    /// Removes the first queued read, if it can be evaluated now.
    pub(super) fn take_ready_read(&mut self) -> Option<Pending> {
        let index = self.read_queue.waiting.front()?.index;
        if !self.can_read(index) {
            return None;
        }
        let read = self.read_queue.waiting.pop_front()?.read;
        self.read_queue.waiting_bytes -= read.bytes.len();
        Some(read)
    }

    /// Returns whether a read with this index can be evaluated now.
    fn can_read(&self, index: Slot) -> bool {
        self.applied >= index
            && !self.backlog.is_within_entry()
            && self.backlog.paused_until.is_none()
            && self.backlog.is_turn_of_queries()
    }

    /// Evaluates a query on the current state. The reply is among the actions that the caller must run.
    pub(super) fn run_query(&mut self, read: Pending, fx: &mut Effects<Self>) {
        if self.downloader.is_decoding() {
            fx.reply_immediately(read.responder, RequestError::NotLeader(None));
            return;
        }
        if let Err(responder) = self.application.query(read, &mut self.actions) {
            fx.reply_immediately(responder, RequestError::Malformed);
        }
    }
}
