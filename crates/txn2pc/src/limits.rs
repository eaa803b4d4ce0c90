//! The limits and timeouts of this layer that a simulation varies.

use std::time::Duration;

/// Limits and timeouts that are equal in the whole store, like [those of `shardkv`](shardkv::Limits).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The memory of the bulky results that one group keeps to answer retried transactions, in bytes.
    /// Beyond this size, the oldest become [`Discarded`](crate::OpResult::Discarded).
    pub max_result_bytes: usize,
    /// The number of resolvers at one leader. Beyond it, a resolver starts only if no running resolver
    /// waits for any of its shards.
    pub max_resolvers: usize,
    /// The number of a client's transactions that have returned to their callers, but whose decisions
    /// have not reached all shards. Beyond it, a transaction starts only if all its shards answer.
    pub max_unfinished: usize,
    /// The number of a client's finished transactions whose outcomes the shards keep, because their
    /// callers got [`OutcomeUnknown`](crate::Error::OutcomeUnknown). Beyond it, the oldest is forgotten.
    pub max_unknown: usize,
    /// How long a caller waits past its deadline for the transaction to be resolved.
    pub abort_grace: Duration,
    /// How long a coordinator goes on after its deadline, or after it has reported the outcome.
    pub finish_timeout: Duration,
    /// How long a request is retried if it belongs to a transaction without a coordinator.
    pub recovery_timeout: Duration,
}

impl Limits {
    /// The values of every real store.
    pub const DEFAULT: Self = Self {
        max_result_bytes: 16 << 20,
        max_resolvers: 256,
        max_unfinished: 1024,
        max_unknown: 4096,
        abort_grace: Duration::from_secs(1),
        finish_timeout: Duration::from_secs(10),
        recovery_timeout: Duration::from_secs(4),
    };
}
