//! The real write-ahead log, with its writer thread emulated in virtual time.
//!
//! The writer runs inline in `submit`. This wrapper restores the thread's timing: it holds a batch back
//! for as long as the disk would need for it. When idle, it writes the durable mark, which tells recovery
//! how far the log was synced.
//!
//! As [`Log`] allows, the wrapper also reports a batch in parts, and keeps some truncated records.

use std::{
    io,
    ops::Range,
    sync::{Arc, Mutex},
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use protocol::{Log, Lsn};
use tokio::time::sleep;
use wal::{Wal, internals::IDLE_MARK_DELAY_MS};

use super::Device;

/// The bound on the truncated records that the log keeps.
const MAX_TRUNCATED_RECORDS: u64 = 16;

pub(crate) struct VirtualLog {
    pub(crate) wal: Arc<Wal>,
    /// Shared with the volume, which writes a batch without syncing it when the power fails.
    pub(crate) batched: Arc<Mutex<BatchedLog>>,
    pub(crate) device: Arc<Device>,
    /// Ends when the present batch is on disk or, without one, when the durable mark is due.
    pub(crate) timer: Option<BoxFuture<'static, ()>>,
    /// The records that have arrived during a sync of a disk that is slowed down. As with the real writer,
    /// each waits for the end of that sync and then for its own.
    pub(crate) next_batch: Vec<Vec<u8>>,
    /// The LSNs that are durable, but not yet reported.
    pub(crate) unreported: Range<u64>,
}

pub(crate) struct BatchedLog {
    pub(crate) log: Box<dyn Log + Send>,
    pub(crate) has_batch: bool,
}

impl Log for VirtualLog {
    fn append(&mut self, record: &[u8]) {
        let mut batched = self.batched.lock().unwrap();
        if !self.next_batch.is_empty() || (batched.has_batch && self.device.is_slowed_down()) {
            self.next_batch.push(record.to_vec());
        } else {
            batched.log.append(record);
        }
    }

    fn submit(&mut self) {
        let mut batched = self.batched.lock().unwrap();
        if !batched.has_batch {
            batched.has_batch = true;
            self.timer = Some(self.device.sync());
        }
    }

    fn poll_durable(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Lsn>> {
        let mut batched = self.batched.lock().unwrap();
        while self.timer.take_if(|timer| timer.poll_unpin(cx).is_ready()).is_some() {
            if !self.next_batch.is_empty() {
                batched.log.submit();
                for record in self.next_batch.drain(..) {
                    batched.log.append(&record);
                }
                self.timer = Some(self.device.sync());
            } else if batched.has_batch {
                batched.has_batch = false;
                batched.log.submit();
                self.timer = Some(Box::pin(sleep(Duration::from_millis(IDLE_MARK_DELAY_MS))));
            } else {
                self.wal.flush_mark();
            }
        }

        if self.unreported.is_empty() {
            self.unreported.end = ready!(batched.log.poll_durable(cx))?.0 + 1;
        }
        // Report a random part of the durable records, and at least one.
        self.unreported.start += 1 + self.device.below(self.unreported.end - self.unreported.start);
        Poll::Ready(Ok(Lsn(self.unreported.start - 1)))
    }

    fn truncate_prefix(&mut self, first_needed: Lsn) {
        let kept = self.device.below(first_needed.0.min(MAX_TRUNCATED_RECORDS));
        self.batched.lock().unwrap().log.truncate_prefix(Lsn(first_needed.0 - kept));
    }
}
