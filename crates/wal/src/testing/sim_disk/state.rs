//! The files of a simulated disk, with their unsynced changes, and what a crash can leave of them.

use std::collections::BTreeMap;
use std::sync::Arc;

/// Sector size in bytes. A crash keeps all, half or none of an unsynced sector write.
pub const SECTOR_LEN: usize = 512;

/// Number of unsynced versions kept per sector. Older versions never survive a crash.
const MAX_VERSIONS: usize = 2;

/// A change to the disk, as recorded in a trace.
#[derive(Clone, Debug)]
pub(super) enum Change {
    Create { name: String },
    Write { inode: u64, offset: usize, data: Arc<[u8]> },
    Sync { inode: u64 },
    FailedSync { inode: u64 },
    Halve { inode: u64 },
    Rename { from: String, to: String },
    Remove { name: String },
    SyncDir,
}

/// A sector with unsynced writes.
#[derive(Clone, Debug, Default)]
pub(super) struct PendingSector {
    pub(super) versions: Vec<Vec<u8>>,
    /// Cleared by a failed sync, after which later syncs skip this sector.
    pub(super) is_dirty: bool,
}

/// The contents of a file, both as a reader sees them and as they survive a crash.
#[derive(Clone, Debug, Default)]
pub(super) struct Inode {
    /// Contents as returned by reads.
    pub(super) cached: Vec<u8>,
    /// Synced contents, padded to whole sectors.
    pub(super) durable: Vec<u8>,
    durable_len: usize,
    pub(super) pending: BTreeMap<usize, PendingSector>,
}

/// A change of the directory that is not yet synced.
#[derive(Clone, Debug)]
enum DirChange {
    Create { name: String, inode: u64 },
    Rename { from: String, to: String, inode: u64 },
    Remove { name: String },
}

/// The files and the directory, with their synced and their unsynced changes.
#[derive(Clone, Debug, Default)]
pub(super) struct DiskState {
    pub(super) inodes: BTreeMap<u64, Inode>,
    pub(super) names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    pending_dir_changes: Vec<DirChange>,
    next_inode: u64,
}

impl Inode {
    fn write(&mut self, offset: usize, data: &[u8]) {
        let end = offset + data.len();
        if self.cached.len() < end {
            self.cached.resize(end, 0);
        }
        self.cached[offset..end].copy_from_slice(data);

        // Each sector that the write touches gets a new version, which a crash may keep.
        for sector in offset / SECTOR_LEN..end.div_ceil(SECTOR_LEN) {
            let start = sector * SECTOR_LEN;
            let stop = (start + SECTOR_LEN).min(self.cached.len());
            let mut bytes = self.cached[start..stop].to_vec();
            bytes.resize(SECTOR_LEN, 0);

            let pending = self.pending.entry(sector).or_default();
            if pending.versions.len() == MAX_VERSIONS {
                pending.versions.remove(0);
            }
            pending.versions.push(bytes);
            pending.is_dirty = true;
        }
    }

    fn sync(&mut self) {
        self.durable_len = self.cached.len();
        self.durable.resize(self.durable_len.div_ceil(SECTOR_LEN) * SECTOR_LEN, 0);

        // A sector that a failed sync has marked clean is not written, and stays pending.
        let durable = &mut self.durable;
        self.pending.retain(|sector, pending| {
            if pending.is_dirty {
                let last = pending.versions.last().expect("a pending sector has a version");
                durable[sector * SECTOR_LEN..][..SECTOR_LEN].copy_from_slice(last);
            }
            !pending.is_dirty
        });
    }

    /// Returns the file's state after a crash. `choose(n)` selects one of `n` outcomes.
    ///
    /// For a sector these are, in order: the old contents, each unsynced version, and the two torn
    /// writes.
    fn crash_image(&self, choose: &mut dyn FnMut(usize) -> usize) -> Self {
        let has_grown = self.durable_len != self.cached.len();
        let len = if has_grown && choose(2) == 1 { self.cached.len() } else { self.durable_len };
        let mut bytes = self.durable.clone();
        bytes.resize(len.div_ceil(SECTOR_LEN) * SECTOR_LEN, 0);

        for (sector, pending) in &self.pending {
            let start = sector * SECTOR_LEN;
            if start >= len {
                break;
            }
            let versions = pending.versions.len();
            let old = &mut bytes[start..start + SECTOR_LEN];
            let last = &pending.versions[versions - 1];
            match choose(versions + 3) {
                0 => {}
                n if n <= versions => old.copy_from_slice(&pending.versions[n - 1]),
                n if n == versions + 1 => {
                    old[..SECTOR_LEN / 2].copy_from_slice(&last[..SECTOR_LEN / 2]);
                }
                _ => old[SECTOR_LEN / 2..].copy_from_slice(&last[SECTOR_LEN / 2..]),
            }
        }

        Self {
            cached: bytes[..len].to_vec(),
            durable: bytes,
            durable_len: len,
            pending: BTreeMap::new(),
        }
    }
}

impl DiskState {
    /// Applies the change. The caller has checked that the files exist.
    pub(super) fn apply(&mut self, change: &Change) {
        match change {
            Change::Create { name } => {
                self.next_inode += 1;
                let inode = self.next_inode;
                self.inodes.insert(inode, Inode::default());
                self.names.insert(name.clone(), inode);
                self.pending_dir_changes.push(DirChange::Create { name: name.clone(), inode });
            }
            Change::Write { inode, offset, data } => self.inode(*inode).write(*offset, data),
            Change::Sync { inode } => self.inode(*inode).sync(),
            Change::FailedSync { inode } => {
                for sector in self.inode(*inode).pending.values_mut() {
                    sector.is_dirty = false;
                }
            }
            Change::Halve { inode } => {
                let file = self.inode(*inode);
                let len = file.cached.len() / 2;
                file.cached.truncate(len);
                file.pending.retain(|sector, _| sector * SECTOR_LEN < len);
                file.sync();
            }
            Change::Rename { from, to } => {
                let inode = self.names.remove(from).expect("the file exists");
                self.names.insert(to.clone(), inode);
                self.pending_dir_changes.push(DirChange::Rename {
                    from: from.clone(),
                    to: to.clone(),
                    inode,
                });
            }
            Change::Remove { name } => {
                self.names.remove(name);
                self.pending_dir_changes.push(DirChange::Remove { name: name.clone() });
            }
            Change::SyncDir => {
                self.pending_dir_changes.clear();
                self.durable_names = self.names.clone();
                // A removed file may still be open, so inodes are kept until a crash.
            }
        }
    }

    pub(super) fn inode(&mut self, inode: u64) -> &mut Inode {
        self.inodes.get_mut(&inode).expect("inodes live until a crash")
    }

    /// Returns a crash image. `choose(n)` selects one of `n` outcomes for each unsynced change; 0
    /// loses the change.
    pub(super) fn crash_image(&self, choose: &mut dyn FnMut(usize) -> usize) -> Self {
        let mut names = self.durable_names.clone();
        for change in &self.pending_dir_changes {
            if choose(2) == 0 {
                continue;
            }
            match change {
                DirChange::Create { name, inode } => {
                    names.insert(name.clone(), *inode);
                }
                DirChange::Rename { from, to, inode } => {
                    if names.get(from) == Some(inode) {
                        names.remove(from);
                    }
                    names.insert(to.clone(), *inode);
                }
                DirChange::Remove { name } => {
                    names.remove(name);
                }
            }
        }

        // Only a file that still has a name survives.
        let mut inodes = BTreeMap::new();
        for inode in names.values() {
            if !inodes.contains_key(inode)
                && let Some(old) = self.inodes.get(inode)
            {
                inodes.insert(*inode, old.crash_image(choose));
            }
        }

        Self {
            inodes,
            durable_names: names.clone(),
            names,
            pending_dir_changes: Vec::new(),
            next_inode: self.next_inode,
        }
    }

    pub(super) fn used_bytes(&self) -> u64 {
        let files = self.names.values().filter_map(|inode| self.inodes.get(inode));
        files.map(|file| file.cached.len() as u64).sum()
    }
}

/// Returns which of a change's `n` crash outcomes keeps it intact.
///
/// A directory change or a file length has two outcomes: lost and kept. A sector has more: the last
/// two are torn writes, and the one before them is the newest version. See `Inode::crash_image`.
pub(super) fn newest_outcome(n: usize) -> usize {
    if n > 2 { n - 3 } else { n - 1 }
}
