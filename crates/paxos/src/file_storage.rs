//! A node's log in one plain file.
//!
//! ```text
//! header:      magic (8) | durable mark (8) | checksum (4)
//! each record: checksum (4) | length (4) | number (8) | data
//! ```
//!
//! The *durable mark* is the length of the file at an earlier sync. An invalid record after the
//! mark is a torn tail, and is dropped. One before the mark is corruption: dropping it could undo a
//! vote.

use std::{
    collections::VecDeque,
    fs::{File, TryLockError},
    io::{self, ErrorKind, Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
};

use crate::{Storage, StoredRecord, files};

const MAGIC: files::Magic = *b"PAXOSlg\x01";
/// The size of the file's header, in bytes.
const HEADER_LEN: u64 = files::header_len(1);
/// The size of a record without its data, in bytes.
const RECORD_HEADER_LEN: usize = 16;
/// The fewest bytes that a rewrite of the file must free.
const MIN_FREED_BYTES: u64 = 64 << 10;

/// A [`Storage`] that appends records to one file, with one sync for each write.
///
/// A crash or power loss alone never loses an acknowledged vote: `load` drops only an unfinished
/// write, whose votes were not sent. The disk must write each sector completely or not at all.
///
/// If the disk damages a finished write, `load` fails. One double fault goes unnoticed: the power
/// fails, and the disk also damages the last finished write. That write then looks unfinished, and
/// its votes are lost.
///
/// Only its owner can read the file. If another program removes or replaces it, the next `write` or
/// `check` fails.
///
/// Once half of the file is no longer needed, a write copies the rest to a new file while the node
/// waits. `WalStorage` (feature `wal`) has no such pause.
#[derive(Debug)]
pub struct FileStorage {
    path: PathBuf,
    /// The log, locked. A separate lock file could be removed.
    file: File,
    /// The number and the file offset of each record that is still needed.
    offsets: VecDeque<(u64, u64)>,
    /// The length of the file. `None` before `load` and after a failed write.
    len: Option<u64>,
}

impl FileStorage {
    /// Opens or creates the file `path` in an existing directory. The storage also creates
    /// `<path>.new`. Do not create `path` yourself: `load` refuses an empty file.
    /// If the directory is new, sync its parent first, so that it survives a power loss.
    ///
    /// # Errors
    ///
    /// If the file cannot be opened, or another `FileStorage` has it open.
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        // The program may change its working directory before the file is rewritten.
        let path = &std::path::absolute(path)?;
        files::at(path, || {
            let file = open(path)?;
            Ok(Self { path: path.to_owned(), file, offsets: VecDeque::new(), len: None })
        })
    }

    fn recover(&mut self) -> io::Result<Vec<StoredRecord>> {
        files::check_unchanged(&self.file, &self.path, None)?;
        let [mark] = files::read_header(&self.file, MAGIC)?;
        let mut bytes = vec![0; HEADER_LEN as usize];
        self.file.read_to_end(&mut bytes)?;
        let (mut records, mut end) = (Vec::new(), HEADER_LEN as usize);
        self.offsets.clear();
        while let Some(record) = decode(&bytes[end..]) {
            self.offsets.push_back((record.number, end as u64));
            end += RECORD_HEADER_LEN + record.data.len();
            records.push(record);
        }
        if (end as u64) < mark {
            return Err(files::corrupt(&format!("the record at byte {end}")));
        }
        self.file.set_len(end as u64)?;
        // The node will rely on all loaded records. After a failed sync, those after the mark may
        // exist only in the page cache, and a second sync would skip them. So write them again.
        let start = mark.clamp(HEADER_LEN, end as u64);
        let len = self.write_at(start, &bytes[start as usize..end])?;
        files::sync_directory_of(&self.path)?;
        self.len = Some(len);
        Ok(records)
    }

    fn append(&mut self, records: &[StoredRecord], first_needed: u64) -> io::Result<()> {
        let start =
            self.len.take().ok_or_else(|| io::Error::other("call `load` before `write`"))?;
        files::check_unchanged(&self.file, &self.path, Some(start))?;
        let mut bytes = Vec::new();
        for record in records {
            self.offsets.push_back((record.number, start + bytes.len() as u64));
            encode(record, &mut bytes)?;
        }
        let mut len = self.write_at(start, &bytes)?;

        while self.offsets.pop_front_if(|(number, _)| *number < first_needed).is_some() {}
        let needed_from = self.offsets.front().map_or(len, |(_, offset)| *offset);
        let freed = needed_from - HEADER_LEN;
        if freed >= MIN_FREED_BYTES.max(len / 2) {
            self.file.seek(SeekFrom::Start(needed_from))?;
            self.file = replace(&self.path, lock_temporary(&self.path)?, &self.file)?;
            self.offsets.iter_mut().for_each(|(_, offset)| *offset -= freed);
            len -= freed;
        }
        self.len = Some(len);
        Ok(())
    }

    /// Durably writes the end of the file, and returns the file's length.
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<u64> {
        self.file.seek(SeekFrom::Start(offset))?;
        self.file.write_all(bytes)?;
        self.file.sync_data()?;
        // The mark needs no sync of its own: the previous mark is still true.
        let len = offset + bytes.len() as u64;
        files::write_header(&self.file, MAGIC, &[len])?;
        Ok(len)
    }
}

impl Storage for FileStorage {
    fn load(&mut self) -> io::Result<Vec<StoredRecord>> {
        self.recover().map_err(|error| files::with_path(&self.path, &error))
    }

    fn write(&mut self, records: &[StoredRecord], first_needed: u64) -> io::Result<()> {
        self.append(records, first_needed).map_err(|error| files::with_path(&self.path, &error))
    }

    fn check(&mut self) -> io::Result<()> {
        files::at(&self.path, || files::check_unchanged(&self.file, &self.path, self.len))
    }
}

impl Drop for FileStorage {
    fn drop(&mut self) {
        // Closing is not enough: a child process that is just starting shares the lock.
        let _ = self.file.unlock();
    }
}

/// Opens or creates the log, and locks it.
fn open(path: &Path) -> io::Result<File> {
    if !path.try_exists()? {
        let temporary = lock_temporary(path)?;
        // Another node may have created the log meanwhile.
        if !path.try_exists()? {
            return replace(path, temporary, io::empty());
        }
    }
    lock(File::options().read(true).write(true).open(path)?, path)
}

/// Locks `file`, which was opened at `path`.
fn lock(file: File, path: &Path) -> io::Result<File> {
    match file.try_lock() {
        Err(TryLockError::Error(error)) => Err(error),
        // The holder of the lock may have replaced the file after it was opened here.
        Ok(()) if files::check_unchanged(&file, path, None).is_ok() => Ok(file),
        _ => Err(io::Error::new(
            ErrorKind::ResourceBusy,
            "another node uses this file: stop that node, or choose another path",
        )),
    }
}

/// Opens the file that is to replace `path`. It is locked first, so that the log always is.
fn lock_temporary(path: &Path) -> io::Result<File> {
    let temporary = path.with_added_extension("new");
    lock(files::open_or_create(&temporary)?, &temporary)
}

/// Writes the encoded `records` to the temporary `file`, and atomically moves it to `path`.
fn replace(path: &Path, mut file: File, mut records: impl Read) -> io::Result<File> {
    file.set_len(0)?;
    file.seek(SeekFrom::Start(HEADER_LEN))?;
    let len = HEADER_LEN + io::copy(&mut records, &mut file)?;
    files::write_header(&file, MAGIC, &[len])?;
    files::replace(&file, &path.with_added_extension("new"), path)?;
    Ok(file)
}

fn encode(record: &StoredRecord, bytes: &mut Vec<u8>) -> io::Result<()> {
    let start = bytes.len();
    bytes.extend([0; 4]);
    bytes.extend(u32::try_from(record.data.len()).map_err(io::Error::other)?.to_le_bytes());
    bytes.extend(record.number.to_le_bytes());
    bytes.extend_from_slice(&record.data);
    let (checksum, checked) = bytes[start..].split_at_mut(4);
    checksum.copy_from_slice(&crc32c::crc32c(checked).to_le_bytes());
    Ok(())
}

/// Returns the record at the start of `bytes`, if it is complete and intact.
fn decode(bytes: &[u8]) -> Option<StoredRecord> {
    let (checksum, rest) = bytes.split_first_chunk()?;
    let (len, rest) = rest.split_first_chunk()?;
    let (number, rest) = rest.split_first_chunk()?;
    let data = rest.get(..u32::from_le_bytes(*len) as usize)?;
    (crc32c::crc32c(&bytes[4..RECORD_HEADER_LEN + data.len()]) == u32::from_le_bytes(*checksum))
        .then(|| StoredRecord { number: u64::from_le_bytes(*number), data: data.to_vec() })
}
