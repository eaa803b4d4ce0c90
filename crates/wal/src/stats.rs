//! Log statistics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Statistics of a log since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stats {
    /// Number of batches synced.
    pub syncs: u64,
    /// Number of records appended, excluding copies made by compaction.
    pub records: u64,
    /// Number of segments in use, including the current one.
    pub segments: u64,
    /// Total payload bytes of the records that are not truncated.
    pub live_bytes: u64,
    /// Time to write and sync the last batch, in microseconds.
    pub last_sync_us: u64,
    /// Time to write and sync the slowest batch, in microseconds.
    pub max_sync_us: u64,
}

/// The counters behind [`Stats`]. Only the writer updates them, so relaxed ordering suffices.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) syncs: AtomicU64,
    pub(crate) records: AtomicU64,
    pub(crate) segments: AtomicU64,
    last_sync_us: AtomicU64,
    max_sync_us: AtomicU64,
}

impl Counters {
    pub(crate) fn record_sync(&self, elapsed: Duration) {
        let micros = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        self.syncs.fetch_add(1, Relaxed);
        self.last_sync_us.store(micros, Relaxed);
        self.max_sync_us.fetch_max(micros, Relaxed);
    }

    pub(crate) fn read(&self, live_bytes: u64) -> Stats {
        Stats {
            syncs: self.syncs.load(Relaxed),
            records: self.records.load(Relaxed),
            segments: self.segments.load(Relaxed),
            last_sync_us: self.last_sync_us.load(Relaxed),
            max_sync_us: self.max_sync_us.load(Relaxed),
            live_bytes,
        }
    }
}
