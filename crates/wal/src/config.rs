//! Options and limits of the log.

use crate::OpenError;

/// Idle time, in milliseconds, after which the writer logs the *durable mark*, which tells recovery
/// that the last batch was synced.
pub const IDLE_MARK_DELAY_MS: u64 = 20;

/// Batch size, in bytes, at which the writer stops draining its queue and syncs.
pub(crate) const MAX_BATCH_BYTES: usize = 1 << 20;

/// Capacity of the writer's queue. When it is full, a stream buffers its records and retries when
/// woken.
pub(crate) const MAX_QUEUED_COMMANDS: usize = 1024;

/// Minimum segment size in bytes: the header and space for a few records.
pub const MIN_SEGMENT_BYTES: u64 = 12 * 1024;

/// Maximum segment size in bytes.
pub(crate) const MAX_SEGMENT_BYTES: u64 = 1 << 30;

/// Options of a [`Wal`](crate::Wal).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// Segment file size in bytes, including the header. A segment is extended for a larger record.
    /// From 12 KiB to 1 GiB. Default: 32 MiB.
    pub segment_bytes: u64,
    /// Size in bytes of the two segments that a new log has. Further ones double in size, and
    /// `segment_bytes` limits them all. So a log with few records takes little space. Default: 1 MiB.
    pub first_segment_bytes: u64,
    /// Number of segments above which the writer frees the oldest one by copying its live
    /// (untruncated) records. The log exceeds this number only while at least half of its bytes are
    /// live. When disk space is low, the limit is 2. Default: 16.
    pub max_segments: usize,
    /// Maximum number of free segments kept for reuse. Default: 4, about as many as one snapshot
    /// frees.
    pub pool_segments: usize,
    /// Whether the writer runs inside `submit`, without threads or a timer. This makes disk
    /// operations deterministic, for simulations. Default: `false`.
    pub inline: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            segment_bytes: 32 << 20,
            first_segment_bytes: 1 << 20,
            max_segments: 16,
            pool_segments: 4,
            inline: false,
        }
    }
}

impl Config {
    /// Returns a configuration for tests, with four segments of 64 KiB.
    #[must_use]
    pub fn small() -> Self {
        Self { segment_bytes: 64 << 10, max_segments: 4, ..Self::default() }
    }

    /// Checks that every option is in range.
    ///
    /// # Errors
    ///
    /// [`OpenError::Config`], naming the option and its range.
    pub fn validate(&self) -> Result<(), OpenError> {
        for (name, bytes) in [
            ("segment_bytes", self.segment_bytes),
            ("first_segment_bytes", self.first_segment_bytes),
        ] {
            if !(MIN_SEGMENT_BYTES..=MAX_SEGMENT_BYTES).contains(&bytes) {
                return Err(OpenError::Config(format!(
                    "{name} is {bytes}, but must be between {MIN_SEGMENT_BYTES} and \
                     {MAX_SEGMENT_BYTES}"
                )));
            }
        }

        if self.max_segments < 2 {
            return Err(OpenError::Config("max_segments must be at least 2".to_owned()));
        }
        Ok(())
    }

    /// Returns the allowed segment size that is closest to `wanted` bytes.
    pub(crate) fn segment_len(&self, wanted: u64) -> u64 {
        wanted.max(self.first_segment_bytes).min(self.segment_bytes)
    }
}
