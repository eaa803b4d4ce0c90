//! The log's door: [`Wal`] opens it, [`FileLog`] is one stream of it.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::Waker;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, TrySendError, bounded};
use protocol::{Lsn, NodeId};

use crate::config::{IDLE_MARK_DELAY_MS, MAX_BATCH_BYTES, MAX_QUEUED_COMMANDS};
use crate::format::MAX_STREAMS;
use crate::stats::{Counters, Stats};
use crate::writer::Writer;
use crate::{ClusterId, Config, Disk, Identity, OpenError, RealDisk, StreamId, recovery};

mod file;

pub use file::FileLog;

/// A recycled buffer longer than this is let go, in bytes.
const MAX_RETAINED_BUFFER: usize = 1 << 20;

/// The log of one node, shared by all its streams. The writer lives until this and every
/// [`FileLog`] are dropped; the last one to go waits until all that was pushed is written.
pub struct Wal {
    inner: Arc<Inner>,
}

/// What one stream had kept when the log was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredStream {
    /// The stream.
    pub stream: StreamId,
    /// The number of the first record; everything below was forgotten.
    pub first_lsn: Lsn,
    /// The records from `first` on, without a gap.
    pub records: Vec<Vec<u8>>,
}

impl RecoveredStream {
    /// The number of the last record the stream ever held, forgotten or not: what a
    /// [`RawNode`](protocol::RawNode) is told was saved.
    #[must_use]
    pub fn last_lsn(&self) -> Lsn {
        Lsn(self.first_lsn.0 + self.records.len() as u64 - 1)
    }
}

impl Wal {
    /// Opens the log on `disk`, which belongs to `identity`, and returns it with what every
    /// stream had kept. Nothing is written before everything has been read and judged.
    ///
    /// # Errors
    ///
    /// [`OpenError::Corrupt`] names what is spoilt; the others say what to do.
    pub fn open(
        disk: Arc<dyn Disk>,
        identity: &Identity,
        config: Config,
    ) -> Result<(Self, Vec<RecoveredStream>), OpenError> {
        let (writer, recovered) = recovery::recover(&disk, identity, &config)?;
        let shared = writer.shared.clone();
        let handle = if config.inline {
            WriterHandle::Inline(Box::new(Mutex::new(writer)))
        } else {
            let (sender, queue) = bounded(MAX_QUEUED_COMMANDS);
            let thread = thread::Builder::new()
                .name("wal-writer".to_owned())
                .spawn(move || run_writer(writer, &queue))
                .map_err(OpenError::io(&disk.location(), "start the writer's thread"))?;
            WriterHandle::Thread(Some((sender, thread)))
        };
        Ok((Self { inner: Arc::new(Inner { shared, handle }) }, recovered))
    }

    /// Locks `dir`, checks whose it is, raises its incarnation and opens its log.
    ///
    /// # Errors
    ///
    /// Those of [`RealDisk::open`], [`Identity::open`] and [`open`](Self::open).
    pub fn open_dir(
        dir: &Path,
        cluster: ClusterId,
        node: NodeId,
        config: Config,
    ) -> Result<(Self, Vec<RecoveredStream>), OpenError> {
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(dir)?);
        let identity = Identity::open(&*disk, cluster, node)?;
        Self::open(disk, &identity, config)
    }

    /// The handle of one stream. Its count goes on where [`RecoveredStream::last_lsn`] ends; a stream that
    /// was not recovered begins with record 1.
    ///
    /// # Panics
    ///
    /// If the id is not below [`MAX_STREAMS`], or the stream has a handle already: two owners of
    /// one count are a bug.
    #[must_use]
    pub fn stream(&self, id: StreamId) -> FileLog {
        assert!((id.0 as usize) < MAX_STREAMS, "{id} is beyond the {MAX_STREAMS} of one log");
        let shared_stream = &self.inner.shared.streams[id.0 as usize];
        assert!(
            !shared_stream.has_handle.swap(true, Ordering::AcqRel),
            "{id} has an owner already"
        );
        FileLog {
            reported_lsn: shared_stream.durable_lsn.load(Ordering::Acquire),
            inner: self.inner.clone(),
            stream: id.0,
            frames: Vec::new(),
            submitted_len: 0,
            pending_truncation: 0,
            append_error: None,
        }
    }

    /// What the log has done so far.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let shared = &self.inner.shared;
        let live_bytes = shared
            .streams
            .iter()
            .map(|shared_stream| shared_stream.live_bytes.load(Ordering::Relaxed));
        shared.counters.read(live_bytes.sum())
    }

    /// Begins a new segment although the current one is not full. For tests and tools.
    pub fn rotate(&self) {
        self.inner.send(WriterCommand::Rotate);
    }

    /// Writes the durable mark now, and what streams have forgotten, instead of after
    /// [`IDLE_MARK_DELAY_MS`] of quiet. An inline log has no timer, so its owner calls this.
    pub fn flush_mark(&self) {
        self.inner.send(WriterCommand::FlushMark);
    }
}

/// What a stream, or the log's owner, wants of the writer.
pub(crate) enum WriterCommand {
    /// Frames with empty headers, payload lengths filled in.
    Append {
        stream: u32,
        frames: Vec<u8>,
    },
    Truncate {
        stream: u32,
        first_needed: u64,
    },
    Rotate,
    FlushMark,
}

impl WriterCommand {
    fn byte_len(&self) -> usize {
        match self {
            Self::Append { frames, .. } => frames.len(),
            _ => 0,
        }
    }
}

/// What writer and streams share.
pub(crate) struct Shared {
    pub(crate) streams: Vec<SharedStream>,
    pub(crate) counters: Counters,
    failure: OnceLock<(io::ErrorKind, String)>,
}

/// One stream's mailbox.
#[derive(Default)]
pub(crate) struct SharedStream {
    /// How many of the stream's records are durable.
    pub(crate) durable_lsn: AtomicU64,
    live_bytes: AtomicU64,
    waker: Mutex<Option<Waker>>,
    /// An empty buffer on its way back to the stream, so that pushing allocates nothing.
    spare_buffer: Mutex<Vec<u8>>,
    /// The stream found the queue full.
    is_blocked: AtomicBool,
    has_handle: AtomicBool,
}

impl Default for Shared {
    fn default() -> Self {
        let streams = (0..MAX_STREAMS).map(|_| SharedStream::default()).collect();
        Self { streams, counters: Counters::default(), failure: OnceLock::new() }
    }
}

impl SharedStream {
    pub(crate) fn wake(&self) {
        if let Some(waker) = lock(&self.waker).take() {
            waker.wake();
        }
    }
}

impl Shared {
    /// The log has failed, for ever. Tells everybody.
    pub(crate) fn poison(&self, error: &io::Error) {
        // Only the first failure is the reason; what follows is its consequence.
        let _ = self.failure.set((error.kind(), format!("the log has failed: {error}")));
        self.streams.iter().for_each(SharedStream::wake);
    }

    pub(crate) fn failure(&self) -> Option<io::Error> {
        self.failure.get().map(|(kind, text)| io::Error::new(*kind, text.clone()))
    }

    pub(crate) fn set_live_bytes(&self, stream: u32, bytes: u64) {
        self.streams[stream as usize].live_bytes.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn recycle_buffer(&self, stream: u32, mut frames: Vec<u8>) {
        if frames.capacity() <= MAX_RETAINED_BUFFER {
            frames.clear();
            *lock(&self.streams[stream as usize].spare_buffer) = frames;
        }
    }

    pub(crate) fn wake_blocked_streams(&self) {
        for shared_stream in &self.streams {
            if shared_stream.is_blocked.load(Ordering::Relaxed)
                && shared_stream.is_blocked.swap(false, Ordering::AcqRel)
            {
                shared_stream.wake();
            }
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // What these mutexes guard is whole at every moment, even if a holder panicked.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Inner {
    shared: Arc<Shared>,
    handle: WriterHandle,
}

enum WriterHandle {
    Thread(Option<(Sender<WriterCommand>, JoinHandle<()>)>),
    Inline(Box<Mutex<Writer>>),
}

impl Inner {
    /// Gives an order and waits for room in the queue if it must.
    fn send(&self, command: WriterCommand) {
        match &self.handle {
            // A writer that is gone has left its reason in `failure`.
            WriterHandle::Thread(Some((sender, _))) => drop(sender.send(command)),
            WriterHandle::Thread(None) => {}
            WriterHandle::Inline(_) => drop(self.try_send(command)),
        }
    }

    /// Gives an order, or returns it when the queue is full.
    fn try_send(&self, command: WriterCommand) -> Result<(), WriterCommand> {
        match &self.handle {
            WriterHandle::Thread(Some((sender, _))) => match sender.try_send(command) {
                Err(TrySendError::Full(command)) => Err(command),
                _ => Ok(()),
            },
            WriterHandle::Thread(None) => Ok(()),
            WriterHandle::Inline(writer) => {
                if self.shared.failure.get().is_none() {
                    lock(writer).write_batch(&mut vec![command]);
                }
                Ok(())
            }
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        match &mut self.handle {
            WriterHandle::Thread(thread) => {
                if let Some((sender, thread)) = thread.take() {
                    drop(sender);
                    // A panic there has poisoned the log and shown its own message.
                    let _ = thread.join();
                }
            }
            WriterHandle::Inline(_) => {}
        }
    }
}

/// Poisons the log if the writer's thread ends by a panic.
struct PoisonOnPanic(Arc<Shared>);

impl Drop for PoisonOnPanic {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.poison(&io::Error::other("the writer panicked"));
        }
    }
}

/// The writer's thread: block, take everything that waits, write it, sync once.
fn run_writer(mut writer: Writer, queue: &Receiver<WriterCommand>) {
    let _guard = PoisonOnPanic(writer.shared.clone());
    let mut batch = Vec::new();
    loop {
        let first = if writer.needs_mark() {
            match queue.recv_timeout(Duration::from_millis(IDLE_MARK_DELAY_MS)) {
                Ok(command) => command,
                Err(RecvTimeoutError::Timeout) if writer.flush_mark() => continue,
                Err(RecvTimeoutError::Timeout) => return,
                Err(RecvTimeoutError::Disconnected) => break,
            }
        } else {
            let Ok(command) = queue.recv() else { break };
            command
        };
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
    // A clean end leaves a mark, so that the next opening finds nothing in doubt.
    writer.flush_mark();
}
