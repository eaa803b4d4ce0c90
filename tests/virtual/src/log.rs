//! The log of a host: the shipped writer, and a twin of its thread.
//!
//! The shipped writer runs inside `submit` (`inline`), and the twin does what the thread does: while
//! the disk is busy with one batch it lets records gather, it reports a batch only when the disk
//! has done it, and after some quiet it has the mark written.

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

/// One stream of a log on a disk that takes its time.
pub(crate) struct VirtualLog {
    wal: Arc<Wal>,
    stream: FileLog,
    disk: VirtualDisk,
    /// Records wait for the disk.
    has_submitted: bool,
    /// When the disk has done the batch it is busy with, and a timer for it.
    in_flight: Option<(Duration, Pin<Box<Sleep>>)>,
    /// When to write the mark.
    idle_timer: Option<Pin<Box<Sleep>>>,
}

impl VirtualLog {
    /// The stream of `wal`, which lies on `disk`.
    pub(crate) fn new(wal: &Arc<Wal>, stream: FileLog, disk: &VirtualDisk) -> Self {
        let (wal, disk) = (Arc::clone(wal), disk.clone());
        Self { wal, stream, disk, has_submitted: false, in_flight: None, idle_timer: None }
    }

    /// Gives the disk what has gathered, unless it is busy.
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
