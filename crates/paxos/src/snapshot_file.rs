//! The latest snapshot of a program's state, in one file.
//!
//! ```text
//! magic (8) | index (8) | length of the data (8) | checksum of the data (8) | checksum (4) | data
//! ```

use std::{
    fs::File,
    io::{self, BufReader, BufWriter, ErrorKind, Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
};

use crate::{SnapshotChunk, files};

const MAGIC: files::Magic = *b"PAXOSsn\x01";
/// The size of the file's header, in bytes.
const HEADER_LEN: u64 = files::header_len(3);

/// Keeps the latest snapshot of a program's state, with its index and a checksum.
///
/// A crash leaves either the previous snapshot or the whole new one. An older snapshot never
/// replaces a newer one. The file has no lock of its own. Open the node's storage first, whose lock
/// keeps a second process out. Only its owner can read the file.
///
/// ```
/// use std::io::Read;
///
/// # let dir = tempfile::tempdir()?;
/// let mut snapshots = paxos::SnapshotFile::open(dir.path().join("snapshot"))?;
/// snapshots.write(7, |file| file.write_all(b"state"))?;
///
/// let (index, mut file) = snapshots.read()?.expect("a snapshot was written");
/// let mut state = String::new();
/// file.read_to_string(&mut state)?;
/// assert_eq!((index, state.as_str()), (7, "state"));
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Debug)]
pub struct SnapshotFile {
    path: PathBuf,
    /// The snapshot that a peer is sending.
    incoming: Option<Writer>,
}

impl SnapshotFile {
    /// Verifies the snapshot at `path`, if there is one. The directory must exist. Unfinished
    /// snapshots are written to `<path>.new` or `<path>.incoming`.
    ///
    /// # Errors
    ///
    /// If the disk fails or the snapshot is corrupt.
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        let path = &std::path::absolute(path)?;
        // The previous run may have crashed between a rename and its sync.
        files::at(path, || files::sync_directory_of(path))?;
        let snapshots = Self { path: path.to_owned(), incoming: None };
        if let Some((_, mut data)) = snapshots.read()? {
            io::copy(&mut data, &mut io::sink())?;
        }
        Ok(snapshots)
    }

    /// Saves what `serialize` writes as the state up to `index`, and returns once it is durable.
    /// The program then calls [`Node::compact`](crate::Node::compact).
    ///
    /// # Errors
    ///
    /// If `serialize` or the disk fails, or with `InvalidInput` if the file has a higher index. The
    /// log must then not be compacted.
    pub fn write(
        &mut self,
        index: u64,
        serialize: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        files::at(&self.path, || {
            let temporary = self.path.with_added_extension("new");
            let mut writer = BufWriter::new(Writer::create(temporary, index)?);
            serialize(&mut writer)?;
            writer.into_inner()?.finish(&self.path)
        })
    }

    /// Returns the snapshot's index and a buffered reader of its data, or `None` if there is no
    /// snapshot. A later snapshot does not affect the reader.
    ///
    /// # Errors
    ///
    /// If the disk fails. If the data is corrupt, the reader fails before it returns the last byte.
    pub fn read(&self) -> io::Result<Option<(u64, impl Read + Send + use<>)>> {
        let reader = files::at(&self.path, || Reader::open(&self.path))?;
        Ok(reader.map(|reader| (reader.index, BufReader::new(reader))))
    }

    /// Saves a chunk of a peer's snapshot, and returns whether the snapshot is now complete and
    /// durable. The program then loads it with [`read`](Self::read), and calls
    /// [`Node::snapshot_installed`](crate::Node::snapshot_installed).
    ///
    /// # Errors
    ///
    /// If the disk fails, the program has left out a chunk, or the file has a higher index.
    pub fn receive(&mut self, chunk: SnapshotChunk) -> io::Result<bool> {
        files::at(&self.path, || {
            let mut writer = match self.incoming.take().filter(|_| chunk.offset > 0) {
                None if chunk.offset == 0 => {
                    Writer::create(self.path.with_added_extension("incoming"), chunk.index)?
                }
                Some(writer) if (writer.index, writer.len) == (chunk.index, chunk.offset) => writer,
                _ => {
                    let reason = "a chunk is missing: pass every chunk to `receive`, in order";
                    return Err(io::Error::new(ErrorKind::InvalidInput, reason));
                }
            };
            writer.write_all(&chunk.data)?;
            if chunk.is_last {
                writer.finish(&self.path)?;
            } else {
                self.incoming = Some(writer);
            }
            Ok(chunk.is_last)
        })
    }
}

/// An unfinished snapshot. Dropping it removes its file.
#[derive(Debug)]
struct Writer {
    temporary: PathBuf,
    file: File,
    index: u64,
    len: u64,
    checksum: u32,
}

impl Writer {
    fn create(temporary: PathBuf, index: u64) -> io::Result<Self> {
        let mut file = files::open_or_create(&temporary)?;
        file.set_len(0)?;
        file.seek(SeekFrom::Start(HEADER_LEN))?;
        Ok(Self { temporary, file, index, len: 0, checksum: 0 })
    }

    fn finish(self, path: &Path) -> io::Result<()> {
        // The log may already be compacted up to the current snapshot.
        if let Some(Reader { index, .. }) = Reader::open(path)?
            && index > self.index
        {
            let reason = format!(
                "index {} was not saved, because the file holds the later index {index}: a new \
                 group needs a new file",
                self.index
            );
            return Err(io::Error::new(ErrorKind::InvalidInput, reason));
        }
        files::write_header(&self.file, MAGIC, &[self.index, self.len, self.checksum.into()])?;
        files::replace(&self.file, &self.temporary, path)
    }
}

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.file.write(bytes)?;
        self.len += count as u64;
        self.checksum = crc32c::crc32c_append(self.checksum, &bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // The file is already gone if the snapshot was finished.
        let _ = std::fs::remove_file(&self.temporary);
    }
}

/// Verifies a snapshot's data while reading it, so that a corrupt snapshot does not spread to peers.
struct Reader {
    path: PathBuf,
    data: io::Take<File>,
    index: u64,
    checksum: u32,
    expected_checksum: u64,
}

impl Reader {
    fn open(path: &Path) -> io::Result<Option<Self>> {
        if !path.try_exists()? {
            return Ok(None);
        }
        let file = File::open(path)?;
        let [index, len, expected_checksum] = files::read_header(&file, MAGIC)?;
        let (path, data) = (path.to_owned(), file.take(len));
        Ok(Some(Self { path, data, index, checksum: 0, expected_checksum }))
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        files::at(&self.path, || {
            let count = self.data.read(buffer)?;
            self.checksum = crc32c::crc32c_append(self.checksum, &buffer[..count]);
            let is_corrupt = match self.data.limit() {
                0 => u64::from(self.checksum) != self.expected_checksum,
                _ => count == 0 && !buffer.is_empty(),
            };
            if is_corrupt {
                return Err(files::corrupt("the snapshot"));
            }
            Ok(count)
        })
    }
}
