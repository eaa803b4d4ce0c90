//! Server configuration, limits and timeouts.

use std::time::Duration;

use protocol::NodeId;

/// The maximum number of items in a forward, a batch that the primary sends to its backup.
pub const MAX_BATCH_ITEMS: usize = 1_024;
/// The size at which a forward is full. Its last item may exceed the limit.
pub const MAX_BATCH_BYTES: usize = 128 << 10;
/// The slowest supported link to the backup, in bytes per second.
pub const MIN_BANDWIDTH: usize = 64 << 10;
/// The maximum number of items that the backup has not confirmed.
pub const MAX_QUEUE_ITEMS: usize = 16_384;
/// The maximum size of the items that the backup has not confirmed.
pub const MAX_QUEUE_BYTES: usize = 32 << 20;
/// The maximum number of unconfirmed state chunks.
pub(crate) const MAX_QUEUE_CHUNKS: usize = 16;
/// The maximum number of client replies that wait for the backup.
pub const MAX_PENDING_REPLIES: usize = 16_384;
/// The maximum size of the values in replies that wait for the backup.
pub const MAX_PENDING_BYTES: usize = 32 << 20;
/// The delay before a failed forward is retried.
pub const FORWARD_BACKOFF: Duration = Duration::from_millis(10);
/// The time without progress after which the primary reports its backup lost.
///
/// It is longer than a typical disk stall, because a false report costs a full state transfer.
pub const BACKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the timeout for a forward of `bytes`: [`BACKUP_TIMEOUT`] plus the transmission time at
/// [`MIN_BANDWIDTH`].
#[must_use]
pub fn forward_timeout(bytes: usize) -> Duration {
    BACKUP_TIMEOUT + Duration::from_millis(bytes as u64 * 1_000 / MIN_BANDWIDTH as u64)
}

/// The default for [`Config::checkpoint_bytes`].
pub const CHECKPOINT_BYTES: usize = 64 << 20;

/// The configuration of one server.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Config {
    /// This server's node id.
    pub me: NodeId,
    /// The address advertised to clients and other servers.
    pub addr: String,
    /// The node id of the view service.
    pub view_service: NodeId,
    /// Whether the server logs each write before replying.
    pub is_durable: bool,
    /// The log size that triggers a checkpoint. Twice the state's size is used if that is larger.
    pub checkpoint_bytes: usize,
}

impl Config {
    /// Returns the configuration of an in-memory server that is reachable at `addr`.
    #[must_use]
    pub fn new(me: NodeId, addr: impl Into<String>) -> Self {
        Self {
            me,
            addr: addr.into(),
            view_service: viewservice::SERVICE_NODE,
            is_durable: false,
            checkpoint_bytes: CHECKPOINT_BYTES,
        }
    }

    /// Makes the server log each write to disk before replying.
    #[must_use]
    pub fn durable(self) -> Self {
        Self { is_durable: true, ..self }
    }
}
