//! Snapshot files. A replica stores and sends a snapshot in this one format.
//!
//! ```text
//!  0 "SYNODSNP"     12 u64 index     24 u64 cluster or 0    end-12 u64 length up to here
//!  8 u32 version    20 u32 group     32 payload             end-4  u32 checksum of 0..end-12
//! ```
//!
//! A snapshot is known by its *index*: it covers all slots below that one.
//! Snapshots are written and read incrementally, so no file is ever in memory as a whole.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::sync::Arc;

use protocol::{ClusterId, Gid};

use crate::Disk;
use crate::disk::DiskFile;
use crate::production::cluster_file::ClusterFile;

/// The first bytes of every snapshot.
pub const MAGIC: [u8; 8] = *b"SYNODSNP";
pub(crate) const VERSION: u32 = 5;
const HEADER_LEN: usize = 32;
const TRAILER_LEN: usize = 12;
const BUFFER_BYTES: usize = 64 << 10;
/// A file is synced each time it has grown by this much. One large sync at the end would delay the
/// syncs of the log on the same disk.
const SYNC_INTERVAL_BYTES: u64 = 4 << 20;

/// The unread part of a snapshot's payload.
pub type SnapshotReader<'a> = io::Take<&'a mut dyn Read>;
/// A function that writes a snapshot's payload.
pub type WritePayload<'a> = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'a>;
/// A function that decodes a snapshot's payload. It runs before the checksum is verified, so it
/// must tolerate any input.
pub type ReadPayload<T> = fn(SnapshotHeader, &mut SnapshotReader<'_>) -> T;

/// The metadata at the start of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotHeader {
    /// The snapshot covers all slots below this one.
    pub index: u64,
    /// The group of the replica that wrote it. The groups of one cluster have different states.
    pub group: Gid,
    /// The cluster of the replica that wrote it, if that knew its cluster id already.
    pub cluster: Option<ClusterId>,
}

impl SnapshotHeader {
    /// Writes a snapshot with this header.
    pub fn write(self, output: &mut dyn Write, payload: WritePayload<'_>) -> io::Result<()> {
        let mut writer = self.start(output)?;
        payload(&mut writer)?;
        writer.end()
    }

    /// Writes this header, and returns a writer for the payload.
    fn start<W: Write>(self, output: W) -> io::Result<PayloadWriter<W>> {
        let mut buffered = BufWriter::with_capacity(BUFFER_BYTES, Checksummed::new(output));
        buffered.write_all(&self.encode())?;
        Ok(PayloadWriter(buffered))
    }

    fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEADER_LEN);
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&self.index.to_le_bytes());
        bytes.extend_from_slice(&self.group.0.to_le_bytes());
        bytes.extend_from_slice(&self.cluster.map_or(0, |id| id.0).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; HEADER_LEN]) -> io::Result<Self> {
        if bytes[..8] != MAGIC || bytes[8..12] != VERSION.to_le_bytes() {
            return Err(corrupt("its format version is unknown"));
        }
        let cluster = u64::from_le_bytes(bytes[24..].try_into().expect("8 bytes"));
        Ok(Self {
            index: u64::from_le_bytes(bytes[12..20].try_into().expect("8 bytes")),
            group: Gid(u32::from_le_bytes(bytes[20..24].try_into().expect("4 bytes"))),
            cluster: (cluster != 0).then_some(ClusterId(cluster)),
        })
    }

    /// Reads a snapshot of `len` bytes, and returns the result of `decode` if it is intact.
    ///
    /// # Errors
    ///
    /// `InvalidData` with the check that failed, or an error of `input`.
    pub fn read<T>(
        input: &mut dyn Read,
        len: u64,
        decode: ReadPayload<T>,
    ) -> io::Result<(Self, T)> {
        let mut decoded = None;
        let header = Self::visit(input, len, &mut |header, payload| {
            decoded = Some(decode(header, payload));
        })?;
        Ok((header, decoded.expect("an intact snapshot has a payload")))
    }

    /// Reads a snapshot of `len` bytes, passes its payload to `on_payload`, and then verifies it.
    fn visit(
        input: &mut dyn Read,
        len: u64,
        on_payload: &mut dyn FnMut(Self, &mut SnapshotReader<'_>),
    ) -> io::Result<Self> {
        let payload_len = payload_len(len)?;
        let checksummed = Checksummed::new(Read::take(&mut *input, len - TRAILER_LEN as u64));
        let mut body = BufReader::with_capacity(len.min(BUFFER_BYTES as u64) as usize, checksummed);

        let mut bytes = [0; HEADER_LEN];
        body.read_exact(&mut bytes)?;
        let header = Self::decode(&bytes)?;
        on_payload(header, &mut Read::take(&mut body as &mut dyn Read, payload_len));

        // The checksum also covers the part of the payload that `on_payload` has left unread.
        io::copy(&mut body, &mut io::sink())?;
        verify_trailer(body.get_ref().trailer(), input)?;
        Ok(header)
    }
}

/// Verifies a snapshot of any format version. All versions end with the same trailer.
pub(crate) fn verify_checksum(disk: &dyn Disk, name: &str) -> io::Result<()> {
    let file = disk.open(name)?;
    let len = file.size()?.saturating_sub(TRAILER_LEN as u64);
    let body = Checksummed::new(FileCursor { file, offset: 0 }).take(len);
    io::copy(&mut PayloadReader(body), &mut io::sink())?;
    Ok(())
}

fn payload_len(file_len: u64) -> io::Result<u64> {
    let len = file_len.checked_sub((HEADER_LEN + TRAILER_LEN) as u64);
    len.ok_or_else(|| corrupt("its end is missing"))
}

/// Reads a trailer from `input`, and compares its length and its checksum with `expected`.
fn verify_trailer(expected: [u8; TRAILER_LEN], input: &mut dyn Read) -> io::Result<()> {
    let mut trailer = [0; TRAILER_LEN];
    input.read_exact(&mut trailer)?;
    if trailer[..8] != expected[..8] {
        return Err(corrupt("its end is missing"));
    }
    if trailer[8..] != expected[8..] {
        return Err(corrupt("its checksums do not match"));
    }
    Ok(())
}

/// Takes the payload of a snapshot whose header is written.
pub struct PayloadWriter<W: Write = Box<dyn Write + Send + Sync>>(BufWriter<Checksummed<W>>);

impl<W: Write> PayloadWriter<W> {
    /// Writes the end of the snapshot.
    pub fn end(self) -> io::Result<()> {
        let mut written = self.0.into_inner()?;
        let trailer = written.trailer();
        written.stream.write_all(&trailer)
    }
}

impl<W: Write> Write for PayloadWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Reads the rest of a payload, and verifies the file before it returns the last byte.
struct PayloadReader(io::Take<Checksummed<FileCursor>>);

impl Read for PayloadReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        if self.0.limit() == 0 {
            let body = self.0.get_ref();
            let mut end = FileCursor { file: Arc::clone(&body.stream.file), offset: body.len };
            verify_trailer(body.trailer(), &mut end)?;
        }
        Ok(count)
    }
}

fn corrupt(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// A stream that counts and checksums the bytes that pass through it.
struct Checksummed<S> {
    stream: S,
    len: u64,
    checksum: u32,
}

impl<S> Checksummed<S> {
    fn new(stream: S) -> Self {
        Self { stream, len: 0, checksum: 0 }
    }

    fn add(&mut self, bytes: &[u8]) {
        self.len += bytes.len() as u64;
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
    }

    fn trailer(&self) -> [u8; TRAILER_LEN] {
        let mut trailer = [0; TRAILER_LEN];
        trailer[..8].copy_from_slice(&self.len.to_le_bytes());
        trailer[8..].copy_from_slice(&self.checksum.to_le_bytes());
        trailer
    }
}

impl<S: Read> Read for Checksummed<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.stream.read(buffer)?;
        self.add(&buffer[..len]);
        Ok(len)
    }
}

impl<S: Write> Write for Checksummed<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = self.stream.write(bytes)?;
        self.add(&bytes[..len]);
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

/// An adapter that reads or writes a file sequentially. Reading past its end is an error.
struct FileCursor {
    file: Arc<dyn DiskFile>,
    offset: u64,
}

impl Read for FileCursor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read_at(self.offset, buffer)?;
        self.offset += buffer.len() as u64;
        Ok(buffer.len())
    }
}

impl Write for FileCursor {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(self.offset, bytes)?;
        if self.offset % SYNC_INTERVAL_BYTES + bytes.len() as u64 >= SYNC_INTERVAL_BYTES {
            self.file.sync()?;
        }
        self.offset += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the name of the file of the snapshot `index`.
#[must_use]
pub fn file_name(index: u64) -> String {
    format!("snap-{index:020}")
}

fn unfinished_name(index: u64) -> String {
    format!("{}.tmp", file_name(index))
}

/// Parses a snapshot's index from a file name. Returns `None` for other files.
fn index_of(name: &str) -> Option<u64> {
    let index = name.strip_prefix("snap-")?.parse().ok()?;
    (file_name(index) == name).then_some(index)
}

/// The result of [`SnapshotStore::newest`].
#[derive(Debug)]
pub struct NewestSnapshot<T> {
    /// The newest intact snapshot, if any.
    pub snapshot: Option<IntactSnapshot<T>>,
    /// An error message for each newer snapshot that could not be read.
    pub skipped: Vec<String>,
}

/// A snapshot whose file was read and found intact.
#[derive(Debug, PartialEq, Eq)]
pub struct IntactSnapshot<T> {
    /// The index of the snapshot.
    pub index: u64,
    /// The decoded payload.
    pub contents: T,
}

/// The snapshot files of one replica.
pub struct SnapshotStore {
    disk: Arc<dyn Disk>,
    cluster_file: Option<Arc<ClusterFile>>,
}

impl SnapshotStore {
    /// Creates a store that keeps its files on `disk`.
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk, cluster_file: None }
    }

    /// Marks new snapshots with the cluster and the group in `file`, and refuses those of others.
    #[must_use]
    pub fn with_cluster_file(self, file: Arc<ClusterFile>) -> Self {
        Self { cluster_file: Some(file), ..self }
    }

    /// Returns the header for this replica's snapshot `index`.
    fn header(&self, index: u64) -> SnapshotHeader {
        match &self.cluster_file {
            Some(file) => SnapshotHeader { index, group: file.group(), cluster: file.id() },
            None => SnapshotHeader { index, group: Gid::NONE, cluster: None },
        }
    }

    /// Atomically saves a snapshot and returns its size in bytes. After an error, no unfinished
    /// file remains.
    pub fn save(&self, index: u64, payload: WritePayload<'_>) -> io::Result<u64> {
        if let Err(error) = self.write_unfinished(index, payload) {
            let _ = self.discard(index);
            return Err(error);
        }
        self.finish(index)
    }

    fn write_unfinished(&self, index: u64, payload: WritePayload<'_>) -> io::Result<()> {
        let mut writer = self.create(index)?;
        payload(&mut writer)?;
        writer.end()
    }

    /// Starts an unfinished file. After [`PayloadWriter::end`], call [`finish`](Self::finish).
    pub fn create(&self, index: u64) -> io::Result<PayloadWriter> {
        self.discard(index)?;
        let file = self.disk.create(&unfinished_name(index))?;
        self.header(index).start(Box::new(FileCursor { file, offset: 0 }))
    }

    /// Writes a downloaded chunk to an unfinished file. Chunks may arrive in any order.
    pub fn write_chunk(&self, index: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let name = unfinished_name(index);
        let file = self.disk.open(&name).or_else(|_| self.disk.create(&name))?;
        FileCursor { file, offset }.write_all(bytes)
    }

    /// Makes an unfinished file a durable snapshot, and returns its size in bytes.
    ///
    /// # Errors
    ///
    /// `InvalidData` if it is corrupt, or a disk error. The unfinished file is then removed.
    pub fn finish(&self, index: u64) -> io::Result<u64> {
        let result = self.try_finish(index);
        if result.is_err() {
            let _ = self.discard(index);
        }
        result
    }

    fn try_finish(&self, index: u64) -> io::Result<u64> {
        let name = unfinished_name(index);
        let file = self.disk.open(&name)?;
        file.sync()?;

        // Detect a lost write now, while the log that this file replaces still exists.
        self.read_file(&name, index, |_, _| ())?;

        self.disk.rename(&name, &file_name(index))?;
        self.disk.sync_dir()?;
        file.size()
    }

    /// Removes the unfinished file of the snapshot `index`, if there is one.
    pub fn discard(&self, index: u64) -> io::Result<()> {
        match self.disk.remove_gradually(&unfinished_name(index)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Removes the unfinished files that a crash has left.
    pub fn discard_unfinished(&self) -> io::Result<()> {
        for name in self.disk.list()? {
            if let Some(finished_name) = name.strip_suffix(".tmp")
                && let Some(index) = index_of(finished_name)
            {
                self.discard(index)?;
            }
        }
        Ok(())
    }

    /// Lists the indexes of the snapshots, newest first, without verifying the files.
    pub fn list(&self) -> io::Result<Vec<u64>> {
        let names = self.disk.list()?;
        Ok(names.iter().rev().filter_map(|name| index_of(name)).collect())
    }

    /// Returns the newest valid snapshot, skipping and reporting unreadable ones.
    ///
    /// # Errors
    ///
    /// Fails only if the directory cannot be listed.
    pub fn newest<T>(&self, decode: ReadPayload<T>) -> io::Result<NewestSnapshot<T>> {
        let mut skipped = Vec::new();
        for index in self.list()? {
            match self.read(index, decode) {
                Ok(contents) => {
                    let snapshot = Some(IntactSnapshot { index, contents });
                    return Ok(NewestSnapshot { snapshot, skipped });
                }
                Err(error) => {
                    skipped.push(format!("cannot read {}: {error}", file_name(index)));
                }
            }
        }
        Ok(NewestSnapshot { snapshot: None, skipped })
    }

    /// Reads a snapshot file, and returns the result of `decode` if the file is intact.
    ///
    /// # Errors
    ///
    /// `NotFound` if it is missing or is removed during the read, `InvalidData` if it is corrupt,
    /// or a disk error.
    pub fn read<T>(&self, index: u64, decode: ReadPayload<T>) -> io::Result<T> {
        let name = file_name(index);
        let result = self.read_file(&name, index, decode);
        if result.is_err() {
            // `retain` renames a file and then shrinks it, which looks like corruption to a reader.
            // If the file is gone, report that instead.
            self.disk.open(&name)?;
        }
        result
    }

    /// Reads the file `name`, and checks that it is the snapshot `index` of this replica's group.
    fn read_file<T>(&self, name: &str, index: u64, decode: ReadPayload<T>) -> io::Result<T> {
        let file = self.disk.open(name)?;
        let len = file.size()?;
        let (header, decoded) =
            SnapshotHeader::read(&mut FileCursor { file, offset: 0 }, len, decode)?;

        if let Some(cluster_file) = &self.cluster_file {
            if let Some(other) = header.cluster
                && cluster_file.id() != Some(other)
            {
                return Err(corrupt(&format!("it belongs to another cluster ({other})")));
            }
            if header.group != cluster_file.group() {
                return Err(corrupt(&format!("it belongs to another group ({})", header.group.0)));
            }
        }
        if header.index != index {
            return Err(corrupt("its index differs from the one in its name"));
        }
        Ok(decoded)
    }

    /// Opens the payload of a snapshot as a stream. It does not check the header.
    ///
    /// # Errors
    ///
    /// If the file is corrupt, the stream fails with `InvalidData` before it returns the last byte.
    pub fn open(&self, index: u64) -> io::Result<impl Read + Send + use<>> {
        let file = self.disk.open(&file_name(index))?;
        let len = payload_len(file.size()?)?;
        let mut body = Checksummed::new(FileCursor { file, offset: 0 });
        body.read_exact(&mut [0; HEADER_LEN])?;
        Ok(BufReader::with_capacity(BUFFER_BYTES, PayloadReader(body.take(len))))
    }

    /// Returns a snapshot file's total length and up to `len` bytes from `offset`.
    ///
    /// The chunk is not verified: the receiver verifies the assembled snapshot.
    pub fn read_chunk(&self, index: u64, offset: u64, len: usize) -> io::Result<(u64, Vec<u8>)> {
        let file = self.disk.open(&file_name(index))?;
        let total = file.size()?;
        let offset = offset.min(total);
        let mut bytes = vec![0; (total - offset).min(len as u64) as usize];
        file.read_at(offset, &mut bytes)?;
        Ok((total, bytes))
    }

    /// Durably removes the snapshots, except those for whose index `keep` returns true.
    ///
    /// # Errors
    ///
    /// After an error, only some of them may have been removed.
    pub fn retain(&self, keep: &dyn Fn(u64) -> bool) -> io::Result<()> {
        for index in self.list()? {
            if keep(index) {
                continue;
            }
            // A file that is partly removed must not look like a corrupt snapshot.
            self.disk.rename(&file_name(index), &unfinished_name(index))?;
            self.disk.sync_dir()?;
            self.discard(index)?;
        }
        Ok(())
    }
}
