//! The hardware below an implementation under test.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use crate::testing::sim_disk::{DiskFault, FaultKind};
use crate::{Disk, SimDisk};

/// The time for which the operation that meets a power cut hangs before it fails. If a writer
/// thread has reported a record durable too early, the suite sees that before the error hides it.
const CUT_DELAY: Duration = Duration::from_millis(2);

/// The most attempts to copy a directory while another thread changes it.
const MAX_COPY_ATTEMPTS: usize = 1000;

/// The place where an implementation keeps its files during a suite. The default value is empty.
///
/// [`SimDisk`] and [`Directory`] are media. Implement this trait to use another simulator.
pub trait Medium: Default {
    /// The number of seeds that a suite runs.
    const SEEDS: u64;

    /// Lets that many more `operations` succeed, and fails all later ones.
    fn cut_after(&self, operations: u64);

    /// Returns whether an operation has failed because of [`cut_after`](Self::cut_after).
    fn is_cut(&self) -> bool;

    /// Returns a working copy of the present state. With `power_loss`, that seed decides which
    /// unsynced changes survive. Without it, only the process dies, and they stay unsynced.
    fn restart(&self, power_loss: Option<u64>) -> Self;

    /// Returns the name of each file, with a copy of the medium that lacks this file.
    fn without_each_file(&self) -> Vec<(String, Self)>;
}

impl Medium for SimDisk {
    const SEEDS: u64 = 24;

    fn cut_after(&self, after: u64) {
        self.delay_next_fault(CUT_DELAY);
        self.inject_fault(DiskFault { op: None, after, kind: FaultKind::Eio, is_permanent: true });
    }

    fn is_cut(&self) -> bool {
        self.has_fault_fired()
    }

    fn restart(&self, power_loss: Option<u64>) -> Self {
        match power_loss {
            Some(seed) => self.crash_image(seed),
            None => self.unsynced_copy(),
        }
    }

    fn without_each_file(&self) -> Vec<(String, Self)> {
        let whole = self.synced_copy();
        let mut copies = Vec::new();
        for name in whole.list().expect("a copy has no faults") {
            let copy = whole.synced_copy();
            copy.remove(&name).expect("the file is listed");
            copies.push((name, copy));
        }
        copies
    }
}

/// A temporary directory, for implementations that open their files by path.
///
/// It cannot lose power. A restart copies the files under the live instance between two calls, as
/// if the process were killed. **A missing sync therefore goes unnoticed.**
#[derive(Debug)]
pub struct Directory(tempfile::TempDir);

/// The contents of files, by their paths relative to a directory.
type Files = BTreeMap<PathBuf, Vec<u8>>;

impl Directory {
    /// Returns the path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    fn read(&self) -> io::Result<Files> {
        let mut files = Files::new();
        let mut folders = vec![PathBuf::new()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(self.path().join(&folder))? {
                let name = folder.join(entry?.file_name());
                let path = self.path().join(&name);
                if path.is_dir() {
                    folders.push(name);
                } else {
                    files.insert(name, fs::read(path)?);
                }
            }
        }
        Ok(files)
    }

    /// Reads until two passes agree, so that the result is the state of one moment.
    fn files(&self) -> Files {
        for _ in 0..MAX_COPY_ATTEMPTS {
            if let Ok(first) = self.read()
                && let Ok(second) = self.read()
                && first == second
            {
                return first;
            }
        }
        panic!("the files never stop changing");
    }

    /// Creates a new directory that holds `files`.
    fn with<'a>(files: impl Iterator<Item = (&'a PathBuf, &'a Vec<u8>)>) -> Self {
        let copy = Self::default();
        for (name, bytes) in files {
            let path = copy.path().join(name);
            if let Some(folder) = path.parent() {
                fs::create_dir_all(folder).expect("a temporary file");
            }
            fs::write(path, bytes).expect("a temporary file");
        }
        copy
    }
}

impl Default for Directory {
    fn default() -> Self {
        Self(tempfile::tempdir().expect("a temporary directory"))
    }
}

impl Medium for Directory {
    const SEEDS: u64 = 2;

    fn cut_after(&self, _: u64) {}

    fn is_cut(&self) -> bool {
        false
    }

    fn restart(&self, _: Option<u64>) -> Self {
        Self::with(self.files().iter())
    }

    fn without_each_file(&self) -> Vec<(String, Self)> {
        let files = self.files();
        let without = |lost: &PathBuf| Self::with(files.iter().filter(|(name, _)| *name != lost));
        files.keys().map(|lost| (lost.display().to_string(), without(lost))).collect()
    }
}
