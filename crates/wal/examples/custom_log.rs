//! A custom `Log` that appends to one plain file and syncs inside `submit`.
//!
//! `PlainLog` passes the conformance suite: durable records survive power loss in order, and LSNs
//! have no gaps. It is simpler than `wal::FileLog` in four ways:
//!
//! - It has one stream and no node identity, so it accepts another node's file.
//! - `submit` blocks the calling thread until the sync completes.
//! - Space is reclaimed only by rewriting the whole file when it is opened.
//! - Recovery stops at the first invalid record. It cannot distinguish corruption from a torn tail,
//!   so a bad disk can silently lose acknowledged records.
//!
//! Run with `cargo run -p wal --example custom_log`.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::task::{Context, Poll};

use protocol::{Log, Lsn};
use wal::{Disk, DiskFile, RealDisk, SimDisk, conformance};
use wal::{read_file, write_atomically};

const FILE_NAME: &str = "plain-log";
const MAGIC: [u8; 8] = *b"PLAINLOG";
const RECORD: u8 = 0;
const TRUNCATE: u8 = 1;

/// A file of frames: a 4-byte length, a 1-byte kind, the payload and a 4-byte running checksum.
pub(crate) struct PlainLog {
    file: Arc<dyn DiskFile>,
    disk: Arc<dyn Disk>,
    checksum: u32,
    queued: Vec<u8>,
    appended: Lsn,
    durable: Lsn,
    reported: Lsn,
    failure: Option<ErrorKind>,
}

fn write_frame(checksum: &mut u32, kind: u8, payload: &[u8], buffer: &mut Vec<u8>) {
    let start = buffer.len();
    let length = u32::try_from(payload.len()).expect("records are smaller than 4 GiB");
    buffer.extend_from_slice(&length.to_le_bytes());
    buffer.push(kind);
    buffer.extend_from_slice(payload);
    *checksum = crc32c::crc32c_append(*checksum, &buffer[start..]);
    buffer.extend_from_slice(&checksum.to_le_bytes());
}

/// Returns the kind, payload and end offset of the frame at `offset`, if it is valid.
fn read_frame<'a>(
    bytes: &'a [u8],
    offset: usize,
    checksum: &mut u32,
) -> Option<(u8, &'a [u8], usize)> {
    let length = u32::from_le_bytes(bytes.get(offset..offset + 4)?.try_into().ok()?) as usize;
    let end = (offset + 5).checked_add(length)?;
    let sum = crc32c::crc32c_append(*checksum, bytes.get(offset..end)?);
    if bytes.get(end..end + 4)? != sum.to_le_bytes() {
        return None;
    }
    *checksum = sum;
    Some((bytes[offset + 4], &bytes[offset + 5..end], end + 4))
}

impl PlainLog {
    /// Opens or creates the log. Also returns the first retained LSN and the records from there on.
    pub(crate) fn open(disk: Arc<dyn Disk>) -> io::Result<(Self, Lsn, Vec<Vec<u8>>)> {
        let old = match read_file(&*disk, FILE_NAME) {
            Err(error) if error.kind() == ErrorKind::NotFound => MAGIC.to_vec(),
            read => read?,
        };
        if !old.starts_with(&MAGIC) {
            return Err(io::Error::new(
                ErrorKind::InvalidData,
                "not a plain log: wrong magic bytes",
            ));
        }
        let (mut records, mut first, mut first_needed) = (Vec::new(), 1, 1);
        let (mut offset, mut checksum) = (MAGIC.len(), 0);
        while let Some((kind, payload, end)) = read_frame(&old, offset, &mut checksum) {
            match kind {
                TRUNCATE => {
                    let lsn = payload.try_into().map_or(0, u64::from_le_bytes);
                    first_needed = first_needed.max(lsn);
                }
                _ => records.push(payload.to_vec()),
            }
            // A truncation frame before the first record gives that record's LSN.
            if records.is_empty() {
                first = first_needed;
            }
            offset = end;
        }
        let truncated = (first_needed - first).min(records.len() as u64);
        records.drain(..truncated as usize);
        first += truncated;
        // Rewrite the file so that leftovers of a torn tail can never be parsed as a record.
        let (mut contents, mut checksum) = (MAGIC.to_vec(), 0);
        write_frame(&mut checksum, TRUNCATE, &first.to_le_bytes(), &mut contents);
        records.iter().for_each(|record| write_frame(&mut checksum, RECORD, record, &mut contents));
        write_atomically(&*disk, FILE_NAME, &contents)?;
        let (file, last) = (disk.open(FILE_NAME, false)?, Lsn(first + records.len() as u64 - 1));
        let log = Self {
            file,
            disk,
            checksum,
            queued: Vec::new(),
            appended: last,
            durable: last,
            reported: last,
            failure: None,
        };
        Ok((log, Lsn(first), records))
    }
}

impl Log for PlainLog {
    fn append(&mut self, record: &[u8]) {
        write_frame(&mut self.checksum, RECORD, record, &mut self.queued);
        self.appended.0 += 1;
    }

    fn submit(&mut self) {
        // After an error the file's contents are unknown, so nothing more is written.
        if self.queued.is_empty() || self.failure.is_some() {
            return;
        }
        let written = self.file.size().and_then(|end| self.file.write_at(end, &self.queued));
        // A write to a removed file succeeds too.
        match written.and_then(|()| self.file.sync()).and_then(|()| self.disk.check_files()) {
            Ok(()) => self.durable = self.appended,
            Err(error) => self.failure = Some(error.kind()),
        }
        self.queued.clear();
    }

    fn poll_durable(&mut self, _: &mut Context<'_>) -> Poll<io::Result<Lsn>> {
        // No waker is needed: only `submit` changes the result, and the caller polls after it.
        match self.failure {
            Some(kind) => Poll::Ready(Err(kind.into())),
            None if self.durable == self.reported => Poll::Pending,
            None => {
                self.reported = self.durable;
                Poll::Ready(Ok(self.reported))
            }
        }
    }

    fn truncate_prefix(&mut self, first_needed: Lsn) {
        // Written with the next `submit`. Losing it only retains more records than needed.
        write_frame(&mut self.checksum, TRUNCATE, &first_needed.0.to_le_bytes(), &mut self.queued);
    }
}

fn main() -> io::Result<()> {
    let is_persistent = true;
    let dir = tempfile::tempdir()?;
    let open_disk = || RealDisk::open(dir.path()).expect("lock directory");
    conformance::check_log(
        || PlainLog::open(Arc::new(open_disk())).expect("open log"),
        is_persistent,
    );
    println!("real disk: conformance suite passed");
    let (disk, mut crashes) = (SimDisk::new(), 0);
    let mut crash_and_reopen = || {
        let seed = crashes;
        disk.crash(seed);
        crashes += 1;
        PlainLog::open(Arc::new(disk.clone())).expect("open log")
    };
    conformance::check_log(&mut crash_and_reopen, is_persistent);
    println!("simulated disk: conformance suite passed across {crashes} crashes");
    Ok(())
}
