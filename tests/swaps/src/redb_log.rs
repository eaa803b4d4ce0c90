//! A [`Log`] on [redb](https://www.redb.org), an embedded B-tree database.
//!
//! The database has a table that maps LSNs to records. `submit` hands the records to a writer thread.
//! The thread commits all that has arrived in one transaction, and reports the last LSN only after
//! that.
//!
//! Unlike with [`wal::FileLog`], the file never shrinks, and a removed file is noticed only at the
//! next commit.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::panic::{self, AssertUnwindSafe};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::task::{Context, Poll, Waker};
use std::thread::{self, JoinHandle};
use std::{fmt, iter, mem};

use parking_lot::Mutex;
use protocol::{Log, Lsn};
use redb::{BackendError, Database, ReadableTable, StorageBackend, TableDefinition};
use wal::{Disk, DiskFile, storage::OpenedLog};

/// The name of the database's file.
const FILE_NAME: &str = "log.redb";

/// The retained records, by LSN.
const RECORDS: TableDefinition<u64, &[u8]> = TableDefinition::new("records");

/// The LSN of the first retained record. Without it, LSNs would restart once all are truncated.
const FIRST: TableDefinition<(), u64> = TableDefinition::new("first");

/// The size of redb's cache in bytes. It is small, because records are read only at a start.
const CACHE_BYTES: usize = 16 << 20;

/// The most commands in one transaction, so that a busy log still reports progress.
const MAX_COMMANDS: usize = 1024;

type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

/// The log of one group. Dropping it waits until the submitted records are committed.
pub struct RedbLog {
    unsubmitted: Vec<Vec<u8>>,
    /// The queue needs no bound of its own: a core limits the records that wait for its disk.
    commands: Sender<Command>,
    progress: Arc<Mutex<Progress>>,
    /// Declared after `commands`, because the thread ends only once that is dropped.
    _writer: JoinOnDrop,
}

enum Command {
    Append(Vec<Vec<u8>>),
    Truncate(Lsn),
}

/// What the writer thread tells the log.
#[derive(Default)]
struct Progress {
    /// The last durable LSN, until it is reported.
    unreported: Option<Lsn>,
    error: Option<String>,
    waker: Option<Waker>,
}

impl RedbLog {
    /// Opens the log, and creates it if `disk` has none.
    ///
    /// # Errors
    ///
    /// If the disk fails, or the database is corrupt.
    pub fn open(disk: Arc<dyn Disk>) -> io::Result<OpenedLog<Self>> {
        let database = open_database(&*disk, FILE_NAME).map_err(io::Error::other)?;
        let (first, records) = recover(&database).map_err(io::Error::other)?;
        let writer = Writer { database, disk, first, next: first + records.len() as u64 };

        let (commands, queue) = mpsc::channel();
        let progress = Arc::default();
        let shared = Arc::clone(&progress);
        let thread = thread::Builder::new()
            .name(FILE_NAME.to_owned())
            .spawn(move || writer.run(&queue, &shared))?;
        let _writer = JoinOnDrop(Some(thread));
        let log = Self { unsubmitted: Vec::new(), commands, progress, _writer };
        Ok(OpenedLog { log, first_lsn: Lsn(first), records })
    }

    fn send(&self, command: Command) {
        // The queue is closed only after an error, which `poll_durable` reports.
        let _ = self.commands.send(command);
    }
}

impl Log for RedbLog {
    fn append(&mut self, record: &[u8]) {
        self.unsubmitted.push(record.to_vec());
    }

    fn submit(&mut self) {
        let records = mem::take(&mut self.unsubmitted);
        if !records.is_empty() {
            self.send(Command::Append(records));
        }
    }

    fn poll_durable(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Lsn>> {
        // One lock covers the check and the waker, so no wake-up is lost in between.
        let mut progress = self.progress.lock();
        if let Some(error) = &progress.error {
            return Poll::Ready(Err(io::Error::other(error.clone())));
        }
        progress.waker = Some(cx.waker().clone());
        match progress.unreported.take() {
            Some(lsn) => Poll::Ready(Ok(lsn)),
            None => Poll::Pending,
        }
    }

    fn truncate_prefix(&mut self, first_needed: Lsn) {
        self.send(Command::Truncate(first_needed));
    }
}

/// The state of the writer thread.
struct Writer {
    database: Database,
    disk: Arc<dyn Disk>,
    /// The LSN of the first retained record.
    first: u64,
    /// The LSN of the next record.
    next: u64,
}

impl Writer {
    /// Commits batches until the log is dropped or a commit fails. A failed commit is never
    /// retried, because a second sync may succeed without writing anything.
    fn run(mut self, queue: &Receiver<Command>, progress: &Mutex<Progress>) {
        while let Ok(command) = queue.recv() {
            let batch = iter::once(command).chain(queue.try_iter()).take(MAX_COMMANDS);
            let old_next = self.next;
            let result = panic::catch_unwind(AssertUnwindSafe(|| self.commit(batch)));

            let mut progress = progress.lock();
            match result.unwrap_or_else(|_| Err("redb has panicked".into())) {
                Ok(()) if self.next == old_next => continue,
                Ok(()) => progress.unreported = Some(Lsn(self.next - 1)),
                Err(error) => progress.error = Some(format!("the log has failed: {error}")),
            }
            if let Some(waker) = progress.waker.take() {
                waker.wake();
            }
            if progress.error.is_some() {
                return;
            }
        }
    }

    fn commit(&mut self, batch: impl Iterator<Item = Command>) -> Result<()> {
        let transaction = self.database.begin_write()?;
        let mut table = transaction.open_table(RECORDS)?;
        for command in batch {
            match command {
                Command::Append(records) => {
                    for record in records {
                        table.insert(self.next, &record[..])?;
                        self.next += 1;
                    }
                }
                Command::Truncate(first_needed) => {
                    self.first = first_needed.0.clamp(self.first, self.next);
                    table.retain_in(..self.first, |_, _| false)?;
                    transaction.open_table(FIRST)?.insert((), self.first)?;
                }
            }
        }

        drop(table);
        transaction.commit()?;
        // A write to a removed file succeeds too.
        Ok(self.disk.check_files()?)
    }
}

/// Returns the LSN of the first retained record, and the records.
fn recover(database: &Database) -> Result<(u64, Vec<Vec<u8>>)> {
    let transaction = database.begin_write()?;
    let first = transaction.open_table(FIRST)?.get(())?.map_or(1, |first| first.value());
    let mut records = Vec::new();
    for entry in transaction.open_table(RECORDS)?.iter()? {
        let (_, record) = entry?;
        records.push(record.value().to_vec());
    }
    // If the last process died during a commit, its records may not be synced yet.
    transaction.commit()?;
    Ok((first, records))
}

fn open_database(disk: &dyn Disk, name: &str) -> Result<Database> {
    let open = |file: Arc<dyn DiskFile>| -> Result<Database> {
        let backend = Backend { len: Mutex::new(file.size()?), file };
        let mut builder = Database::builder();
        // Otherwise redb verifies its checksums only after a crash.
        builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
        Ok(builder.create_with_backend(backend)?)
    };

    let database = match disk.open(name) {
        // redb refuses a file whose creation was interrupted, so the file gets its name afterwards.
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let temporary = format!("{name}.tmp");
            let _ = disk.remove(&temporary);
            let database = open(disk.create(&temporary)?)?;
            disk.rename(&temporary, name)?;
            database
        }
        file => open(file?)?,
    };
    disk.sync_dir()?;
    Ok(database)
}

/// A file of a [`Disk`] as redb's storage. This lets the conformance suite cut the power.
struct Backend {
    file: Arc<dyn DiskFile>,
    /// The length that redb sees. A [`DiskFile`] cannot shrink, so the next start sees a longer
    /// file, as it would after a crash just before the file had shrunk.
    len: Mutex<u64>,
}

impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(*self.len.lock())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.file.read_at(offset, out)?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.file.write_at(offset, data)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.file.sync()?)
    }

    fn set_len(&self, new_len: u64) -> Result<(), BackendError> {
        const ZEROS: [u8; 4096] = [0; 4096];
        let mut len = self.len.lock();
        let size = self.file.size()?;

        // redb expects new bytes to be zero, also those that the file has had before.
        let reused_end = new_len.min(size);
        for offset in (*len..reused_end).step_by(ZEROS.len()) {
            let count = ZEROS.len().min((reused_end - offset) as usize);
            self.file.write_at(offset, &ZEROS[..count])?;
        }

        if new_len > size {
            self.file.write_at(new_len - 1, &[0])?;
        }
        *len = new_len;
        Ok(())
    }
}

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backend").field("len", &self.len).finish_non_exhaustive()
    }
}

/// Waits for the writer thread, so that the next `open` finds the database closed.
struct JoinOnDrop(Option<JoinHandle<()>>);

impl Drop for JoinOnDrop {
    fn drop(&mut self) {
        if let Some(thread) = self.0.take() {
            let _ = thread.join();
        }
    }
}
