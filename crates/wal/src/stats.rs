//! What a log has done, in numbers that cost next to nothing to keep.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The numbers of one log since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stats {
    /// Successful syncs of records.
    pub syncs: u64,
    /// Records of streams written, copies not counted.
    pub records: u64,
    /// Segments that are needed, the current one included.
    pub segments: u64,
    /// Payload bytes that are not forgotten, without headers, padding and copies.
    pub live_bytes: u64,
    /// Microseconds the last sync took.
    pub last_sync_us: u64,
    /// Microseconds the slowest sync took.
    pub max_sync_us: u64,
}

/// The writer's side of [`Stats`]. Only the writer writes, so relaxed loads and stores do.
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
