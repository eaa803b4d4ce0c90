//! The reserve of disk space, and the admission of writes that protects it.
//!
//! A node on a full disk must still be able to start, to delete and to take a snapshot. The log
//! measures the [`Space`] beyond its own reserve. A store subtracts what its snapshots need, and the
//! rest is its *headroom*. A [`WriteBudget`] admits writes only while there is headroom.

use std::time::Duration;

use crate::disk::{DiskUsage, FileUsage};
use crate::format::segment_number;

/// The interval at which the space is measured and a [`WriteBudget`] is refilled.
pub const SPACE_INTERVAL: Duration = Duration::from_millis(100);

/// The default of [`NodeStorage::quota_bytes`](crate::NodeStorage::quota_bytes).
pub const DEFAULT_QUOTA_BYTES: u64 = 8 << 30;

/// The bytes of headroom needed to admit one byte within an interval. A byte is stored in the log
/// and in three snapshots, and a measurement can be several intervals old.
pub const HEADROOM_PER_BYTE: u64 = 16;

/// The number of intervals without headroom after which writes are refused instead of delayed. The
/// delay lets the measurements catch up with a snapshot that has just freed space.
pub const GRACE_INTERVALS: u8 = 5;

/// A measurement of a node's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// The bytes beyond the log's reserve. Unfinished snapshots count as available, because a store
    /// subtracts the full size of its next snapshot.
    pub available_bytes: u64,
    /// The total size of the finished snapshots.
    pub snapshot_bytes: u64,
    /// The total size of the unfinished snapshots.
    pub unfinished_bytes: u64,
    /// The size of the log's reserve.
    pub reserve_bytes: u64,
}

impl Space {
    /// The space of a disk that cannot be measured.
    pub const UNLIMITED: Self = Self {
        available_bytes: u64::MAX,
        snapshot_bytes: 0,
        unfinished_bytes: 0,
        reserve_bytes: 0,
    };

    /// Combines the measurements of several logs whose directories are on the same disk.
    ///
    /// Each log has counted the same free bytes, but has added only its own unfinished snapshots, and
    /// has subtracted only its own reserve.
    #[must_use]
    pub fn of_shared_disk(spaces: &[Self]) -> Self {
        let snapshot_bytes: u64 = spaces.iter().map(|space| space.snapshot_bytes).sum();
        let unfinished_bytes: u64 = spaces.iter().map(|space| space.unfinished_bytes).sum();
        let reserve_bytes: u64 = spaces.iter().map(|space| space.reserve_bytes).sum();

        // The logs have measured at different times, so the smallest result counts.
        let mut available_bytes = u64::MAX;
        for space in spaces {
            let other_unfinished = unfinished_bytes - space.unfinished_bytes;
            let other_reserves = reserve_bytes - space.reserve_bytes;
            let credited = space.available_bytes.saturating_add(other_unfinished);
            available_bytes = available_bytes.min(credited.saturating_sub(other_reserves));
        }
        Self { available_bytes, snapshot_bytes, unfinished_bytes, reserve_bytes }
    }

    /// Computes the space. `live_bytes` is the total size of the segments in use, and
    /// `unwritten_bytes` is the unused part of the current segment.
    pub(crate) fn new(
        usage: &DiskUsage,
        segment_bytes: u64,
        live_bytes: u64,
        unwritten_bytes: u64,
    ) -> Self {
        let mut log_bytes = 0;
        let mut unfinished_bytes = 0;
        let mut snapshot_bytes = 0;
        for FileUsage { name, len } in &usage.files {
            if segment_number(name).is_some() {
                log_bytes += len;
            } else if name.ends_with(".tmp") {
                unfinished_bytes += len;
            } else if name.starts_with("snap-") {
                snapshot_bytes += len;
            }
        }

        // Counting preallocated bytes as unused keeps the result steady when a segment begins.
        let spare_bytes = u64::saturating_sub(log_bytes, live_bytes).min(segment_bytes);
        let unused_bytes =
            usage.free_bytes.saturating_add(unfinished_bytes + spare_bytes + unwritten_bytes);

        // The reserve holds the next segment, the copy of the last segment that a restart makes,
        // and a quarter of a segment for logging deletes.
        let reserve_bytes = 2 * segment_bytes + segment_bytes / 4;
        let available_bytes = unused_bytes.saturating_sub(reserve_bytes);
        Self { available_bytes, snapshot_bytes, unfinished_bytes, reserve_bytes }
    }
}

/// The bytes of writes that a store admits until the next measurement. There is no limit before the
/// first measurement.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WriteBudget {
    bytes: u64,
    /// The number of consecutive intervals without headroom.
    empty_intervals: u8,
}

impl Default for WriteBudget {
    fn default() -> Self {
        Self { bytes: u64::MAX, empty_intervals: 0 }
    }
}

impl WriteBudget {
    /// Starts an interval with `headroom` bytes left.
    pub fn refill(&mut self, headroom: u64) {
        self.bytes = headroom.div_ceil(HEADROOM_PER_BYTE);
        self.empty_intervals =
            if headroom > 0 { 0 } else { self.empty_intervals.saturating_add(1) };
    }

    /// Deducts a write from the budget. Returns `false` if the budget was already used up.
    pub fn try_spend(&mut self, bytes: usize) -> bool {
        let is_admitted = self.bytes > 0;
        self.bytes = self.bytes.saturating_sub(bytes as u64);
        is_admitted
    }

    /// Admits no more writes in this interval. The store does not count as out of space for that.
    pub fn spend_all(&mut self) {
        self.bytes = 0;
    }

    /// Returns whether the store is out of space. If not, a rejected write should be retried.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.empty_intervals >= GRACE_INTERVALS
    }
}
