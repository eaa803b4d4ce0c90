//! The interface between a driver and its write-ahead log.

use std::{io, task, time::Duration};

use crate::{Lsn, Time};

/// The time that a record may wait for its sync before the disk counts as stalled.
pub const DISK_STALL_TIMEOUT: Duration = Duration::from_millis(500);

/// An append-only sequence of encoded records. The `wal` crate implements it on disk and in memory.
pub trait Log {
    /// Buffers a record without blocking. Errors are reported by
    /// [`poll_durable`](Self::poll_durable).
    fn append(&mut self, record: &[u8]);

    /// Submits the buffered records to the writer. Called once per batch.
    fn submit(&mut self);

    /// Returns the LSN of the last durable record, once it has advanced since the previous result.
    /// That record may be in the middle of a batch.
    ///
    /// An error is permanent: the disk has failed, and the process must stop.
    fn poll_durable(&mut self, cx: &mut task::Context<'_>) -> task::Poll<io::Result<Lsn>>;

    /// Allows the log to discard the records below `first_needed` and reuse their space.
    ///
    /// The log may keep any number of the newest of these records, for example because it frees only
    /// whole segments. After `truncate_prefix(Lsn(7))`, each restart may begin at any record from 1 to 7.
    fn truncate_prefix(&mut self, first_needed: Lsn);
}

impl<L: Log + ?Sized> Log for Box<L> {
    fn append(&mut self, record: &[u8]) {
        (**self).append(record);
    }

    fn submit(&mut self) {
        (**self).submit();
    }

    fn poll_durable(&mut self, cx: &mut task::Context<'_>) -> task::Poll<io::Result<Lsn>> {
        (**self).poll_durable(cx)
    }

    fn truncate_prefix(&mut self, first_needed: Lsn) {
        (**self).truncate_prefix(first_needed);
    }
}

/// Detects a stalled disk by timing one unsynced record at a time.
#[derive(Default)]
pub struct SyncMonitor {
    timed_record: Option<TimedRecord>,
    is_stalled: bool,
}

/// The record whose sync a [`SyncMonitor`] is timing.
#[derive(Clone, Copy)]
struct TimedRecord {
    lsn: Lsn,
    /// The time from which the disk counts as stalled, unless the record is durable by then.
    overdue_at: Time,
}

impl SyncMonitor {
    /// Returns `Some(is_healthy)` when the disk's health changes. A stalled disk is healthy again
    /// once it has caught up or has synced a record in time.
    pub fn update(&mut self, now: Time, saved: Lsn, durable: Lsn) -> Option<bool> {
        let was_stalled = self.is_stalled;
        let is_overdue = self.timed_record.is_some_and(|record| record.overdue_at <= now);

        if self.timed_record.is_some_and(|record| durable < record.lsn) {
            // The timed record is still waiting for its sync.
            self.is_stalled = was_stalled || is_overdue;
        } else if durable < saved {
            // The timed record, if any, is durable. Time the newest one next. A late sync does not
            // end a stall.
            let overdue_at = now.plus(DISK_STALL_TIMEOUT);
            self.timed_record = Some(TimedRecord { lsn: saved, overdue_at });
            self.is_stalled = was_stalled && is_overdue;
        } else {
            // The disk has caught up.
            self.timed_record = None;
            self.is_stalled = false;
        }

        if self.is_stalled == was_stalled { None } else { Some(!self.is_stalled) }
    }

    /// Returns the latest time at which to call [`update`](Self::update).
    pub fn deadline(&self) -> Option<Time> {
        if self.is_stalled {
            return None;
        }
        self.timed_record.map(|record| record.overdue_at)
    }
}
