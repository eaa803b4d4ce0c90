//! Detects a stalled disk by timing one unsynced record at a time.

use protocol::{Lsn, Time};

use crate::limits::DISK_STALL_TIMEOUT;

/// Detects a stalled disk by timing one unsynced record at a time.
#[derive(Default)]
pub(crate) struct SyncMonitor {
    /// The record being timed, and when it is overdue.
    timed: Option<(Lsn, Time)>,
    is_stalled: bool,
}

impl SyncMonitor {
    /// Returns whether the disk is healthy, if that has changed. A stalled disk is healthy again
    /// once it has caught up or has synced a record in time.
    pub(crate) fn update(&mut self, now: Time, saved: Lsn, durable: Lsn) -> Option<bool> {
        let was_stalled = self.is_stalled;
        match self.timed {
            Some((lsn, due)) if durable < lsn => self.is_stalled |= due <= now,
            synced => {
                self.timed = (durable < saved).then(|| (saved, now.plus(DISK_STALL_TIMEOUT)));
                self.is_stalled &= durable < saved && synced.is_some_and(|(_, due)| due <= now);
            }
        }
        (self.is_stalled != was_stalled).then_some(was_stalled)
    }

    /// Returns the latest time at which to call [`update`](Self::update).
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.timed.filter(|_| !self.is_stalled).map(|(_, due)| due)
    }
}
