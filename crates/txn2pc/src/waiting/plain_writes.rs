//! Queues a write of `shardkv` like a transaction with one lock.
//!
//! The queue serves the oldest request first, but such a write carries no timestamp. It gets the time
//! of its first arrival at this leader. If each retry counted as new, a long queue would starve it.

use std::time::Duration;

use bytes::Bytes;
use lockmgr::{LockMode, LockSpec, StartTimestamp};
use protocol::Responder;
use shardkv::WriteRequest;

use super::{QUEUE_TIMEOUT, RequestKind, TxnScheduler, lock_queue::merge_specs};

/// How long after one attempt of a write the next one still gets the same start.
const START_LIFETIME: Duration = QUEUE_TIMEOUT.saturating_mul(4);
/// The maximum number of waiting writes whose start is kept.
const MAX_KEPT_STARTS: usize = 65_536;

/// Returns the lock that a plain write needs.
pub(super) fn write_lock(write: &WriteRequest) -> Vec<LockSpec> {
    merge_specs(write.key().into_iter().map(|key| (key, LockMode::X)))
}

impl TxnScheduler {
    /// Returns the encoded `write` if it can be proposed now; otherwise queues or rejects it.
    pub(super) fn admit_plain_write(
        &mut self,
        write: &WriteRequest,
        responder: Responder,
        bytes: Bytes,
    ) -> Option<(Responder, Bytes)> {
        let now = match self.epoch.is_zero() {
            // The group has no time. With that of 1970, writes would win against every transaction.
            true => StartTimestamp(self.last_start.0.saturating_add(1)),
            false => StartTimestamp(self.wall_time().as_micros() as u64),
        };
        // The first start may have come from a clock that is ahead.
        let start =
            self.write_starts.swap_remove(&write.id).map_or(now, |(first, _)| now.min(first));
        let (kind, specs) = (RequestKind::Write, write_lock(write));
        let admitted = self.admit_or_queue(write.id, start.into(), kind, specs, responder, bytes);
        if admitted.is_none() && self.write_starts.len() < MAX_KEPT_STARTS {
            self.write_starts.insert(write.id, (start, self.now.plus(START_LIFETIME)));
        }
        admitted
    }
}
