//! The callers that wait for a core's reply.

use std::collections::BTreeMap;

use tokio::sync::oneshot;

/// Below this many callers, those that gave up are not searched for.
pub(crate) const MIN_SWEEP: usize = 1024;

/// Reply channels by ticket. No ticket is issued twice, so a late reply reaches no other caller.
pub(crate) struct PendingReplies<R> {
    pub(crate) waiting: BTreeMap<u64, oneshot::Sender<R>>,
    last_ticket: u64,
    /// Twice the size after the last sweep, so that sweeping takes amortized constant time.
    sweep_at: usize,
}

impl<R> PendingReplies<R> {
    pub(crate) fn new() -> Self {
        Self { waiting: BTreeMap::new(), last_ticket: 0, sweep_at: MIN_SWEEP }
    }

    pub(crate) fn insert(&mut self, caller: Option<oneshot::Sender<R>>) -> u64 {
        if self.waiting.len() >= self.sweep_at {
            self.waiting.retain(|_, caller| !caller.is_closed());
            self.sweep_at = MIN_SWEEP.max(2 * self.waiting.len());
        }
        self.last_ticket += 1;
        if let Some(caller) = caller {
            self.waiting.insert(self.last_ticket, caller);
        }
        self.last_ticket
    }

    pub(crate) fn reply(&mut self, ticket: u64, reply: R) {
        if let Some(caller) = self.waiting.remove(&ticket) {
            // The caller may have given up.
            let _ = caller.send(reply);
        }
    }
}
