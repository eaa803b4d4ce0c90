//! The reply channels of requests that a core has not replied to yet.

use std::collections::BTreeMap;

use tokio::sync::oneshot;

/// The fewest channels that can trigger a sweep. A sweep removes the channels of callers that have
/// given up.
const MIN_SWEEP: usize = 1024;

/// Reply channels by request id. Ids are never reused, so a late reply cannot reach the wrong
/// caller.
pub(crate) struct PendingReplies<R> {
    waiting: BTreeMap<u64, oneshot::Sender<R>>,
    last_request_id: u64,
    /// The number of channels that triggers the next sweep. Twice the number that the previous
    /// sweep left, so that sweeping takes amortized constant time.
    sweep_at: usize,
}

impl<R> PendingReplies<R> {
    pub(crate) fn new() -> Self {
        Self { waiting: BTreeMap::new(), last_request_id: 0, sweep_at: MIN_SWEEP }
    }

    /// Returns a new request id. `reply_tx` is `None` if the caller does not wait for the reply.
    pub(crate) fn insert(&mut self, reply_tx: Option<oneshot::Sender<R>>) -> u64 {
        if self.waiting.len() >= self.sweep_at {
            self.waiting.retain(|_, reply_tx| !reply_tx.is_closed());
            self.sweep_at = MIN_SWEEP.max(2 * self.waiting.len());
        }

        self.last_request_id += 1;
        if let Some(reply_tx) = reply_tx {
            self.waiting.insert(self.last_request_id, reply_tx);
        }
        self.last_request_id
    }

    pub(crate) fn reply(&mut self, request_id: u64, reply: R) {
        if let Some(reply_tx) = self.waiting.remove(&request_id) {
            // The caller may have given up.
            let _ = reply_tx.send(reply);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{MIN_SWEEP, PendingReplies, oneshot};

    #[test]
    fn sweep_frees_only_abandoned_reply_channels() {
        let mut pending = PendingReplies::new();
        let mut waiting = Vec::new();
        let mut request_ids = Vec::new();
        for n in 0..10 * MIN_SWEEP {
            let (reply_tx, reply) = oneshot::channel();
            request_ids.push(pending.insert(Some(reply_tx)));
            // Only every fifth caller keeps waiting.
            if n % 5 == 0 {
                waiting.push((n, reply));
            }
            assert!(pending.waiting.len() <= MIN_SWEEP.max(2 * waiting.len()), "after {n}");
        }

        for (request_id, n) in request_ids.into_iter().zip(0..) {
            pending.reply(request_id, n);
        }
        assert!(pending.waiting.is_empty());
        for (n, mut reply) in waiting {
            assert_eq!(reply.try_recv(), Ok(n));
        }
    }
}
