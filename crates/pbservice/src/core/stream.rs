//! The replication stream: the primary's queue of items that the backup has not confirmed.
//!
//! An *item* is an operation, a chunk of the state or a probe. An item stays in the queue until the
//! backup confirms it, so a lost message loses no item. If items 5 to 9 are queued and their
//! forward fails, the next forward starts at 5 again, and may also carry items that were queued since.

use std::collections::VecDeque;

use protocol::{CallId, Time};

use crate::{
    config::{
        MAX_BATCH_BYTES, MAX_BATCH_ITEMS, MAX_QUEUE_BYTES, MAX_QUEUE_CHUNKS, MAX_QUEUE_ITEMS,
        forward_timeout,
    },
    message::{OpNum, StreamItem},
};

/// The result of [`Stream::on_ack`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AckResult {
    /// The op number is in range, and the items up to it were dequeued.
    Valid,
    /// The op number is beyond the stream or before an earlier confirmation. Nothing changed.
    Invalid,
}

/// The replication stream of one view. Its items have consecutive op numbers, starting at 1.
///
/// Items are sent in batches called *forwards*. At most one forward is in flight, and each starts
/// after the last confirmed op number.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Stream {
    /// The unconfirmed items.
    queue: VecDeque<StreamItem>,
    /// The total size of the items in the queue.
    bytes: usize,
    /// The last op number that the backup has confirmed.
    confirmed: OpNum,
    /// The number of items in flight, from the front of the queue.
    sent: usize,
    /// The number of state chunks in the queue.
    chunks: usize,
    /// The forward that has been sent and not yet answered.
    in_flight: Option<CallId>,
    /// The size of the latest forward.
    batch_bytes: usize,
    /// The last time that `confirmed` advanced or the queue became non-empty.
    last_progress: Time,
    /// The earliest time for the next forward.
    pub(crate) retry_at: Time,
}

impl Stream {
    pub(crate) fn new(now: Time) -> Self {
        Self {
            queue: VecDeque::new(),
            bytes: 0,
            confirmed: OpNum(0),
            sent: 0,
            chunks: 0,
            in_flight: None,
            batch_bytes: 0,
            last_progress: now,
            retry_at: Time::ZERO,
        }
    }

    /// Returns the op number of the newest item.
    pub(crate) fn last(&self) -> OpNum {
        OpNum(self.confirmed.0 + self.queue.len() as u64)
    }

    pub(crate) fn confirmed(&self) -> OpNum {
        self.confirmed
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether writes must be rejected until the backup catches up.
    pub(crate) fn is_full(&self) -> bool {
        self.queue.len() >= MAX_QUEUE_ITEMS || self.bytes >= MAX_QUEUE_BYTES
    }

    /// Returns whether any state chunk is unconfirmed.
    pub(crate) fn has_chunk(&self) -> bool {
        self.chunks > 0
    }

    /// Returns whether another chunk fits. Chunks have their own limit, so client writes can delay
    /// a transfer but not starve it.
    pub(crate) fn can_queue_chunk(&self) -> bool {
        self.chunks < MAX_QUEUE_CHUNKS
    }

    /// Returns whether any queued item is waiting to be sent or resent.
    pub(crate) fn has_unsent(&self) -> bool {
        self.queue.len() > self.sent
    }

    /// Appends `item` at the next op number.
    pub(crate) fn push(&mut self, now: Time, item: StreamItem) {
        if self.queue.is_empty() {
            self.last_progress = now;
        }
        self.bytes += item.size();
        if item.is_chunk() {
            self.chunks += 1;
        }
        self.queue.push_back(item);
    }

    /// Returns whether no forward is in flight and the backoff has passed.
    pub(crate) fn can_send(&self, now: Time) -> bool {
        self.in_flight.is_none() && self.retry_at <= now
    }

    pub(crate) fn has_call_in_flight(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Returns the first op number and the items of the next forward, or `None` if the queue is
    /// empty.
    pub(crate) fn next_batch(&mut self) -> Option<(OpNum, Vec<StreamItem>)> {
        self.batch_bytes = 0;
        let mut items = Vec::new();
        for item in self.queue.iter().take(MAX_BATCH_ITEMS) {
            if self.batch_bytes >= MAX_BATCH_BYTES {
                break;
            }
            self.batch_bytes += item.size();
            items.push(item.clone());
        }
        self.sent = items.len();

        if items.is_empty() {
            return None;
        }
        Some((OpNum(self.confirmed.0 + 1), items))
    }

    /// Records the call id of the forward just sent.
    pub(crate) fn on_sent(&mut self, call: CallId) {
        self.in_flight = Some(call);
    }

    /// Ends the forward in flight. Returns false, without effect, if `call` is another call.
    pub(crate) fn finish_call(&mut self, call: CallId) -> bool {
        if self.in_flight != Some(call) {
            return false;
        }
        self.in_flight = None;
        self.sent = 0;
        true
    }

    /// Dequeues the items up to and including `up_to`.
    pub(crate) fn on_ack(&mut self, now: Time, up_to: OpNum) -> AckResult {
        if up_to < self.confirmed || up_to > self.last() {
            return AckResult::Invalid;
        }

        while self.confirmed < up_to {
            let Some(item) = self.queue.pop_front() else { break };
            self.bytes -= item.size();
            if item.is_chunk() {
                self.chunks -= 1;
            }
            self.confirmed.0 += 1;
            self.last_progress = now;
        }
        AckResult::Valid
    }

    /// Returns whether the backup has made no progress for too long. The timeout grows with the
    /// batch size, to allow for slow links.
    pub(crate) fn has_timed_out(&self, now: Time) -> bool {
        !self.queue.is_empty() && now.since(self.last_progress) > forward_timeout(self.batch_bytes)
    }
}
