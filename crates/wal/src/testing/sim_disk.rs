//! An in-memory disk with fault injection and simulated power loss.
//!
//! A *crash image* is one state that the disk can have after power loss:
//!
//! - Each unsynced sector is independently old, new or half of each.
//! - Each unsynced creation, rename or removal is independently kept or lost.
//! - Pages of a failed sync stay readable, but later syncs skip them, as on Linux.
//! - A file that was being removed gradually may have only its first half.

mod state;
mod trace;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use protocol::Rng;

use crate::disk::{DiskUsage, FileUsage};
use crate::{Disk, DiskFile};
pub use state::SECTOR_LEN;
use state::{Change, DiskState, Inode, newest_outcome};
pub use trace::Trace;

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
        self.0.lock()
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
