//! Queries that may be answered: how much of that one step does.
//!
//! An answer may be megabytes, and one check of leadership may free thousands of queries at once. A
//! step that answered them all would keep the leader silent for longer than its followers wait. So
//! a step answers until it has said so many bytes; the rest comes a moment later, from the state of
//! that moment, which is as good: it has everything that the query had to see.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use protocol::{Effects, Responder, Time};

use super::{Application, ReplicaCore};
use crate::{Consensus, RequestError};

/// A step answers no further query after so many bytes of answers.
const MAX_RESULT_BYTES_PER_STEP: usize = 4 << 20;
/// Then others have their turn for so long.
const READ_INTERVAL: Duration = Duration::from_millis(1);
/// Queries waiting for their turn, at most, and their bytes.
const MAX_QUEUED_READS: usize = 16_384;
const MAX_QUEUED_READ_BYTES: usize = 32 << 20;

/// Queries waiting for their turn.
#[derive(Debug, Default)]
pub(super) struct ReadQueue {
    waiting: VecDeque<(Responder, Bytes)>,
    waiting_bytes: usize,
    /// Bytes answered in this step.
    result_bytes: usize,
    due: Option<Time>,
}

impl ReadQueue {
    pub(super) fn begin_step(&mut self) {
        self.result_bytes = 0;
    }

    /// When the next of them have their turn.
    pub(super) fn due(&self) -> Option<Time> {
        self.due
    }
}

impl<A: Consensus, S: Application + ?Sized> ReplicaCore<A, S> {
    /// A query may be answered: now, if this step has not answered enough.
    pub(super) fn on_read_ready(
        &mut self,
        now: Time,
        responder: Responder,
        query: Bytes,
        fx: &mut Effects<Self>,
    ) {
        let queue = &mut self.read_queue;
        if queue.waiting.is_empty() && queue.result_bytes < MAX_RESULT_BYTES_PER_STEP {
            return self.run_query(responder, &query, fx);
        }
        let is_full = queue.waiting.len() >= MAX_QUEUED_READS
            || queue.waiting_bytes + query.len() > MAX_QUEUED_READ_BYTES;
        if is_full {
            return fx.reply_immediately(responder, RequestError::Busy);
        }
        queue.waiting_bytes += query.len();
        queue.waiting.push_back((responder, query));
        queue.due.get_or_insert(now.plus(READ_INTERVAL));
    }

    /// The turn of those that wait, as many as one step may answer.
    pub(super) fn run_queued_reads(&mut self, now: Time, fx: &mut Effects<Self>) {
        if self.read_queue.due.is_none_or(|due| due > now) {
            return;
        }
        while self.read_queue.result_bytes < MAX_RESULT_BYTES_PER_STEP
            && let Some((responder, query)) = self.read_queue.waiting.pop_front()
        {
            self.read_queue.waiting_bytes -= query.len();
            self.run_query(responder, &query, fx);
        }
        let has_more = !self.read_queue.waiting.is_empty();
        self.read_queue.due = has_more.then(|| now.plus(READ_INTERVAL));
    }

    /// Answers a query from the state as it is.
    pub(super) fn run_query(
        &mut self,
        responder: Responder,
        query: &Bytes,
        fx: &mut Effects<Self>,
    ) {
        if let Some(outcome) = self.application.query(responder, query) {
            self.read_queue.result_bytes += outcome.1.as_ref().map_or(0, Bytes::len);
            Self::send_result(outcome, fx);
        }
    }
}
