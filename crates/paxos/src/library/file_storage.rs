//! The adapter from [`Storage`] to the `wal` crate.

use std::{
    fmt, io,
    path::Path,
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
    thread::{self, Thread},
};

use protocol::{Log, Lsn, NodeId};
use wal::OpenError;

use crate::{Storage, StoredRecord};

/// A [`Storage`] in a directory, on the write-ahead log of the `wal` crate.
///
/// A crash or power loss drops only an unfinished write, whose votes were not sent. If the disk has
/// damaged a finished write, `open` fails. If another program removes or replaces a file, the node
/// stops. The log has a writer thread, and preallocates and reuses segments of up to 32 MiB.
///
/// For other options, open a [`wal::NodeStorage`] and convert it with `into`.
pub struct FileStorage {
    log: Box<dyn Log + Send>,
    /// The records that the log had when it was opened. `None` after `load`.
    recovered: Option<Vec<StoredRecord>>,
    /// The number of the last record, which is also its LSN.
    last: u64,
    first_needed: u64,
}

impl FileStorage {
    /// Opens the data directory of node `id`, and initializes it if it is missing or empty.
    ///
    /// # Errors
    ///
    /// If the directory is in use, corrupt, or owned by another node.
    pub fn open(dir: impl AsRef<Path>, id: NodeId) -> io::Result<Self> {
        let dir = dir.as_ref();
        let config = wal::Config::default();
        let opened = match wal::NodeStorage::open(dir, id, config) {
            // If the node has lost its disk, its peers refuse the new one.
            Err(OpenError::Empty { .. }) => wal::NodeStorage::init(dir, id, &config)
                .and_then(|()| wal::NodeStorage::open(dir, id, config)),
            opened => opened,
        };
        opened.map(Self::from).map_err(io::Error::other)
    }

    fn wait_until_durable(&mut self) -> io::Result<()> {
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        loop {
            match self.log.poll_durable(&mut Context::from_waker(&waker))? {
                Poll::Ready(durable) if durable.0 >= self.last => return Ok(()),
                Poll::Ready(_) => {}
                Poll::Pending => thread::park(),
            }
        }
    }
}

impl From<wal::NodeStorage> for FileStorage {
    fn from(storage: wal::NodeStorage) -> Self {
        let last = storage.recovered.last_lsn().0;
        let wal::Recovered { first_lsn, records } = storage.recovered;
        let recovered = (first_lsn.0..)
            .zip(records)
            .map(|(number, data)| StoredRecord { number, data })
            .collect();
        Self { log: storage.log, recovered: Some(recovered), last, first_needed: first_lsn.0 }
    }
}

impl Storage for FileStorage {
    fn load(&mut self) -> io::Result<Vec<StoredRecord>> {
        let Some(records) = self.recovered.take() else {
            return Err(io::Error::other("a `FileStorage` loads only once: open it again"));
        };
        Ok(records)
    }

    fn write(&mut self, records: &[StoredRecord], first_needed: u64) -> io::Result<()> {
        for record in records {
            self.last += 1;
            assert_eq!(record.number, self.last, "records are numbered consecutively");
            self.log.append(&record.data);
        }
        if !records.is_empty() {
            self.log.submit();
            self.wait_until_durable()?;
        }

        if first_needed > self.first_needed {
            self.first_needed = first_needed;
            self.log.truncate_prefix(Lsn(first_needed));
        }
        Ok(())
    }

    fn check(&mut self) -> io::Result<()> {
        // The writer thread checks the files, and fails the log.
        _ = self.log.poll_durable(&mut Context::from_waker(Waker::noop()))?;
        Ok(())
    }
}

impl fmt::Debug for FileStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileStorage").field("last", &self.last).finish_non_exhaustive()
    }
}

/// A waker that resumes a thread which waits for the log.
struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
