//! A bounded queue of requests that leave it in batches.

use std::{collections::VecDeque, mem};

use bytes::Bytes;
use paxosrsm::consensus::{Output, RequestError};
use protocol::{Effects, Responder};

use super::RaftCore;

/// The maximum size of a batch, unless its only request is larger.
pub(super) const MAX_BATCH_BYTES: usize = 1 << 20;
const MAX_BATCH_REQUESTS: usize = 1024;
const MAX_QUEUED_BYTES: usize = 32 << 20;
const MAX_QUEUED_REQUESTS: usize = 16_384;

#[derive(Default)]
pub(super) struct Queue {
    requests: VecDeque<(Bytes, Responder)>,
    bytes: usize,
}

impl Queue {
    /// Queues a request, or fails it if the queue is full.
    pub(super) fn push(&mut self, data: Bytes, responder: Responder, fx: &mut Effects<RaftCore>) {
        if self.requests.len() == MAX_QUEUED_REQUESTS || self.bytes + data.len() > MAX_QUEUED_BYTES
        {
            fx.output_immediately(Output::Failed { responder, error: RequestError::Busy });
            return;
        }
        self.bytes += data.len();
        self.requests.push_back((data, responder));
    }

    pub(super) fn pop_batch(&mut self) -> Option<Vec<(Bytes, Responder)>> {
        if self.requests.is_empty() {
            return None;
        }

        let mut bytes = 0;
        let fitting = self.requests.iter().take(MAX_BATCH_REQUESTS).take_while(|(data, _)| {
            bytes += data.len();
            bytes <= MAX_BATCH_BYTES
        });
        // A request that is larger than a batch goes alone.
        let count = fitting.count().max(1);

        let batch: Vec<_> = self.requests.drain(..count).collect();
        self.bytes -= batch.iter().map(|(data, _)| data.len()).sum::<usize>();
        Some(batch)
    }

    pub(super) fn take_all(&mut self) -> VecDeque<(Bytes, Responder)> {
        mem::take(self).requests
    }
}
