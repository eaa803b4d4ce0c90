//! The latest snapshot of a program's state, in the format of [`wal::snapshots`].
//!
//! The payload is the identity of the group, in 8 bytes, and then the program's data.

use std::{
    fmt,
    io::{self, ErrorKind, Read, Write},
    path::Path,
    sync::Arc,
};

use wal::{
    Disk, RealDisk,
    snapshots::{PayloadWriter, SnapshotStore, file_name},
};

use crate::{Applied, GroupIdentity, SnapshotChunk, library::error::invalid_data};

/// Keeps the latest snapshot of a program's state, with its [`Applied`] and a checksum, in a
/// directory of its own.
///
/// A crash leaves either the previous snapshot or the whole new one. An older snapshot never
/// replaces a newer one. The directory is locked, and only its owner can read it.
///
/// A snapshot with index 0 is the group's initial state, and is never removed. If a later one is
/// damaged, the node may return all commands again, which must be applied to that state.
///
/// ```
/// use std::io::Read;
///
/// use paxos::{Applied, GroupIdentity, SnapshotFile};
///
/// # let dir = tempfile::tempdir()?;
/// let mut snapshots = SnapshotFile::open(dir.path().join("snapshot"))?;
/// let applied = Applied { group: GroupIdentity(1), index: 7 };
/// snapshots.write(applied, |file| file.write_all(b"state"))?;
///
/// let (saved, mut file) = snapshots.read()?.expect("a snapshot was written");
/// let mut state = String::new();
/// file.read_to_string(&mut state)?;
/// assert_eq!((saved, state.as_str()), (applied, "state"));
/// # Ok::<(), std::io::Error>(())
/// ```
pub struct SnapshotFile {
    disk: Arc<RealDisk>,
    store: SnapshotStore,
    /// The index of the newest snapshot that was verified.
    latest: Option<u64>,
    incoming: Option<Incoming>,
}

/// The snapshot that a peer is sending.
struct Incoming {
    index: u64,
    /// The number of bytes received so far.
    received: u64,
    writer: PayloadWriter,
}

impl SnapshotFile {
    /// Opens or creates the directory `dir`, and verifies its snapshot, if there is one.
    ///
    /// A damaged snapshot is ignored with a warning in [`tracing`], and stays until the next one is
    /// saved. The program thus starts from its initial state, and its node fetches what is missing.
    ///
    /// # Errors
    ///
    /// If the directory is in use or of another format version, the disk fails, or the snapshot with
    /// index 0 is needed and damaged.
    pub fn open(dir: impl AsRef<Path>) -> io::Result<Self> {
        let disk = Arc::new(RealDisk::create(dir.as_ref()).map_err(io::Error::other)?);
        wal::directory::check_versions(&*disk).map_err(io::Error::other)?;

        let store = SnapshotStore::new(disk.clone());
        let mut snapshots = Self { disk, store, latest: None, incoming: None };
        snapshots.latest = snapshots.recover().map_err(|error| snapshots.failed("open", &error))?;
        Ok(snapshots)
    }

    /// Saves what `serialize` writes as the state up to `applied`, and returns once it is durable.
    /// The program then calls [`Node::compact`](crate::Node::compact).
    ///
    /// # Errors
    ///
    /// If `serialize` or the disk fails, or with `InvalidInput` if the file has a higher index. The
    /// log must then not be compacted.
    pub fn write(
        &mut self,
        applied: Applied,
        serialize: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        let index = applied.index;
        let written = self.create(applied).and_then(|mut writer| {
            serialize(&mut writer)?;
            self.finish(index, writer)
        });
        if let Err(error) = written {
            // The first error is the one to report. The next `open` removes a file that is left.
            _ = self.store.discard(index);
            return Err(self.failed("save", &error));
        }
        Ok(())
    }

    /// Returns the snapshot's last command and a buffered reader of its data, or `None` if there is
    /// no intact snapshot. A later snapshot does not affect the reader.
    ///
    /// # Errors
    ///
    /// If the disk fails. If the data is corrupt, the reader fails before it returns the last byte.
    pub fn read(&self) -> io::Result<Option<(Applied, impl Read + Send + use<>)>> {
        let Some(index) = self.latest else { return Ok(None) };
        let failed = |error| self.failed("read", &error);
        let mut reader = self.store.open(index).map_err(failed)?;

        let mut group = [0; 8];
        reader.read_exact(&mut group).map_err(failed)?;
        let group = GroupIdentity(u64::from_le_bytes(group));
        Ok(Some((Applied { group, index }, reader)))
    }

    /// Saves a chunk of a peer's snapshot, and returns whether the snapshot is now complete and
    /// durable. The program then loads it with [`read`](Self::read), and calls
    /// [`Node::snapshot_installed`](crate::Node::snapshot_installed).
    ///
    /// The last chunk replaces the saved snapshot. So to [refuse](crate::Node::refuse_snapshot) a
    /// snapshot, check its chunks as they come, and do not pass in the last one.
    ///
    /// # Errors
    ///
    /// If the disk fails, the program has left out a chunk, or the file has a higher index.
    pub fn receive(&mut self, chunk: SnapshotChunk) -> io::Result<bool> {
        self.append(&chunk).map_err(|error| self.failed("receive", &error))?;
        Ok(chunk.is_last)
    }

    /// Starts a new snapshot, and writes its group.
    fn create(&self, applied: Applied) -> io::Result<PayloadWriter> {
        let mut writer = self.store.create(applied.index)?;
        writer.write_all(&applied.group.0.to_le_bytes())?;
        Ok(writer)
    }

    fn append(&mut self, chunk: &SnapshotChunk) -> io::Result<()> {
        let index = chunk.index;
        let mut writer = match self.incoming.take() {
            _ if chunk.offset == 0 => {
                self.store.discard_unfinished()?;
                self.create(Applied { group: chunk.group, index })?
            }
            Some(incoming) if incoming.index == index && incoming.received == chunk.offset => {
                incoming.writer
            }
            _ => {
                let reason = "a chunk is missing: pass every chunk to `receive`, in order";
                return Err(io::Error::new(ErrorKind::InvalidInput, reason));
            }
        };

        writer.write_all(&chunk.data)?;
        if chunk.is_last {
            return self.finish(index, writer);
        }
        let received = chunk.offset + chunk.data.len() as u64;
        self.incoming = Some(Incoming { index, received, writer });
        Ok(())
    }

    /// Makes a written snapshot durable, and removes all others except the initial state.
    fn finish(&mut self, index: u64, writer: PayloadWriter) -> io::Result<()> {
        // The log may already be compacted up to the current snapshot.
        if let Some(latest) = self.latest
            && latest > index
        {
            let reason = format!(
                "index {index} is older than the saved index {latest}: a new group needs a new \
                 directory"
            );
            return Err(io::Error::new(ErrorKind::InvalidInput, reason));
        }

        writer.end()?;
        self.store.finish(index)?;
        self.latest = Some(index);

        // `retain` would shrink the other files, which a peer may still be downloading.
        for other in self.store.list()? {
            if other != index && other > 0 {
                self.disk.remove(&file_name(other))?;
            }
        }
        Ok(())
    }

    /// Removes unfinished files, and returns the newest intact snapshot.
    fn recover(&self) -> io::Result<Option<u64>> {
        self.store.discard_unfinished()?;
        // The previous run may have crashed between a rename and its sync.
        self.disk.sync_dir()?;

        for index in self.store.list()? {
            match self.store.read(index, |_, _| ()) {
                Ok(()) => return Ok(Some(index)),
                Err(error) if error.kind() != ErrorKind::InvalidData => return Err(error),
                Err(error) if index == 0 => {
                    let name = file_name(index);
                    return Err(invalid_data(format!("{error}: copy {name} from another member")));
                }
                Err(error) => tracing::warn!("{}; it is ignored", self.failed("verify", &error)),
            }
        }
        Ok(None)
    }

    fn failed(&self, action: &str, error: &io::Error) -> io::Error {
        let dir = self.disk.location();
        io::Error::new(error.kind(), format!("cannot {action} the snapshot in {dir}: {error}"))
    }
}

impl fmt::Debug for SnapshotFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SnapshotFile").field(&self.disk.location()).finish()
    }
}
