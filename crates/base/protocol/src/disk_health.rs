//! Judges a disk by the time for which records wait for their sync.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Lsn, Time};

/// The time that a record may wait for its sync before the disk counts as stalled.
pub const DISK_STALL_TIMEOUT: Duration = Duration::from_millis(500);

/// The time that a record may wait for its sync before the disk counts as hung.
pub const DISK_HANG_TIMEOUT: Duration = Duration::from_secs(10);

/// The time after a stall for which a disk counts as slow. It covers the longest wait for the sync of
/// another node, in which this node may have nothing to write.
pub const SLOW_DISK_PERIOD: Duration = DISK_HANG_TIMEOUT;

/// How well a disk keeps up with its log. The variants are ordered from the best to the worst.
///
/// A disk whose syncs take 700 ms alternates between `Stalled` and `Slow`. A disk that has stopped is
/// `Stalled` at first, because only time tells the two apart.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum DiskHealth {
    /// The disk has not stalled for [`SLOW_DISK_PERIOD`].
    #[default]
    Fast,
    /// The disk has stalled within that period, and has caught up.
    Slow,
    /// A record has waited for [`DISK_STALL_TIMEOUT`], and the disk has not caught up since.
    Stalled,
    /// A record has waited for [`DISK_HANG_TIMEOUT`], and is still waiting.
    Hung,
}

impl DiskHealth {
    /// Returns whether the disk has yet to catch up with a stall. That includes a hung disk.
    #[must_use]
    pub fn is_stalled(self) -> bool {
        self >= Self::Stalled
    }

    /// Returns whether a node with this disk would do better than one with the `other` disk.
    ///
    /// A fast disk is better than a stalled one, and any working disk is better than a hung one. `Slow`
    /// and `Stalled` count as equal, because two equally slow disks do not stall at the same moments.
    #[must_use]
    pub fn is_better_than(self, other: Self) -> bool {
        match other {
            Self::Fast | Self::Slow => false,
            Self::Stalled => self == Self::Fast,
            Self::Hung => self != Self::Hung,
        }
    }
}

/// Finds the [`DiskHealth`] by timing one unsynced record at a time.
#[derive(Default)]
pub struct SyncMonitor {
    timed_record: Option<TimedRecord>,
    health: DiskHealth,
    /// The end of the [`SLOW_DISK_PERIOD`] after the latest stall.
    slow_until: Time,
}

/// The record whose sync a [`SyncMonitor`] is timing.
#[derive(Clone, Copy)]
struct TimedRecord {
    lsn: Lsn,
    since: Time,
}

impl SyncMonitor {
    /// Returns the disk's health if it has changed. A stall ends once the disk has caught up or has
    /// synced a record in time.
    pub fn update(&mut self, now: Time, saved: Lsn, durable: Lsn) -> Option<DiskHealth> {
        let previous = self.health;
        let waited = self.timed_record.map_or(Duration::ZERO, |record| now.since(record.since));
        let is_overdue = waited >= DISK_STALL_TIMEOUT;
        let is_waiting = self.timed_record.is_some_and(|record| durable < record.lsn);

        let is_stalled = if is_waiting {
            previous.is_stalled() || is_overdue
        } else if durable < saved {
            // The timed record, if any, is durable. Time the newest one next. A late sync does not
            // end a stall.
            self.timed_record = Some(TimedRecord { lsn: saved, since: now });
            previous.is_stalled() && is_overdue
        } else {
            // The disk has caught up.
            self.timed_record = None;
            false
        };

        if previous.is_stalled() {
            self.slow_until = now.plus(SLOW_DISK_PERIOD);
        }
        self.health = if is_waiting && waited >= DISK_HANG_TIMEOUT {
            DiskHealth::Hung
        } else if is_stalled {
            DiskHealth::Stalled
        } else if now < self.slow_until {
            DiskHealth::Slow
        } else {
            DiskHealth::Fast
        };
        (self.health != previous).then_some(self.health)
    }

    /// Returns the disk's health as of the latest [`update`](Self::update).
    #[must_use]
    pub fn health(&self) -> DiskHealth {
        self.health
    }

    /// Returns the latest time at which to call [`update`](Self::update).
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        let after = |timeout| self.timed_record.map(|record| record.since.plus(timeout));
        match self.health {
            DiskHealth::Fast => after(DISK_STALL_TIMEOUT),
            DiskHealth::Slow => {
                after(DISK_STALL_TIMEOUT).into_iter().chain([self.slow_until]).min()
            }
            DiskHealth::Stalled => after(DISK_HANG_TIMEOUT),
            DiskHealth::Hung => None,
        }
    }
}
