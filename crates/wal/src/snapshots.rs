//! Snapshot files. A replica stores, sends and exports a snapshot in this one format.
//!
//! An *image* is an encoded snapshot, with these byte offsets:
//!
//! ```text
//!  0 "SYNODSNP"     12 u32 checksum of the rest   24 u64 payload length   33 u128 origin
//!  8 u32 version    16 u64 index                  32 u8 1 if exported     49 payload
//! ```
//!
//! The origin is the cluster id in an exported snapshot, and otherwise the id of the replica's log
//! stream.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::disk::{read_file, write_atomically};
use crate::{ClusterId, Disk, StreamId};

/// The first bytes of every snapshot.
pub const MAGIC: [u8; 8] = *b"SYNODSNP";
const VERSION: u32 = 2;
const HEADER_LEN: usize = 49;
const ORIGIN: Range<usize> = 33..HEADER_LEN;

/// Maximum length of a snapshot in bytes.
pub const MAX_SNAPSHOT_LEN: u64 = 4 << 30;

/// The metadata at the start of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The snapshot covers all slots below this one.
    pub index: u64,
    /// Source cluster of an exported snapshot, otherwise `None`.
    pub exported_from: Option<ClusterId>,
}

impl Header {
    /// Returns a snapshot with this header, whose payload is the concatenation of `parts`.
    #[must_use]
    pub fn encode(self, parts: &[&[u8]]) -> Vec<u8> {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let mut image = Vec::with_capacity(HEADER_LEN + length);
        image.extend(MAGIC);
        image.extend(VERSION.to_le_bytes());
        image.extend([0; 4]);
        image.extend(self.index.to_le_bytes());
        image.extend((length as u64).to_le_bytes());
        image.push(self.exported_from.is_some().into());
        image.extend(self.exported_from.map_or(0, |cluster| cluster.0).to_le_bytes());
        parts.iter().for_each(|part| image.extend_from_slice(part));
        set_checksum(&mut image);
        image
    }

    /// Verifies a snapshot's format and checksum, and returns its header and payload.
    ///
    /// # Errors
    ///
    /// A description of the check that failed.
    pub fn verify(image: &[u8]) -> Result<(Self, &[u8]), &'static str> {
        let (header, payload) = image.split_at_checked(HEADER_LEN).ok_or("its end is missing")?;
        let u64_at = |offset: usize| {
            u64::from_le_bytes(header[offset..offset + 8].try_into().expect("8 bytes"))
        };
        if header[..8] != MAGIC || header[8..12] != VERSION.to_le_bytes() {
            return Err("its format version is unknown");
        }
        if (payload.len() as u64) < u64_at(24) {
            return Err("its end is missing");
        }
        if header[12..16] != crc32c::crc32c(&image[16..]).to_le_bytes() {
            return Err("its checksums do not match");
        }
        let cluster = ClusterId(u128::from(u64_at(41)) << 64 | u128::from(u64_at(33)));
        Ok((
            Self { index: u64_at(16), exported_from: (header[32] == 1).then_some(cluster) },
            payload,
        ))
    }
}

fn set_checksum(image: &mut [u8]) {
    let checksum = crc32c::crc32c(&image[16..]);
    image[12..16].copy_from_slice(&checksum.to_le_bytes());
}

/// Identifies a snapshot file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotId {
    /// The stream whose records the snapshot replaces.
    pub stream: StreamId,
    /// The snapshot covers all slots below this one.
    pub index: u64,
}

impl SnapshotId {
    /// Returns the snapshot's file name.
    #[must_use]
    pub fn file_name(&self) -> String {
        format!("snap-{:03}-{:020}", self.stream.0, self.index)
    }

    fn origin(&self) -> [u8; 16] {
        u128::from(self.stream.0).to_le_bytes()
    }

    fn from_file_name(name: &str) -> Option<Self> {
        let (stream, index) = name.strip_prefix("snap-")?.split_once('-')?;
        let snapshot = Self { stream: StreamId(stream.parse().ok()?), index: index.parse().ok()? };
        (snapshot.file_name() == name).then_some(snapshot)
    }
}

/// The result of [`SnapshotStore::newest`].
#[derive(Debug, Default)]
pub struct NewestSnapshot {
    /// Id and contents of the newest valid snapshot, if any.
    pub snapshot: Option<(SnapshotId, Vec<u8>)>,
    /// An error message for each newer snapshot that could not be read.
    pub skipped: Vec<String>,
}

/// The snapshot files of all streams on one disk.
pub struct SnapshotStore {
    disk: Arc<dyn Disk>,
}

impl SnapshotStore {
    /// Creates a store that keeps its files on `disk`.
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk }
    }

    /// Atomically saves an image from [`Header::encode`], with `stream` as its origin. Older
    /// snapshots remain until [`remove_below`](Self::remove_below).
    ///
    /// # Errors
    ///
    /// Fails if the image is too long or has no header, or on a disk error.
    pub fn save(&self, stream: StreamId, index: u64, mut image: Vec<u8>) -> io::Result<SnapshotId> {
        if image.len() as u64 > MAX_SNAPSHOT_LEN
            || image.len() < HEADER_LEN
            || !image.starts_with(&MAGIC)
        {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let snapshot = SnapshotId { stream, index };
        if image[ORIGIN] != snapshot.origin() {
            image[ORIGIN].copy_from_slice(&snapshot.origin());
            set_checksum(&mut image);
        }
        write_atomically(&*self.disk, &snapshot.file_name(), &image).map(|()| snapshot)
    }

    /// Lists a stream's snapshots, newest first, without verifying them.
    pub fn list(&self, stream: StreamId) -> io::Result<Vec<SnapshotId>> {
        let all = self
            .disk
            .list()?
            .into_iter()
            .rev()
            .filter_map(|name| SnapshotId::from_file_name(&name));
        Ok(all.filter(|snapshot| snapshot.stream == stream).collect())
    }

    /// Returns the newest valid snapshot, skipping and reporting unreadable ones.
    ///
    /// # Errors
    ///
    /// Fails only if the directory cannot be listed.
    pub fn newest(&self, stream: StreamId) -> io::Result<NewestSnapshot> {
        let mut skipped = Vec::new();
        for snapshot in self.list(stream)? {
            match self.read(&snapshot) {
                Ok(image) => {
                    return Ok(NewestSnapshot { snapshot: Some((snapshot, image)), skipped });
                }
                Err(error) => {
                    skipped.push(format!("cannot read {}: {error}", snapshot.file_name()))
                }
            }
        }
        Ok(NewestSnapshot { snapshot: None, skipped })
    }

    /// Reads and verifies a whole snapshot file.
    pub fn read(&self, snapshot: &SnapshotId) -> io::Result<Vec<u8>> {
        let image = read_file(&*self.disk, &snapshot.file_name())?;
        let (header, _) = Header::verify(&image).map_err(io::Error::other)?;
        let expected = Header { index: snapshot.index, exported_from: None };
        if header != expected || image[ORIGIN] != snapshot.origin() {
            return Err(io::Error::other("its stream or index differs from the one in its name"));
        }
        Ok(image)
    }

    /// Returns a snapshot file's total length and up to `len` bytes from `offset`.
    ///
    /// The chunk is not verified: the receiver verifies the assembled snapshot.
    pub fn read_chunk(
        &self,
        snapshot: &SnapshotId,
        offset: u64,
        len: usize,
    ) -> io::Result<(u64, Vec<u8>)> {
        let file = self.disk.open(&snapshot.file_name(), false)?;
        let total = file.size()?;
        let offset = offset.min(total);
        let mut bytes = vec![0; (total - offset).min(len as u64) as usize];
        file.read_at(offset, &mut bytes)?;
        Ok((total, bytes))
    }

    /// Durably removes a stream's snapshots below `index`, including temporary files from failed
    /// saves.
    ///
    /// # Errors
    ///
    /// After an error, only some of them may have been removed.
    pub fn remove_below(&self, stream: StreamId, index: u64) -> io::Result<()> {
        for name in self.disk.list()? {
            let found = SnapshotId::from_file_name(name.strip_suffix(".tmp").unwrap_or(&name));
            if found.is_some_and(|found| found.stream == stream && found.index < index) {
                self.disk.remove(&name)?;
            }
        }
        self.disk.sync_dir()
    }
}
