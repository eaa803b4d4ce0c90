//! What a primary has for its backup: a queue of items, of which the front part may be on its way.

use std::collections::VecDeque;

use protocol::{CallId, Time};

use crate::{
    config::{
        BACKUP_TIMEOUT, MAX_BATCH_BYTES, MAX_BATCH_ITEMS, MAX_QUEUE_BYTES, MAX_QUEUE_CHUNKS,
        MAX_QUEUE_ITEMS, forward_timeout,
    },
    item::{Item, Position},
};

/// What a backup's word did to the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AckResult {
    /// It has what it was sent, or some of it.
    Valid,
    /// It claims what nobody sent, or lacks what it once had.
    Invalid,
}

/// The stream of one view. One forward is under way at a time; the next goes on from what the
/// backup says it has.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Stream {
    /// What the backup does not have yet, as far as is known.
    queue: VecDeque<Item>,
    bytes: usize,
    /// The last place that the backup has.
    acked: Position,
    /// How many of the queue are on their way.
    sent: usize,
    /// Items of the queue that carry a part of the state.
    chunks: usize,
    in_flight: Option<CallId>,
    /// Bytes of the forward that is or was last under way.
    batch_bytes: usize,
    /// The backup made progress then, or had everything until then.
    last_progress: Time,
    /// Not before.
    pub(crate) retry_at: Time,
}

impl Stream {
    pub(crate) fn new(now: Time) -> Self {
        Self {
            queue: VecDeque::new(),
            bytes: 0,
            acked: Position(0),
            sent: 0,
            chunks: 0,
            in_flight: None,
            batch_bytes: 0,
            last_progress: now,
            retry_at: Time::ZERO,
        }
    }

    /// The last place there is.
    pub(crate) fn last(&self) -> Position {
        Position(self.acked.0 + self.queue.len() as u64)
    }

    /// The last place that the backup has.
    pub(crate) fn acked(&self) -> Position {
        self.acked
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the backup must catch up before anything more is taken.
    pub(crate) fn is_full(&self) -> bool {
        self.queue.len() >= MAX_QUEUE_ITEMS || self.bytes >= MAX_QUEUE_BYTES
    }

    /// Whether a part of the state is in it that the backup does not have, as far as is known.
    pub(crate) fn has_chunk(&self) -> bool {
        self.chunks > 0
    }

    /// Whether there is room for a part of the state. Each forward that leaves may bring one more
    /// into the queue, so operations in front of it delay the transfer but never stop it.
    pub(crate) fn can_queue_chunk(&self) -> bool {
        self.chunks < MAX_QUEUE_CHUNKS
    }

    /// Whether there is something that has not left yet: whoever waits for the last place waits
    /// for a forward that is still to come.
    pub(crate) fn has_unsent(&self) -> bool {
        self.queue.len() > self.sent
    }

    /// The next place.
    pub(crate) fn push(&mut self, now: Time, item: Item) {
        if self.queue.is_empty() {
            self.last_progress = now;
        }
        self.bytes += item.size();
        self.chunks += usize::from(item.is_chunk());
        self.queue.push_back(item);
    }

    /// Whether a forward may leave.
    pub(crate) fn can_send(&self, now: Time) -> bool {
        self.in_flight.is_none() && self.retry_at <= now
    }

    /// Whether a forward is under way.
    pub(crate) fn has_call_in_flight(&self) -> bool {
        self.in_flight.is_some()
    }

    /// The next forward's first place and items, if there is anything to send.
    pub(crate) fn next_batch(&mut self) -> Option<(Position, Vec<Item>)> {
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
        (self.sent > 0).then(|| (Position(self.acked.0 + 1), items))
    }

    /// The forward left under this name.
    pub(crate) fn on_sent(&mut self, call: CallId) {
        self.in_flight = Some(call);
    }

    /// Whether this was the forward under way. It is no more.
    pub(crate) fn finish_call(&mut self, call: CallId) -> bool {
        let is_current = self.in_flight == Some(call);
        if is_current {
            self.in_flight = None;
            self.sent = 0;
        }
        is_current
    }

    /// The backup has everything up to `up_to`.
    pub(crate) fn on_ack(&mut self, now: Time, up_to: Position) -> AckResult {
        if up_to < self.acked || up_to > self.last() {
            return AckResult::Invalid;
        }
        while self.acked < up_to {
            let Some(item) = self.queue.pop_front() else { break };
            self.bytes -= item.size();
            self.chunks -= usize::from(item.is_chunk());
            self.acked.0 += 1;
            self.last_progress = now;
        }
        AckResult::Valid
    }

    /// Whether the backup has made no progress for too long. While nobody waits for it, as when it
    /// is `is_transferring`, a large value has the time that it needs on a slow link.
    pub(crate) fn has_timed_out(&self, now: Time, is_transferring: bool) -> bool {
        let timeout =
            if is_transferring { forward_timeout(self.batch_bytes) } else { BACKUP_TIMEOUT };
        !self.queue.is_empty() && now.since(self.last_progress) > timeout
    }
}
