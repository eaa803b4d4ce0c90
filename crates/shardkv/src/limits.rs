//! The limits and timeouts of this layer that a simulation varies.

use std::time::Duration;

use shardmaster::{LIFETIME_TICKS, server::TICK_INTERVAL};

/// Limits and timeouts that are equal in the whole store.
///
/// Servers and their clients always use [`Limits::DEFAULT`]. A simulation draws small values, so that
/// a run of a few seconds reaches each limit and outlasts each timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The number of responses at which a client's [session](crate::layer::Session::is_full) in a
    /// shard is full. The client must then list the requests that it has not finished.
    pub max_responses: usize,
    /// The size of a chunk of a migrating shard, in bytes. A larger item gets a chunk of its own.
    pub max_chunk_bytes: usize,
    /// The number of calls to one node that [may wait](crate::layer::Request::may_wait). The rest of the
    /// connection's capacity is reserved for the requests that these calls wait for.
    pub max_waiting_calls: usize,
    /// The time after which the shardmaster lets a client id expire.
    pub id_lifetime: Duration,
    /// How long a client waits for the shardmaster before it goes on with its old map or id.
    pub master_timeout: Duration,
    /// How often a client checks whether it must tell the shards of its finished requests.
    pub close_interval: Duration,
    /// How long a request of a migrator is retried.
    pub migrator_timeout: Duration,
}

impl Limits {
    /// The values of every real store.
    pub const DEFAULT: Self = Self {
        max_responses: 1024,
        // Client writes to the receiving group wait for the disk behind each chunk. With 256 KiB chunks
        // they were a third slower during a migration.
        max_chunk_bytes: 64 << 10,
        max_waiting_calls: MAX_CALLS_PER_CONNECTION * 3 / 4,
        id_lifetime: TICK_INTERVAL.saturating_mul(LIFETIME_TICKS),
        master_timeout: Duration::from_secs(1),
        close_interval: Duration::from_secs(1),
        // Enough for large chunks on a slow link.
        migrator_timeout: Duration::from_secs(30),
    };
}

/// The number of unanswered calls on one connection. A request that waits for a key keeps its call open.
pub(crate) const MAX_CALLS_PER_CONNECTION: usize = 1024;
