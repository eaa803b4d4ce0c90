//! Evaluating queries, with a limit on the work of one step.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use protocol::{Effects, Responder, Time};

use super::{Application, ReplicaCore};
use crate::{
    consensus::{Consensus, RequestError},
    message::ClientReply,
};

/// A step stops evaluating queries once their results total this many bytes.
const MAX_RESULT_BYTES_PER_STEP: usize = 4 << 20;
/// The delay before queued reads continue, which lets other inputs run.
const READ_INTERVAL: Duration = Duration::from_millis(1);
const MAX_QUEUED_READS: usize = 16_384;
const MAX_QUEUED_READ_BYTES: usize = 32 << 20;

/// Queries for which leadership is confirmed, waiting to be evaluated.
///
/// One confirmation can release thousands of queries with megabytes of results each. Evaluating
/// them in one step would delay heartbeats until followers start an election. A deferred query sees
/// a later state, which is still linearizable.
#[derive(Debug, Default)]
pub(super) struct ReadQueue {
    waiting: VecDeque<(Responder, Bytes)>,
    waiting_bytes: usize,
    /// The size of the results produced in the current step.
    pub(super) result_bytes: usize,
    /// The time at which queued reads continue.
    pub(super) due: Option<Time>,
}

impl<C: Consensus, S: Application + ?Sized> ReplicaCore<C, S> {
    /// Evaluates a confirmed query, or queues it if this step has reached its byte limit.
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

    /// Evaluates queued reads if they are due, up to the byte limit of one step.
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

    /// Answers a query from the current state.
    pub(super) fn run_query(
        &mut self,
        responder: Responder,
        query: &Bytes,
        fx: &mut Effects<Self>,
    ) {
        if self.downloader.is_decoding() {
            return fx.reply_immediately(responder, RequestError::NotLeader(None));
        }
        match self.application.query(responder, query) {
            Some((responder, Some(result))) => {
                self.read_queue.result_bytes += result.len();
                fx.reply_immediately(responder, ClientReply::local(result));
            }
            Some((responder, None)) => fx.reply_immediately(responder, RequestError::Malformed),
            None => {}
        }
    }
}
