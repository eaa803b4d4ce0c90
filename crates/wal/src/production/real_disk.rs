//! [`RealDisk`], the [`Disk`] that is a directory of the file system.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};

use crate::OpenError;
use crate::disk::{Disk, DiskFile, DiskUsage, FileUsage, replaced};

/// Bytes that [`RealDisk`] frees at once when it removes a file gradually.
const REMOVAL_STEP_BYTES: u64 = 8 << 20;

/// A directory in the file system, locked against other processes until this value is dropped.
///
/// Only their owner can read the files and directories that it creates.
#[derive(Debug)]
pub struct RealDisk {
    /// Absolute, because the program may change its working directory.
    dir: PathBuf,
    /// The path as the caller gave it, for messages.
    location: String,
    /// `None` if read-only.
    lock: Option<DirectoryLock>,
    /// The files that were opened, by name. Locked during each change of the directory.
    opened: Mutex<BTreeMap<String, Inode>>,
}

/// The lock of a directory. The operating system releases the lock if the process dies.
#[derive(Debug)]
struct DirectoryLock {
    /// The locked directory itself, because a lock file could be removed.
    directory: File,
    inode: Inode,
}

/// The device and the inode number, which tell a file from its copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Inode {
    device: u64,
    number: u64,
}

fn inode(metadata: &Metadata) -> Inode {
    Inode { device: metadata.dev(), number: metadata.ino() }
}

/// Fails unless `path`, which the error calls `name`, still leads to `expected`.
fn check_inode(path: &Path, name: &str, expected: Inode) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(metadata) if inode(&metadata) == expected => Ok(()),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Err(replaced(name)),
    }
}

impl RealDisk {
    /// Opens and locks the existing directory `dir`.
    ///
    /// # Errors
    ///
    /// [`OpenError::Empty`] if it does not exist, [`OpenError::Locked`] if it is already locked.
    pub fn open(dir: &Path) -> Result<Self, OpenError> {
        let location = dir.display().to_string();
        if !dir.is_dir() {
            return Err(OpenError::Empty { dir: format!("directory {location}") });
        }
        let dir = std::path::absolute(dir).map_err(OpenError::io(&location, "resolve the path"))?;

        let directory = File::open(&dir).map_err(OpenError::io(&location, "open the directory"))?;
        let metadata =
            directory.metadata().map_err(OpenError::io(&location, "open the directory"))?;
        match directory.try_lock() {
            Ok(()) => {
                let lock = DirectoryLock { directory, inode: inode(&metadata) };
                Ok(Self { dir, location, lock: Some(lock), opened: Mutex::default() })
            }
            Err(TryLockError::WouldBlock) => {
                Err(OpenError::Locked { dir: format!("directory {location}") })
            }
            Err(TryLockError::Error(error)) => {
                Err(OpenError::io(&location, "lock the directory")(error))
            }
        }
    }

    /// Creates `dir` and any missing parents, then calls [`open`](Self::open).
    pub fn create(dir: &Path) -> Result<Self, OpenError> {
        let location = dir.display().to_string();
        let parents = parents_to_sync(dir);
        let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        created.map_err(OpenError::io(&location, "create the directory"))?;

        for parent in parents {
            File::open(parent)
                .and_then(|directory| directory.sync_all())
                .map_err(OpenError::io(&location, "sync the parent directory"))?;
        }
        Self::open(dir)
    }

    /// Opens `dir` without locking it. All writes fail.
    #[must_use]
    pub fn read_only(dir: &Path) -> Self {
        let location = dir.display().to_string();
        // If the path is unusable, the first read reports it.
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
        Self { dir, location, lock: None, opened: Mutex::default() }
    }

    /// Fails unless the path still leads to the locked directory. Another process may have locked
    /// a directory that has replaced it.
    fn check_writable(&self) -> io::Result<()> {
        let Some(lock) = &self.lock else {
            let reason = "the directory was opened read-only";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
        };
        check_inode(&self.dir, "the directory", lock.inode)
    }

    fn opened(&self) -> MutexGuard<'_, BTreeMap<String, Inode>> {
        self.opened.lock()
    }
}

/// Returns the directories to sync after creating `dir`: its ancestors, up to the first one that
/// already exists. A new directory is durable only once its parent is synced.
fn parents_to_sync(dir: &Path) -> Vec<&Path> {
    let mut parents = Vec::new();
    for parent in dir.ancestors().skip(1) {
        let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
        parents.push(parent);
        if parent.exists() {
            break;
        }
    }
    parents
}

/// Frees most of a file in steps, and leaves the disk idle for half of the time. On ext4 with
/// `discard`, freeing 800 MiB at once blocks all syncs for up to half a second.
fn shrink(path: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    // Another link to the file may be a backup.
    if metadata.nlink() > 1 {
        return Ok(());
    }
    let file = OpenOptions::new().write(true).open(path)?;
    for step in (1..metadata.len().div_ceil(REMOVAL_STEP_BYTES)).rev() {
        let started = Instant::now();
        file.set_len(step * REMOVAL_STEP_BYTES)?;
        file.sync_data()?;
        std::thread::sleep(started.elapsed());
    }
    Ok(())
}

impl Drop for RealDisk {
    fn drop(&mut self) {
        // Closing the file is not enough. A child process that another thread is starting shares
        // the descriptor until its `exec`, and would keep the directory locked until then.
        if let Some(lock) = &self.lock {
            let _ = lock.directory.unlock();
        }
    }
}

impl Disk for RealDisk {
    fn location(&self) -> String {
        format!("directory {}", self.location)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            // Symbolic links are listed: a log without its newest segment would appear intact.
            if entry.file_type()?.is_dir() {
                continue;
            }
            // This crate creates only UTF-8 names, so other files are ignored.
            if let Ok(name) = entry.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.dir.join(name);
        if self.lock.is_none() {
            return Ok(Arc::new(File::open(path)?));
        }

        self.check_writable()?;
        let mut opened = self.opened();
        let file = File::options().read(true).write(true).open(path)?;
        // A known file keeps its first inode, so that `check_files` notices a replacement.
        if !opened.contains_key(name) {
            opened.insert(name.to_owned(), inode(&file.metadata()?));
        }
        Ok(Arc::new(file))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.dir.join(name);
        self.check_writable()?;
        let mut opened = self.opened();
        let file =
            File::options().read(true).write(true).create_new(true).mode(0o600).open(path)?;
        opened.insert(name.to_owned(), inode(&file.metadata()?));
        Ok(Arc::new(file))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.check_writable()?;
        let mut opened = self.opened();
        fs::rename(self.dir.join(from), self.dir.join(to))?;
        match opened.remove(from) {
            Some(inode) => opened.insert(to.to_owned(), inode),
            None => opened.remove(to),
        };
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.check_writable()?;
        let mut opened = self.opened();
        opened.remove(name);
        fs::remove_file(self.dir.join(name))
    }

    fn remove_gradually(&self, name: &str) -> io::Result<()> {
        self.check_writable()?;
        // If this fails, the removal frees the rest at once.
        let _ = shrink(&self.dir.join(name));
        self.remove(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        File::open(&self.dir)?.sync_all()
    }

    fn usage(&self) -> Option<DiskUsage> {
        // Some file systems report no size at all.
        let stats = rustix::fs::statvfs(&self.dir).ok()?;
        if stats.f_blocks == 0 {
            return None;
        }

        let mut files = Vec::new();
        for name in self.list().ok()? {
            if let Ok(metadata) = fs::metadata(self.dir.join(&name)) {
                files.push(FileUsage { name, len: metadata.len() });
            }
        }
        Some(DiskUsage { free_bytes: stats.f_bavail.saturating_mul(stats.f_frsize), files })
    }

    fn check_files(&self) -> io::Result<()> {
        let Some(lock) = &self.lock else { return Ok(()) };
        check_inode(&self.dir, "the directory", lock.inode)?;

        // The log must not wait while another thread removes a large file. It checks again soon.
        let Some(opened) = self.opened.try_lock() else { return Ok(()) };
        for (name, inode) in opened.iter() {
            // Nothing relies on an unfinished file.
            if !name.ends_with(".tmp") {
                check_inode(&self.dir.join(name), name, *inode)?;
            }
        }
        Ok(())
    }
}

impl DiskFile for File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.write_all_at(data, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::{Path, RealDisk, parents_to_sync};

    #[test]
    fn parent_of_every_new_directory_is_synced() {
        assert_eq!(parents_to_sync(Path::new("n1")), [Path::new(".")]);
        assert_eq!(parents_to_sync(Path::new("a/b/c")), ["a/b", "a", "."].map(Path::new));
        assert_eq!(parents_to_sync(Path::new("/dev/a/b")), ["/dev/a", "/dev"].map(Path::new));
    }

    #[test]
    fn drop_unlocks_despite_inherited_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path()).unwrap();
        let _inherited = disk.lock.as_ref().unwrap().directory.try_clone().unwrap();
        drop(disk);
        RealDisk::open(dir.path()).unwrap();
    }
}
