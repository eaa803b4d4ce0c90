//! The file system interface of the log, implemented by [`RealDisk`](crate::RealDisk) and
//! `SimDisk`.

use std::io;
use std::sync::Arc;

/// A flat directory of files.
pub trait Disk: Send + Sync {
    /// Describes the disk for error messages, such as "directory /var/lib/synod".
    fn location(&self) -> String;

    /// Returns the names of all files, sorted.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Opens an existing file for reading and writing.
    ///
    /// # Errors
    ///
    /// `NotFound` if the file is missing.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;

    /// Creates an empty file, and opens it for reading and writing.
    ///
    /// # Errors
    ///
    /// `AlreadyExists` if the file exists.
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;

    /// Atomically renames `from` to `to`, replacing any existing file.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes the file's directory entry.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Removes a large file in steps, so that other files can sync in between. A crash may leave
    /// the first part of the file.
    ///
    /// # Errors
    ///
    /// `NotFound` if the file is missing.
    fn remove_gradually(&self, name: &str) -> io::Result<()> {
        self.remove(name)
    }

    /// Makes all earlier creations, renames and removals durable.
    ///
    /// # Errors
    ///
    /// After an error, none of them can be assumed durable.
    fn sync_dir(&self) -> io::Result<()>;

    /// Measures the free and used space. If this returns `None`, the disk counts as unlimited.
    fn usage(&self) -> Option<DiskUsage> {
        None
    }

    /// Checks that the files that were opened through this value are still on the disk.
    ///
    /// # Errors
    ///
    /// If another program has removed or replaced one. Writes to it succeed, but a restart would
    /// not find them.
    fn check_files(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the error for a file or directory that another program has changed.
pub(crate) fn replaced(name: &str) -> io::Error {
    io::Error::other(format!("{name} was removed or replaced while the node was running"))
}

/// The free and used space of a [`Disk`].
#[derive(Clone, Debug)]
pub struct DiskUsage {
    /// The bytes that can still be written.
    pub free_bytes: u64,
    /// The space that each file takes.
    pub files: Vec<FileUsage>,
}

/// The space that one file takes.
#[derive(Clone, Debug)]
pub struct FileUsage {
    /// The name of the file.
    pub name: String,
    /// The length in bytes.
    pub len: u64,
}

/// An open file. The handle remains valid when the file is renamed.
pub trait DiskFile: Send + Sync {
    /// Returns the length in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Fills `buffer` with the bytes at `offset`.
    ///
    /// # Errors
    ///
    /// `UnexpectedEof` if the file is too short.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Writes all of `data` at `offset`, extending the file if necessary.
    ///
    /// A crash before the next [`sync`](Self::sync) may leave any content in the bytes that change.
    ///
    /// # Errors
    ///
    /// After an error, any part of `data` may have been written.
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;

    /// Makes the file's contents and length durable.
    ///
    /// # Errors
    ///
    /// After an error, nothing written since the last successful sync can be assumed durable, even
    /// if a retry succeeds.
    fn sync(&self) -> io::Result<()>;
}

/// Reads the entire file `name`.
pub fn read_file(disk: &dyn Disk, name: &str) -> io::Result<Vec<u8>> {
    let file = disk.open(name)?;
    let size = usize::try_from(file.size()?).map_err(io::Error::other)?;
    let mut bytes = vec![0; size];
    file.read_at(0, &mut bytes)?;
    Ok(bytes)
}

/// Atomically and durably replaces the contents of the file `name`.
///
/// Writes, syncs and reads back a temporary file, renames it, and syncs the directory.
///
/// # Errors
///
/// After an error, the file has either its old or its new contents.
pub fn write_atomically(disk: &dyn Disk, name: &str, bytes: &[u8]) -> io::Result<()> {
    let temporary = format!("{name}.tmp");
    // An earlier attempt may have left its temporary file.
    if let Err(error) = disk.remove(&temporary)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }

    let file = disk.create(&temporary)?;
    file.write_at(0, bytes)?;
    file.sync()?;
    // Detect a lost write now, while the data that this file replaces still exists.
    if read_file(disk, &temporary)? != bytes {
        return Err(io::Error::other("the file differs from what was written to it"));
    }

    disk.rename(&temporary, name)?;
    disk.sync_dir()
}
