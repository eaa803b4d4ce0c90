//! The real write-ahead log, with its writer thread emulated in virtual time.
//!
//! The writer runs inline in `submit`. This wrapper restores the thread's timing: it batches
//! records while the disk is busy, and reports a batch once the disk has completed it. When idle,
//! it writes the durable mark, which tells recovery how far the log was synced.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use protocol::{Log, Lsn};
use tokio::time::{Sleep, sleep};
use wal::{FileLog, IDLE_MARK_DELAY_MS, Wal};

use crate::{disk::VirtualDisk, event_log::now};

/// One stream of a log on a `VirtualDisk`.
pub(crate) struct VirtualLog {
    wal: Arc<Wal>,
    stream: FileLog,
    disk: VirtualDisk,
    /// Whether submitted records are waiting for the next batch.
    has_submitted: bool,
    /// The completion time of the current batch, and a timer for it.
    in_flight: Option<(Duration, Pin<Box<Sleep>>)>,
    /// Fires when the durable mark is due.
    idle_timer: Option<Pin<Box<Sleep>>>,
}

impl VirtualLog {
    /// Wraps a stream of `wal`, which must be stored on `disk`.
    pub(crate) fn new(wal: &Arc<Wal>, stream: FileLog, disk: &VirtualDisk) -> Self {
        let (wal, disk) = (Arc::clone(wal), disk.clone());
        Self { wal, stream, disk, has_submitted: false, in_flight: None, idle_timer: None }
    }

    /// Writes the submitted records, unless a batch is in flight.
    fn start_batch(&mut self) {
        if self.has_submitted && self.in_flight.is_none() {
            self.has_submitted = false;
            self.idle_timer = None;
            self.stream.submit();
            let completes_at = self.disk.busy_until();
            self.in_flight =
                Some((completes_at, Box::pin(sleep(completes_at.saturating_sub(now())))));
        }
    }
}

impl Log for VirtualLog {
    fn append(&mut self, record: &[u8]) {
        self.stream.append(record);
    }

    fn submit(&mut self) {
        self.has_submitted = true;
        self.start_batch();
    }

    fn poll_durable(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Lsn>> {
        while let Some((completes_at, timer)) = &mut self.in_flight {
            ready!(timer.as_mut().poll(cx));
            let completes_at = *completes_at;
            if now() < completes_at {
                self.in_flight =
                    Some((completes_at, Box::pin(sleep(completes_at.saturating_sub(now())))));
                continue;
            }
            self.in_flight = None;
            let durable = self.stream.poll_durable(cx);
            self.idle_timer = Some(Box::pin(sleep(Duration::from_millis(IDLE_MARK_DELAY_MS))));
            self.start_batch();
            if durable.is_ready() {
                return durable;
            }
        }
        if let Some(idle_timer) = &mut self.idle_timer {
            ready!(idle_timer.as_mut().poll(cx));
            self.idle_timer = None;
            self.wal.flush_mark();
        }
        Poll::Pending
    }

    fn truncate_prefix(&mut self, first_needed: Lsn) {
        self.stream.truncate_prefix(first_needed);
    }
}
