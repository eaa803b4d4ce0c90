//! The knobs of a server, and every bound that is not one.

use std::time::Duration;

use protocol::NodeId;

/// Items of one forward.
pub const MAX_BATCH_ITEMS: usize = 1_024;
/// Bytes of the items of one forward; one item more may stand in it.
pub const MAX_BATCH_BYTES: usize = 128 << 10;
/// Bytes a second of the slowest link over which a backup is given the state.
pub const MIN_BANDWIDTH: usize = 64 << 10;
/// Items that wait for the backup, sent or not.
pub const MAX_QUEUE_ITEMS: usize = 16_384;
/// Bytes of the items that wait for the backup.
pub const MAX_QUEUE_BYTES: usize = 32 << 20;
/// Pieces of the state among them.
pub const MAX_QUEUE_CHUNKS: usize = 16;
/// Answers that wait for the backup.
pub const MAX_PENDING_REPLIES: usize = 16_384;
/// Bytes of values in answers that wait for the backup.
pub const MAX_PENDING_BYTES: usize = 32 << 20;
/// Pause before a backup that was not ready is asked again.
pub const FORWARD_BACKOFF: Duration = Duration::from_millis(10);
/// Time without progress after which a backup is reported lost. Longer than a disk hangs now and
/// then, since the price of being wrong is to send it the whole state again.
pub const BACKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long so many bytes may be on their way: as long as until the backup counts as lost, and what
/// they take on the slowest link.
#[must_use]
pub fn forward_timeout(bytes: usize) -> Duration {
    BACKUP_TIMEOUT + Duration::from_millis(bytes as u64 * 1_000 / MIN_BANDWIDTH as u64)
}

/// Bytes of a log from which on the state is written down again; twice the state if that is more.
pub const CHECKPOINT_BYTES: usize = 64 << 20;

/// What a server must know of itself.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Config {
    /// Its name.
    pub me: NodeId,
    /// Where it is reached.
    pub addr: String,
    /// The name of the view service.
    pub view_service: NodeId,
    /// Whether it writes down what it has before it answers.
    pub is_durable: bool,
    /// Bytes of its log from which on it writes its state down again, usually
    /// [`CHECKPOINT_BYTES`].
    pub checkpoint_bytes: usize,
}

impl Config {
    /// A server with nothing but its memory, reached at `addr`.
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

    /// The same with a disk.
    #[must_use]
    pub fn durable(self) -> Self {
        Self { is_durable: true, ..self }
    }
}
