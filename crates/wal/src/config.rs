//! Options and limits of the log.

use crate::OpenError;

/// Idle time, in milliseconds, after which the writer logs the *durable mark*, which tells recovery
/// that the last batch was synced.
pub const IDLE_MARK_DELAY_MS: u64 = 20;

/// Batch size, in bytes, at which the writer stops draining its queue and syncs.
pub(crate) const MAX_BATCH_BYTES: usize = 1 << 20;

/// Capacity of the writer's queue. When it is full, the log buffers its records and retries when
/// woken.
pub(crate) const MAX_QUEUED_COMMANDS: usize = 1024;

/// Minimum segment size in bytes: the header and space for a few records.
pub const MIN_SEGMENT_BYTES: u64 = 8 * 1024;

/// Maximum segment size in bytes.
pub(crate) const MAX_SEGMENT_BYTES: u64 = 1 << 30;

/// The disk is low on space if it has no room for this many further segments.
pub(crate) const LOW_SPACE_SEGMENTS: u64 = 16;

/// Options of a [`FileLog`](crate::FileLog).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// Segment file size in bytes, including the header. A segment is extended for a larger record.
    /// From 8 KiB to 1 GiB. Default: 32 MiB.
    pub segment_bytes: u64,
    /// Size in bytes of the two segments that a new log has. Further ones double in size, and
    /// `segment_bytes` limits them all. So a log with few records takes little space. Default: 1 MiB.
    pub first_segment_bytes: u64,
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
            pool_segments: 4,
            inline: false,
        }
    }
}

impl Config {
    /// Returns a configuration for tests, with segments of 64 KiB.
    #[must_use]
    pub fn small() -> Self {
        Self { segment_bytes: 64 << 10, ..Self::default() }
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
        Ok(())
    }

    /// Returns the allowed segment size that is closest to `wanted` bytes.
    pub(crate) fn segment_len(&self, wanted: u64) -> u64 {
        wanted.max(self.first_segment_bytes).min(self.segment_bytes)
    }
}
