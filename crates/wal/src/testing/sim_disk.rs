//! An in-memory disk with fault injection and simulated power loss.
//!
//! A *crash image* is one state that the disk can have after power loss:
//!
//! - Each unsynced sector is independently old, new or half of each.
//! - Each unsynced creation, rename or removal is independently kept or lost.
//! - Pages of a failed sync stay readable, but later syncs skip them, as on Linux.
//! - A file that was being removed gradually may have only its first half.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use protocol::Rng;

use crate::disk::{DiskUsage, FileUsage};
use crate::{Disk, DiskFile};

/// A kind of disk operation that a fault can target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskOp {
    /// Listing the directory.
    List,
    /// Opening an existing file.
    Open,
    /// Creating a file.
    Create,
    /// Reading a file's contents or length.
    Read,
    /// Writing bytes.
    Write,
    /// Syncing a file.
    Sync,
    /// Renaming a file.
    Rename,
    /// Removing a file.
    Remove,
    /// Syncing the directory.
    SyncDir,
}

/// The way in which an operation fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// An I/O error (`EIO`).
    Eio,
    /// No space is left (`ENOSPC`).
    Enospc,
    /// Half of the bytes are written before an error. Acts as `Eio` for other operations.
    ShortWrite,
    /// Like `ShortWrite`, but random parts are written, perhaps all or none. The bytes are the seed.
    ScatteredWrite,
}

/// A fault to inject.
#[derive(Clone, Copy, Debug)]
pub struct DiskFault {
    /// Targeted operation, or `None` for all operations.
    pub op: Option<DiskOp>,
    /// Number of targeted operations that succeed before the fault fires.
    pub after: u64,
    /// The error to produce.
    pub kind: FaultKind,
    /// Whether all later targeted operations fail too.
    pub is_permanent: bool,
}

#[derive(Debug, Default)]
struct Inner {
    state: DiskState,
    trace: Option<Trace>,
    faults: Vec<DiskFault>,
    quota: Option<u64>,
    has_fault_fired: bool,
    /// The time for which the next fault hangs before it fails.
    fault_delay: Option<Duration>,
    /// Number of crashes so far. File handles of earlier generations are invalid.
    generation: u64,
}

/// A simulated disk. Clones refer to the same disk.
#[derive(Clone, Debug, Default)]
pub struct SimDisk(Arc<Mutex<Inner>>);

struct SimFile {
    disk: SimDisk,
    inode: u64,
    generation: u64,
}

impl SimDisk {
    /// Creates an empty disk.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    fn from_state(state: DiskState) -> Self {
        Self(Arc::new(Mutex::new(Inner { state, ..Inner::default() })))
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Simulates power loss, with `seed` deciding which unsynced changes survive. Invalidates open
    /// files and discards injected faults and the trace.
    pub fn crash(&self, seed: u64) {
        let image = self.crash_image(seed);
        let mut inner = self.inner();
        let state = std::mem::take(&mut image.inner().state);
        *inner = Inner {
            state,
            quota: inner.quota,
            generation: inner.generation + 1,
            ..Inner::default()
        };
    }

    /// Returns the crash image that `seed` selects as a new disk, leaving this one unchanged.
    #[must_use]
    pub fn crash_image(&self, seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let is_all_or_nothing = rng.chance(300);
        let loses_all = rng.below(2) == 0;

        let image = self.inner().state.crash_image(&mut |outcomes| {
            // Independent choices would rarely lose everything or keep everything.
            if !is_all_or_nothing {
                rng.below(outcomes as u64) as usize
            } else if loses_all {
                0
            } else {
                newest_outcome(outcomes)
            }
        });
        Self::from_state(image)
    }

    /// Gives random values to some of the bytes that unsynced writes have changed.
    ///
    /// A crash may do that to a [`DiskFile`], for example on a disk that encrypts.
    pub fn garble_unsynced(&self, seed: u64) {
        let mut rng = Rng::new(seed);
        let per_mille = 1000 >> rng.below(8);
        for Inode { durable, pending, .. } in self.inner().state.inodes.values_mut() {
            for (sector, pending) in pending {
                let newest = pending.versions.last_mut().expect("a pending sector has a version");
                for (offset, byte) in (sector * SECTOR_LEN..).zip(newest) {
                    let is_changed = durable.get(offset).unwrap_or(&0) != byte;
                    if is_changed && rng.chance(per_mille) {
                        *byte = rng.next_u64() as u8;
                    }
                }
            }
        }
    }

    /// Starts recording changes in a [`Trace`].
    pub fn start_trace(&self) {
        let mut inner = self.inner();
        inner.trace = Some(Trace { base: inner.state.clone(), changes: Vec::new() });
    }

    /// Returns the number of changes recorded so far.
    #[must_use]
    pub fn trace_len(&self) -> usize {
        self.inner().trace.as_ref().map_or(0, Trace::len)
    }

    /// Stops recording and returns the trace, if one was started.
    #[must_use]
    pub fn take_trace(&self) -> Option<Trace> {
        self.inner().trace.take()
    }

    /// Schedules a fault.
    pub fn inject_fault(&self, fault: DiskFault) {
        self.inner().faults.push(fault);
    }

    /// Makes the next fault hang for `delay`, and all other operations with it.
    pub(crate) fn delay_next_fault(&self, delay: Duration) {
        self.inner().fault_delay = Some(delay);
    }

    /// Removes all injected faults.
    pub fn clear_faults(&self) {
        self.inner().faults.clear();
    }

    /// Returns whether an injected fault has fired since the last crash.
    #[must_use]
    pub fn has_fault_fired(&self) -> bool {
        self.inner().has_fault_fired
    }

    /// Limits the total size of all files. Writes beyond the limit fail with `ENOSPC`.
    pub fn set_quota(&self, bytes: Option<u64>) {
        self.inner().quota = bytes;
    }

    /// Corrupts the byte at `offset` by durably inverting the bits in `mask`.
    ///
    /// # Panics
    ///
    /// If the file does not exist or is too short.
    pub fn flip_bits(&self, name: &str, offset: u64, mask: u8) {
        let mut inner = self.inner();
        let inode = *inner.state.names.get(name).expect("the file must exist");
        let file = inner.state.inode(inode);
        let index = usize::try_from(offset).expect("offset fits in usize");
        file.cached[index] ^= mask;
        if let Some(byte) = file.durable.get_mut(index) {
            *byte ^= mask;
        }
    }

    /// Returns an independent copy of the disk, with everything synced and no faults.
    #[must_use]
    pub fn synced_copy(&self) -> Self {
        let mut state = self.inner().state.clone();
        let inodes: Vec<u64> = state.inodes.keys().copied().collect();
        for inode in inodes {
            state.apply(&Change::Sync { inode });
        }
        state.apply(&Change::SyncDir);
        Self::from_state(state)
    }

    /// Returns an independent copy of the disk, as if the process had died before the first fault.
    pub(crate) fn unsynced_copy(&self) -> Self {
        let mut state = self.inner().state.clone();
        let sectors = state.inodes.values_mut().flat_map(|inode| inode.pending.values_mut());
        for sector in sectors {
            sector.is_dirty = true;
        }
        Self::from_state(state)
    }
}

/// Returns which of a change's `n` crash outcomes keeps it intact.
///
/// A directory change or a file length has two outcomes: lost and kept. A sector has more: the last
/// two are torn writes, and the one before them is the newest version. See `Inode::crash_image`.
fn newest_outcome(n: usize) -> usize {
    if n > 2 { n - 3 } else { n - 1 }
}

fn eio() -> io::Error {
    io::Error::from_raw_os_error(5)
}

fn enospc() -> io::Error {
    io::Error::from_raw_os_error(28)
}

impl Inner {
    /// Counts the operation against the injected faults and returns the one that fires, if any.
    fn next_fault(&mut self, op: DiskOp) -> Option<FaultKind> {
        let mut fired = None;
        self.faults.retain_mut(|fault| {
            if fault.op.is_some_and(|target| target != op) {
                return true;
            }
            if fault.after > 0 {
                fault.after -= 1;
                return true;
            }
            fired = Some(fault.kind);
            fault.is_permanent
        });

        if fired.is_some() {
            self.has_fault_fired = true;
            if let Some(delay) = self.fault_delay.take() {
                std::thread::sleep(delay);
            }
        }
        fired
    }

    fn check_fault(&mut self, op: DiskOp) -> io::Result<()> {
        match self.next_fault(op) {
            None => Ok(()),
            Some(FaultKind::Enospc) => Err(enospc()),
            Some(_) => Err(eio()),
        }
    }

    fn apply(&mut self, change: Change) {
        self.state.apply(&change);
        if let Some(trace) = &mut self.trace {
            trace.changes.push(change);
        }
    }

    fn lookup(&self, name: &str) -> io::Result<u64> {
        self.state.names.get(name).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Disk for SimDisk {
    fn location(&self) -> String {
        "the simulated disk".to_owned()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut inner = self.inner();
        inner.check_fault(DiskOp::List)?;
        Ok(inner.state.names.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut inner = self.inner();
        inner.check_fault(DiskOp::Open)?;
        let inode = inner.lookup(name)?;
        Ok(Arc::new(SimFile { disk: self.clone(), inode, generation: inner.generation }))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut inner = self.inner();
        inner.check_fault(DiskOp::Create)?;
        if inner.state.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }

        inner.apply(Change::Create { name: name.to_owned() });
        let inode = inner.lookup(name)?;
        Ok(Arc::new(SimFile { disk: self.clone(), inode, generation: inner.generation }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut inner = self.inner();
        inner.check_fault(DiskOp::Rename)?;
        inner.lookup(from)?;
        inner.apply(Change::Rename { from: from.to_owned(), to: to.to_owned() });
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut inner = self.inner();
        inner.check_fault(DiskOp::Remove)?;
        inner.lookup(name)?;
        inner.apply(Change::Remove { name: name.to_owned() });
        Ok(())
    }

    fn remove_gradually(&self, name: &str) -> io::Result<()> {
        let mut inner = self.inner();
        inner.check_fault(DiskOp::Remove)?;
        let inode = inner.lookup(name)?;
        inner.apply(Change::Halve { inode });
        inner.apply(Change::Remove { name: name.to_owned() });
        Ok(())
    }

    fn sync_dir(&self) -> io::Result<()> {
        let mut inner = self.inner();
        inner.check_fault(DiskOp::SyncDir)?;
        inner.apply(Change::SyncDir);
        Ok(())
    }

    fn usage(&self) -> Option<DiskUsage> {
        let Inner { state, quota, .. } = &*self.inner();
        let free_bytes = (*quota)?.saturating_sub(state.used_bytes());
        let mut files = Vec::new();
        for (name, inode) in &state.names {
            let len = state.inodes[inode].cached.len() as u64;
            files.push(FileUsage { name: name.clone(), len });
        }
        Some(DiskUsage { free_bytes, files })
    }
}

impl SimFile {
    /// Locks the disk. Fails if the disk has crashed since this file was opened.
    fn inner(&self) -> io::Result<MutexGuard<'_, Inner>> {
        let inner = self.disk.inner();
        if inner.generation != self.generation {
            return Err(io::Error::other("the file was opened before the simulated crash"));
        }
        Ok(inner)
    }

    /// Cuts `data` into parts of a random length, and writes each part with a chance of one half.
    fn write_scattered(&self, inner: &mut Inner, offset: usize, data: &[u8]) {
        let mut rng = Rng::new(crc32c::crc32c(data).into());
        let part_len = 1 + rng.below(data.len() as u64 + 1) as usize;
        for (index, part) in data.chunks(part_len).enumerate() {
            if rng.chance(500) {
                let offset = offset + index * part_len;
                inner.apply(Change::Write { inode: self.inode, offset, data: part.into() });
            }
        }
    }
}

impl DiskFile for SimFile {
    fn size(&self) -> io::Result<u64> {
        let mut inner = self.inner()?;
        inner.check_fault(DiskOp::Read)?;
        Ok(inner.state.inode(self.inode).cached.len() as u64)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let mut inner = self.inner()?;
        inner.check_fault(DiskOp::Read)?;
        let index = usize::try_from(offset).map_err(io::Error::other)?;
        let contents = &inner.state.inode(self.inode).cached;
        let bytes =
            contents.get(index..index + buffer.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(bytes);
        Ok(())
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut inner = self.inner()?;
        let offset = usize::try_from(offset).map_err(io::Error::other)?;

        let is_short = match inner.next_fault(DiskOp::Write) {
            None => false,
            Some(FaultKind::ShortWrite) => true,
            Some(FaultKind::Eio) => return Err(eio()),
            Some(FaultKind::Enospc) => return Err(enospc()),
            Some(FaultKind::ScatteredWrite) => {
                self.write_scattered(&mut inner, offset, data);
                return Err(eio());
            }
        };

        let size = inner.state.inode(self.inode).cached.len();
        let growth = (offset + data.len()).saturating_sub(size) as u64;
        if growth > 0 && inner.quota.is_some_and(|quota| inner.state.used_bytes() + growth > quota)
        {
            return Err(enospc());
        }

        let written = if is_short { &data[..data.len() / 2] } else { data };
        inner.apply(Change::Write { inode: self.inode, offset, data: written.into() });
        if is_short {
            return Err(io::ErrorKind::WriteZero.into());
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut inner = self.inner()?;
        let result = inner.check_fault(DiskOp::Sync);
        match result {
            Ok(()) => inner.apply(Change::Sync { inode: self.inode }),
            Err(_) => inner.apply(Change::FailedSync { inode: self.inode }),
        }
        result
    }
}

/// Sector size in bytes. A crash keeps all, half or none of an unsynced sector write.
pub const SECTOR_LEN: usize = 512;

/// Number of unsynced versions kept per sector. Older versions never survive a crash.
const MAX_VERSIONS: usize = 2;

/// A change to the disk, as recorded in a trace.
#[derive(Clone, Debug)]
enum Change {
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
struct PendingSector {
    versions: Vec<Vec<u8>>,
    /// Cleared by a failed sync, after which later syncs skip this sector.
    is_dirty: bool,
}

/// The contents of a file, both as a reader sees them and as they survive a crash.
#[derive(Clone, Debug, Default)]
struct Inode {
    /// Contents as returned by reads.
    cached: Vec<u8>,
    /// Synced contents, padded to whole sectors.
    durable: Vec<u8>,
    durable_len: usize,
    pending: BTreeMap<usize, PendingSector>,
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
struct DiskState {
    inodes: BTreeMap<u64, Inode>,
    names: BTreeMap<String, u64>,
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
    fn apply(&mut self, change: &Change) {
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

    fn inode(&mut self, inode: u64) -> &mut Inode {
        self.inodes.get_mut(&inode).expect("inodes live until a crash")
    }

    /// Returns a crash image. `choose(n)` selects one of `n` outcomes for each unsynced change; 0
    /// loses the change.
    fn crash_image(&self, choose: &mut dyn FnMut(usize) -> usize) -> Self {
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

    fn used_bytes(&self) -> u64 {
        let files = self.names.values().filter_map(|inode| self.inodes.get(inode));
        files.map(|file| file.cached.len() as u64).sum()
    }
}

/// The recorded changes to a [`SimDisk`], used to simulate a crash after each of them.
#[derive(Clone, Debug)]
pub struct Trace {
    base: DiskState,
    changes: Vec<Change>,
}

impl Trace {
    /// Returns the number of recorded changes.
    pub(crate) fn len(&self) -> usize {
        self.changes.len()
    }

    /// Describes each recorded change, such as `sync wal-000000000002`.
    #[must_use]
    pub fn describe(&self) -> Vec<String> {
        let mut state = self.base.clone();
        let mut descriptions = Vec::new();
        for change in &self.changes {
            state.apply(change);
            let name = |inode| {
                let entry = state.names.iter().find(|(_, named)| *named == inode);
                entry.map_or("a removed file", |(name, _)| name)
            };
            descriptions.push(match change {
                Change::Create { name } => format!("create {name}"),
                Change::Write { inode, offset, data } => {
                    format!("write bytes {offset}..{} of {}", offset + data.len(), name(inode))
                }
                Change::Sync { inode } => format!("sync {}", name(inode)),
                Change::FailedSync { inode } => format!("fail to sync {}", name(inode)),
                Change::Halve { inode } => format!("free half of {}", name(inode)),
                Change::Rename { from, to } => format!("rename {from} to {to}"),
                Change::Remove { name } => format!("remove {name}"),
                Change::SyncDir => "sync the directory".to_owned(),
            });
        }
        descriptions
    }

    /// For each `n >= from`, simulates a crash after the first `n` changes. Calls `visit(n, image)`
    /// for up to `max_images` images of each crash.
    pub fn for_each_crash_image(
        &self,
        from: usize,
        max_images: usize,
        rng: &mut Rng,
        mut visit: impl FnMut(usize, &SimDisk),
    ) {
        let mut state = self.base.clone();
        for point in 0..=self.changes.len() {
            if point > 0 {
                state.apply(&self.changes[point - 1]);
            }
            if point >= from {
                sample_images(&state, max_images, rng, &mut |image| {
                    visit(point, &SimDisk::from_state(image));
                });
            }
        }
    }
}

/// Visits all crash images of `state`, or a sample of `max_images` if there are more.
fn sample_images(
    state: &DiskState,
    max_images: usize,
    rng: &mut Rng,
    visit: &mut dyn FnMut(DiskState),
) {
    // Build one image that loses no change, to learn the number of outcomes of each choice. Their
    // product bounds the number of images.
    let mut choice_counts = Vec::new();
    let all_survive = state.crash_image(&mut |n| {
        choice_counts.push(n);
        n.min(2) - 1
    });

    let total = choice_counts.iter().try_fold(1usize, |product, n| product.checked_mul(*n));
    if total.is_some_and(|total| total <= max_images) {
        enumerate_images(state, visit);
        return;
    }

    visit(all_survive);
    visit(state.crash_image(&mut |_| 0));

    // Corner cases come first: only one change, the outlier, is lost or survives. The remaining
    // samples are random.
    let start = rng.below(choice_counts.len() as u64) as usize;
    for step in 0..max_images.saturating_sub(2) {
        let mut index = 0;
        let outlier = (start + step / 2) % choice_counts.len();
        let is_corner_case = step < choice_counts.len().min(max_images / 4) * 2;
        let survivors_per_mille = 100 + 100 * rng.below(9);
        let image = state.crash_image(&mut |outcomes| {
            let newest = newest_outcome(outcomes);
            let choice = if is_corner_case {
                // Even steps keep only the outlier, and odd steps lose only the outlier.
                let survives = if step % 2 == 0 { index == outlier } else { index != outlier };
                if survives { newest } else { 0 }
            } else if !rng.chance(survivors_per_mille) {
                0
            } else if rng.chance(800) {
                newest
            } else {
                rng.below(outcomes as u64) as usize
            };
            index += 1;
            choice
        });
        visit(image);
    }
}

/// One choice on the way to a crash image.
struct Choice {
    selected: usize,
    outcomes: usize,
}

/// Visits all crash images by depth-first search over the choices.
fn enumerate_images(state: &DiskState, visit: &mut dyn FnMut(DiskState)) {
    let mut path: Vec<Choice> = Vec::new();
    loop {
        // Follow the path, and select the first outcome of each choice beyond its end.
        let mut depth = 0;
        let image = state.crash_image(&mut |outcomes| {
            if depth == path.len() {
                path.push(Choice { selected: 0, outcomes });
            }
            let selected = path[depth].selected;
            depth += 1;
            selected
        });
        visit(image);

        // Go back to the last choice that has an outcome left, and select that outcome.
        while path.last().is_some_and(|choice| choice.selected + 1 == choice.outcomes) {
            path.pop();
        }
        match path.last_mut() {
            Some(choice) => choice.selected += 1,
            None => return,
        }
    }
}
