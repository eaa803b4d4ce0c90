//! The log's API: [`FileLog`] appends records, and [`Wal`] is its handle to the writer.
//!
//! The log buffers records and sends them to the writer thread on `submit`. After each sync, the
//! writer publishes the durable LSN and wakes the log's task.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, TrySendError, bounded};
use parking_lot::Mutex;
use protocol::{Log, Lsn, NodeId};

use crate::config::{IDLE_MARK_DELAY_MS, MAX_BATCH_BYTES, MAX_QUEUED_COMMANDS};
use crate::format::{FRAME_HEADER_LEN, MAX_RECORD_LEN, padded_len, set_payload_len};
use crate::production::identity::DiskIdentity;
use crate::production::space::{SPACE_INTERVAL, Space};
use crate::scan::Recovered;
use crate::shared::{Shared, Stats, WriterCommand};
use crate::writer::Writer;
use crate::{Config, Disk, OpenError, RealDisk, recovery};

/// How often a writer without work checks its files and its space.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A write-ahead log in files.
///
/// The writer runs until this value and every clone of its [`wal`](Self::wal) are dropped. The last
/// drop blocks until all submitted records are written.
pub struct FileLog {
    wal: Arc<Wal>,
    /// Record frames not yet sent to the writer, which completes their headers.
    frames: Vec<u8>,
    /// Number of bytes at the start of `frames` that were submitted. They remain here while the
    /// writer's queue is full.
    submitted_len: usize,
    /// First needed LSN of a truncation not yet sent to the writer, or zero.
    pending_truncation: u64,
    /// The durable LSN that `poll_durable` returned last.
    reported_lsn: u64,
    /// Set when an oversized record is appended. The log then fails permanently.
    append_error: Option<String>,
}

impl FileLog {
    /// Opens the log of `identity` on `disk`, and returns it with its records. New records continue
    /// after [`Recovered::last_lsn`].
    ///
    /// # Errors
    ///
    /// [`OpenError::Corrupt`] if durable records are corrupt or missing. The whole log is
    /// verified before anything is written.
    pub fn open(
        disk: Arc<dyn Disk>,
        identity: &DiskIdentity,
        config: Config,
    ) -> Result<(Self, Recovered), OpenError> {
        let (writer, recovered) = recovery::recover(&disk, identity, &config)?;
        let wal = Wal::start(writer)
            .map_err(OpenError::io(&disk.location(), "start the writer's thread"))?;

        let log = Self {
            wal: Arc::new(wal),
            frames: Vec::new(),
            submitted_len: 0,
            pending_truncation: 0,
            reported_lsn: recovered.last_lsn().0,
            append_error: None,
        };
        Ok((log, recovered))
    }

    /// Locks `dir`, checks its identity, increments the incarnation and opens the log.
    ///
    /// # Errors
    ///
    /// Any error of [`RealDisk::open`], [`DiskIdentity::open`] or [`open`](Self::open).
    pub fn open_dir(
        dir: &Path,
        node: NodeId,
        config: Config,
    ) -> Result<(Self, Recovered), OpenError> {
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(dir)?);
        let identity = DiskIdentity::open(&*disk, node)?;
        Self::open(disk, &identity, config)
    }

    /// Returns the handle to the writer, which other tasks can use while one task owns the log.
    #[must_use]
    pub fn wal(&self) -> &Arc<Wal> {
        &self.wal
    }

    /// Sends submitted records and the pending truncation to the writer, without blocking.
    fn send_pending(&mut self) {
        if self.try_send_pending() {
            return;
        }

        // Request a wakeup, then retry: the writer may have drained the queue before the flag was
        // set.
        self.wal.shared.is_blocked.store(true, Ordering::Release);
        self.try_send_pending();
    }

    /// Returns `false` if the queue was full and something remains to be sent.
    fn try_send_pending(&mut self) -> bool {
        self.try_send_submitted() && self.try_send_truncation()
    }

    /// Sends the submitted frames, if there are any. Returns `false` if the queue was full.
    fn try_send_submitted(&mut self) -> bool {
        if self.submitted_len == 0 {
            return true;
        }

        // The writer gets the whole buffer, so that the submitted frames are not copied. The log
        // continues in the spare buffer, with the frames that it has not submitted.
        let unsubmitted = self.frames.split_off(self.submitted_len);
        let spare = std::mem::take(&mut *self.wal.shared.spare_buffer.lock());
        let frames = std::mem::replace(&mut self.frames, spare);
        self.frames.extend_from_slice(&unsubmitted);

        match self.wal.try_send(WriterCommand::Append { frames }) {
            Ok(()) => {
                self.submitted_len = 0;
                true
            }
            // The queue is full, so the log takes its buffer back.
            Err(WriterCommand::Append { mut frames }) => {
                frames.extend_from_slice(&unsubmitted);
                self.frames = frames;
                false
            }
            Err(_) => unreachable!("`try_send` returns the command it was given"),
        }
    }

    /// Sends the pending truncation, if there is one. Returns `false` if the queue was full.
    fn try_send_truncation(&mut self) -> bool {
        if self.pending_truncation == 0 {
            return true;
        }

        let command = WriterCommand::Truncate { first_needed: self.pending_truncation };
        if self.wal.try_send(command).is_err() {
            return false;
        }
        self.pending_truncation = 0;
        true
    }

    /// Stores the waker that the writer wakes when the log can make progress.
    fn register_waker(&self, waker: &Waker) {
        let mut registered = self.wal.shared.waker.lock();
        match &mut *registered {
            Some(old) => old.clone_from(waker),
            None => *registered = Some(waker.clone()),
        }
    }

    /// Returns the log's error, or its durable LSN if that advanced since the last report.
    fn take_update(&mut self) -> Option<io::Result<Lsn>> {
        if let Some(error) = self.wal.shared.failure() {
            return Some(Err(error));
        }
        if let Some(reason) = &self.append_error {
            return Some(Err(io::Error::new(io::ErrorKind::InvalidInput, reason.clone())));
        }

        let durable = self.wal.shared.durable_lsn.load(Ordering::Acquire);
        if durable <= self.reported_lsn {
            return None;
        }
        self.reported_lsn = durable;
        Some(Ok(Lsn(durable)))
    }
}

impl Log for FileLog {
    fn append(&mut self, record: &[u8]) {
        if self.append_error.is_some() {
            return;
        }
        if record.len() > MAX_RECORD_LEN {
            let len = record.len();
            self.append_error = Some(format!(
                "a record of {len} bytes exceeds the limit of {MAX_RECORD_LEN} bytes"
            ));
            return;
        }

        // Set only the header's length field. The writer fills in the rest.
        let start = self.frames.len();
        self.frames.extend_from_slice(&[0; FRAME_HEADER_LEN]);
        set_payload_len(&mut self.frames[start..], record.len() as u32);
        self.frames.extend_from_slice(record);
        self.frames.resize(start + FRAME_HEADER_LEN + padded_len(record.len()), 0);
    }

    fn submit(&mut self) {
        self.submitted_len = self.frames.len();
        self.send_pending();
    }

    fn poll_durable(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Lsn>> {
        if let Some(update) = self.take_update() {
            return Poll::Ready(update);
        }

        // If the queue is still full, `send_pending` requests a wakeup, so the waker must be
        // registered first.
        self.register_waker(cx.waker());
        self.send_pending();

        // Check again: the writer may have made progress before the waker was registered.
        match self.take_update() {
            Some(update) => Poll::Ready(update),
            None => Poll::Pending,
        }
    }

    fn truncate_prefix(&mut self, first_needed: Lsn) {
        self.pending_truncation = self.pending_truncation.max(first_needed.0);
        self.send_pending();
    }
}

impl Drop for FileLog {
    fn drop(&mut self) {
        // No later call can retry what the full queue has refused, so these sends block.
        if self.submitted_len > 0 {
            self.frames.truncate(self.submitted_len);
            let frames = std::mem::take(&mut self.frames);
            self.wal.send(WriterCommand::Append { frames });
        }
        if self.pending_truncation > 0 {
            self.wal.send(WriterCommand::Truncate { first_needed: self.pending_truncation });
        }
    }
}

/// The handle to the writer of a [`FileLog`], for its statistics and its free space. Dropping it
/// stops the writer.
pub struct Wal {
    shared: Arc<Shared>,
    handle: WriterHandle,
}

/// The way in which commands reach the writer.
enum WriterHandle {
    /// `None` only while the log is being dropped.
    Thread(Option<WriterThread>),
    /// The caller runs the writer itself. See [`Config::inline`].
    Inline(Box<Mutex<Writer>>),
}

/// The writer's thread, and the sending end of its queue.
struct WriterThread {
    sender: Sender<WriterCommand>,
    thread: JoinHandle<()>,
}

impl Wal {
    /// Starts the writer's thread, unless the writer runs inline.
    fn start(writer: Writer) -> io::Result<Self> {
        let shared = Arc::clone(&writer.shared);
        if writer.config.inline {
            return Ok(Self { shared, handle: WriterHandle::Inline(Box::new(Mutex::new(writer))) });
        }

        let (sender, queue) = bounded(MAX_QUEUED_COMMANDS);
        let thread = thread::Builder::new()
            .name("wal-writer".to_owned())
            .spawn(move || run_writer(writer, &queue))?;
        Ok(Self { shared, handle: WriterHandle::Thread(Some(WriterThread { sender, thread })) })
    }

    /// Returns the current statistics.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.shared.counters.read(self.shared.space.lock().available_bytes)
    }

    /// Returns the latest measurement of the disk, without waiting for the writer thread.
    #[must_use]
    pub fn space(&self) -> Space {
        if let WriterHandle::Inline(writer) = &self.handle {
            writer.lock().measure_space();
        }
        *self.shared.space.lock()
    }

    /// Starts a new segment even if the current one is not full. For tests and tools.
    pub fn rotate(&self) {
        self.send(WriterCommand::Rotate);
    }

    /// Logs a pending truncation and the *durable mark*, which tells recovery that the last batch
    /// was synced.
    ///
    /// The writer thread does this after [`IDLE_MARK_DELAY_MS`]. With [`Config::inline`] there is
    /// no timer, so the log's user must call this.
    pub fn flush_mark(&self) {
        self.send(WriterCommand::FlushMark);
    }

    /// Sends a command, blocking while the queue is full.
    fn send(&self, command: WriterCommand) {
        match &self.handle {
            WriterHandle::Thread(Some(WriterThread { sender, .. })) => {
                // Sending fails only if the writer has stopped, and then the log is already
                // poisoned.
                let _ = sender.send(command);
            }
            WriterHandle::Thread(None) => {}
            WriterHandle::Inline(writer) => self.run_inline(writer, command),
        }
    }

    /// Sends a command, or returns it if the queue is full.
    fn try_send(&self, command: WriterCommand) -> Result<(), WriterCommand> {
        match &self.handle {
            WriterHandle::Thread(Some(WriterThread { sender, .. })) => {
                if let Err(TrySendError::Full(command)) = sender.try_send(command) {
                    return Err(command);
                }
            }
            WriterHandle::Thread(None) => {}
            WriterHandle::Inline(writer) => self.run_inline(writer, command),
        }
        Ok(())
    }

    /// Executes a command as a batch of its own, unless the log has failed.
    fn run_inline(&self, writer: &Mutex<Writer>, command: WriterCommand) {
        if self.shared.failure.get().is_none() {
            writer.lock().write_batch(&mut vec![command]);
        }
    }
}

impl Drop for Wal {
    fn drop(&mut self) {
        if let WriterHandle::Thread(running) = &mut self.handle
            && let Some(WriterThread { sender, thread }) = running.take()
        {
            // The writer stops when its queue is closed and empty.
            drop(sender);
            // A panic in the writer was already printed and has poisoned the log.
            let _ = thread.join();
        }
    }
}

/// Poisons the log if the writer thread panics.
struct PoisonOnPanic(Arc<Shared>);

impl Drop for PoisonOnPanic {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.poison(&io::Error::other("the writer panicked"));
        }
    }
}

/// Runs the group commit loop: waits for a command, drains the queue, and writes it all as one
/// batch. It checks the files and the space periodically, which adds no system call to a batch.
fn run_writer(mut writer: Writer, queue: &Receiver<WriterCommand>) {
    let _guard = PoisonOnPanic(writer.shared.clone());
    let mut batch = Vec::new();
    let mut measured_at = Instant::now();

    loop {
        let mark_delay = Duration::from_millis(IDLE_MARK_DELAY_MS);
        let timeout = if writer.needs_mark() { mark_delay } else { IDLE_CHECK_INTERVAL };
        let first = match queue.recv_timeout(timeout) {
            Ok(command) => command,
            Err(RecvTimeoutError::Timeout) => WriterCommand::FlushMark,
            Err(RecvTimeoutError::Disconnected) => break,
        };

        if measured_at.elapsed() >= SPACE_INTERVAL {
            if !writer.check_files() {
                return;
            }
            writer.measure_space();
            measured_at = Instant::now();
        }

        // The commands that have arrived during the last sync share the next, up to `MAX_BATCH_BYTES`.
        let mut bytes = first.byte_len();
        batch.push(first);
        while bytes < MAX_BATCH_BYTES
            && let Ok(command) = queue.try_recv()
        {
            bytes += command.byte_len();
            batch.push(command);
        }
        if !writer.write_batch(&mut batch) {
            return;
        }
    }

    // A final durable mark proves to recovery that the last batch was synced.
    writer.flush_mark();
}
