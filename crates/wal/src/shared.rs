//! What the log and its writer exchange: commands one way, progress the other.

use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;

use parking_lot::Mutex;
use protocol::Histogram;
use serde::{Deserialize, Serialize};

use crate::production::space::Space;

/// Maximum capacity, in bytes, of a buffer that is returned to the log for reuse.
const MAX_RETAINED_BUFFER: usize = 1 << 20;

/// A request to the writer.
pub(crate) enum WriterCommand {
    /// Appends record frames whose headers are zero except for the payload length.
    Append { frames: Vec<u8> },
    /// Discards the records below `first_needed`.
    Truncate { first_needed: u64 },
    /// Starts a new segment.
    Rotate,
    /// Logs the durable mark and a pending truncation, if there is anything new to log.
    FlushMark,
}

impl WriterCommand {
    pub(crate) fn byte_len(&self) -> usize {
        match self {
            Self::Append { frames } => frames.len(),
            _ => 0,
        }
    }
}

/// State shared by the log and its writer.
pub(crate) struct Shared {
    pub(crate) durable_lsn: AtomicU64,
    pub(crate) waker: Mutex<Option<Waker>>,
    /// An empty buffer returned by the writer, so that `submit` need not allocate.
    pub(crate) spare_buffer: Mutex<Vec<u8>>,
    /// Whether the log is waiting for space in the writer's queue.
    pub(crate) is_blocked: AtomicBool,
    pub(crate) counters: Counters,
    pub(crate) space: Mutex<Space>,
    pub(crate) failure: OnceLock<Failure>,
}

/// The error that has failed the log. An [`io::Error`] cannot be cloned for each report.
pub(crate) struct Failure {
    kind: io::ErrorKind,
    message: String,
}

impl Shared {
    /// Creates the state of a log whose records are durable up to `durable_lsn`.
    pub(crate) fn new(durable_lsn: u64) -> Self {
        Self {
            durable_lsn: AtomicU64::new(durable_lsn),
            waker: Mutex::new(None),
            spare_buffer: Mutex::new(Vec::new()),
            is_blocked: AtomicBool::new(false),
            counters: Counters::default(),
            space: Mutex::new(Space::UNLIMITED),
            failure: OnceLock::new(),
        }
    }

    /// Wakes the task that polls the log.
    pub(crate) fn wake(&self) {
        if let Some(waker) = self.waker.lock().take() {
            waker.wake();
        }
    }

    /// Fails the log permanently and wakes its task.
    pub(crate) fn poison(&self, error: &io::Error) {
        // Keep the first error: it is the root cause.
        let message = format!("the log has failed: {error}");
        let _ = self.failure.set(Failure { kind: error.kind(), message });
        self.wake();
    }

    /// Returns the error that has failed the log, if any.
    pub(crate) fn failure(&self) -> Option<io::Error> {
        self.failure.get().map(|failure| io::Error::new(failure.kind, failure.message.clone()))
    }

    pub(crate) fn set_space(&self, space: Space) {
        *self.space.lock() = space;
    }

    /// Gives a buffer whose frames the writer has copied back to the log.
    pub(crate) fn recycle_buffer(&self, mut frames: Vec<u8>) {
        if frames.capacity() <= MAX_RETAINED_BUFFER {
            frames.clear();
            *self.spare_buffer.lock() = frames;
        }
    }

    /// Wakes the log's task if it waits for space in the writer's queue.
    pub(crate) fn wake_if_blocked(&self) {
        if self.is_blocked.swap(false, Ordering::AcqRel) {
            self.wake();
        }
    }
}

/// Statistics of a log since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stats {
    /// Number of batches synced.
    pub syncs: u64,
    /// Number of records appended.
    pub records: u64,
    /// Number of segments in use, including the current one.
    pub segments: u64,
    /// Free bytes of the disk beyond the log's reserve, or `u64::MAX` if it cannot be measured.
    pub available_bytes: u64,
    /// Time to write and sync the last batch, in microseconds.
    pub last_sync_us: u64,
    /// Time to write and sync the slowest batch, in microseconds.
    pub max_sync_us: u64,
    /// Times to write and sync all batches.
    pub sync_times: Histogram,
}

/// The counters behind [`Stats`]. Only the writer updates them, so relaxed ordering suffices.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) syncs: AtomicU64,
    pub(crate) records: AtomicU64,
    pub(crate) segments: AtomicU64,
    last_sync_us: AtomicU64,
    max_sync_us: AtomicU64,
    sync_times: Mutex<Histogram>,
}

impl Counters {
    pub(crate) fn record_sync(&self, elapsed: Duration) {
        let micros = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        self.syncs.fetch_add(1, Ordering::Relaxed);
        self.last_sync_us.store(micros, Ordering::Relaxed);
        self.max_sync_us.fetch_max(micros, Ordering::Relaxed);
        self.sync_times.lock().record(elapsed);
    }

    pub(crate) fn read(&self, available_bytes: u64) -> Stats {
        Stats {
            syncs: self.syncs.load(Ordering::Relaxed),
            records: self.records.load(Ordering::Relaxed),
            segments: self.segments.load(Ordering::Relaxed),
            last_sync_us: self.last_sync_us.load(Ordering::Relaxed),
            max_sync_us: self.max_sync_us.load(Ordering::Relaxed),
            sync_times: *self.sync_times.lock(),
            available_bytes,
        }
    }
}
