//! An in-memory disk with fault injection and simulated power loss.
//!
//! A *crash image* is one state that the disk can have after power loss:
//!
//! - Each unsynced sector is independently old, new or half of each.
//! - Each unsynced creation, rename or removal is independently kept or lost.
//! - Pages of a failed sync stay readable, but later syncs skip them, as on Linux.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use protocol::Rng;

use crate::{Disk, DiskFile};

mod images;
mod state;

pub use images::Trace;
pub use state::SECTOR_LEN;
use state::{Change, DiskState};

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
    /// No space is left (ENOSPC).
    Enospc,
    /// Half of the bytes are written before an error. Acts as `Eio` for other operations.
    ShortWrite,
}

/// A fault to inject.
#[derive(Clone, Copy, Debug)]
pub struct Fault {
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
    faults: Vec<Fault>,
    quota: Option<u64>,
    has_fault_fired: bool,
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
        let survivors = 1000 * rng.below(2);
        let image = self.inner().state.crash_image(&mut |n| match is_all_or_nothing {
            // Independent choices would rarely lose everything or keep everything.
            true if survivors == 0 => 0,
            true => n.saturating_sub(if n > 2 { 3 } else { 1 }),
            false => rng.below(n as u64) as usize,
        });
        Self::from_state(image)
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
    pub fn inject_fault(&self, fault: Fault) {
        self.inner().faults.push(fault);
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
        inodes.into_iter().for_each(|inode| state.apply(&Change::Sync { inode }));
        state.apply(&Change::SyncDir);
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
        self.has_fault_fired |= fired.is_some();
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

    fn open(&self, name: &str, create: bool) -> io::Result<Arc<dyn DiskFile>> {
        let mut inner = self.inner();
        inner.check_fault(if create { DiskOp::Create } else { DiskOp::Open })?;
        if create {
            if inner.state.names.contains_key(name) {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            inner.apply(Change::Create { name: name.to_owned() });
        }
        let (inode, generation) = (inner.lookup(name)?, inner.generation);
        Ok(Arc::new(SimFile { disk: self.clone(), inode, generation }))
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

    fn sync_dir(&self) -> io::Result<()> {
        let mut inner = self.inner();
        inner.check_fault(DiskOp::SyncDir)?;
        inner.apply(Change::SyncDir);
        Ok(())
    }
}

impl SimFile {
    fn inner(&self) -> io::Result<MutexGuard<'_, Inner>> {
        let inner = self.disk.inner();
        if inner.generation == self.generation {
            return Ok(inner);
        }
        Err(io::Error::other("the file was opened before the simulated crash"))
    }
}

impl DiskFile for SimFile {
    fn size(&self) -> io::Result<u64> {
        let mut inner = self.inner()?;
        inner.check_fault(DiskOp::Read)?;
        Ok(inner.state.inode(self.inode).cached.len() as u64)
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let mut inner = self.inner()?;
        inner.check_fault(DiskOp::Read)?;
        let index = usize::try_from(offset).map_err(io::Error::other)?;
        let contents = &inner.state.inode(self.inode).cached;
        let bytes = contents.get(index..index + into.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        into.copy_from_slice(bytes);
        Ok(())
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut inner = self.inner()?;
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        let (written_len, error) = match inner.next_fault(DiskOp::Write) {
            None => (data.len(), None),
            Some(FaultKind::Eio) => (0, Some(eio())),
            Some(FaultKind::Enospc) => (0, Some(enospc())),
            Some(FaultKind::ShortWrite) => (data.len() / 2, Some(io::ErrorKind::WriteZero.into())),
        };
        let size = inner.state.inode(self.inode).cached.len();
        let growth = (offset + data.len()).saturating_sub(size) as u64;
        if growth > 0 && inner.quota.is_some_and(|quota| inner.state.used_bytes() + growth > quota)
        {
            return Err(enospc());
        }
        inner.apply(Change::Write { inode: self.inode, offset, data: data[..written_len].into() });
        error.map_or(Ok(()), Err)
    }

    fn sync(&self) -> io::Result<()> {
        let mut inner = self.inner()?;
        let result = inner.check_fault(DiskOp::Sync);
        let inode = self.inode;
        inner.apply(if result.is_ok() {
            Change::Sync { inode }
        } else {
            Change::FailedSync { inode }
        });
        result
    }
}
