//! File operations that [`FileStorage`](crate::FileStorage) and
//! [`SnapshotFile`](crate::SnapshotFile) share.

use std::{
    fs::{self, File, Metadata},
    io::{self, ErrorKind, Read, Seek, Write},
    path::Path,
};

/// The kind of a file in seven letters, then its format version.
pub(crate) type Magic = [u8; 8];

/// Returns the size in bytes of a header: the magic, `fields` numbers and a checksum.
pub(crate) const fn header_len(fields: usize) -> u64 {
    8 + 8 * fields as u64 + 4
}

/// Overwrites the header of `file`, and leaves the cursor after it.
pub(crate) fn write_header(mut file: &File, magic: Magic, fields: &[u64]) -> io::Result<()> {
    let mut header = magic.to_vec();
    header.extend(fields.iter().flat_map(|field| field.to_le_bytes()));
    header.extend(crc32c::crc32c(&header).to_le_bytes());
    file.rewind()?;
    file.write_all(&header)
}

/// Verifies the header of `file`, returns its fields, and leaves the cursor after it.
pub(crate) fn read_header<const N: usize>(mut file: &File, magic: Magic) -> io::Result<[u64; N]> {
    let mut header = Vec::new();
    file.rewind()?;
    file.take(header_len(N)).read_to_end(&mut header)?;
    if !header.starts_with(&magic) {
        let reason = "the file has another format or version: check the path";
        return Err(io::Error::new(ErrorKind::InvalidData, reason));
    }
    let (words, checksum) = header.as_chunks::<8>();
    if words.len() != 1 + N || checksum != crc32c::crc32c(words.as_flattened()).to_le_bytes() {
        return Err(corrupt("the header"));
    }
    Ok(std::array::from_fn(|field| u64::from_le_bytes(words[1 + field])))
}

/// Opens `path` for reading and writing. If it is missing, creates it for its owner alone.
pub(crate) fn open_or_create(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.read(true).write(true).create(true).truncate(false).open(path)
}

/// Fails unless `path` still leads to `file`, and the file has the length `len`, if one is given.
pub(crate) fn check_unchanged(file: &File, path: &Path, len: Option<u64>) -> io::Result<()> {
    let own = inode(&file.metadata()?);
    match fs::metadata(path) {
        Ok(found) if inode(&found) == own && len.is_none_or(|len| len == found.len()) => Ok(()),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Err(io::Error::other(
            "the file was removed or replaced while the node was running: start the node only \
             from its original file",
        )),
    }
}

/// Returns what tells a file from its copy.
#[cfg(unix)]
fn inode(metadata: &Metadata) -> (u64, u64) {
    use std::os::unix::fs::MetadataExt;
    (metadata.dev(), metadata.ino())
}

#[cfg(not(unix))]
fn inode(metadata: &Metadata) -> Option<std::time::SystemTime> {
    metadata.created().ok()
}

/// Moves `file` from `temporary` to `path`. A crash leaves either the old or the whole new file.
pub(crate) fn replace(file: &File, temporary: &Path, path: &Path) -> io::Result<()> {
    file.sync_all()?;
    fs::rename(temporary, path)?;
    sync_directory_of(path)
}

/// Makes the name `path` durable.
pub(crate) fn sync_directory_of(path: &Path) -> io::Result<()> {
    File::open(path.with_file_name("."))?.sync_all()
}

/// Returns the error for durable data that has changed.
pub(crate) fn corrupt(part: &str) -> io::Error {
    let reason = format!("{part} is corrupt: check the disk, and keep this node stopped");
    io::Error::new(ErrorKind::InvalidData, reason)
}

/// Runs `operation`, and adds `path` to its error.
pub(crate) fn at<T>(path: &Path, operation: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    operation().map_err(|error| with_path(path, &error))
}

/// Adds `path` to the message of `error`.
pub(crate) fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
