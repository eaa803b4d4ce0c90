//! A simulated disk with sync latency and power cuts.
//!
//! The log writer runs inline here and cannot block, so each operation takes effect in a cache
//! immediately. The device replays the operations in order: a sync takes time and delays everything
//! queued behind it.
//!
//! A power cut discards the cache and the queue. Each unsynced sector of the device is then old,
//! new or torn.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::future::BoxFuture;
use protocol::Rng;
use wal::{DiskFile, SimDisk};

use crate::event_log::{now, record};

/// The sync latency range of a normal disk.
const SYNC_LATENCY: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(5));
/// The sync latency range of a slow disk.
const SLOW_SYNC_LATENCY: (Duration, Duration) =
    (Duration::from_millis(5), Duration::from_millis(40));
/// The share of disks that are slow, per mille.
const SLOW_DISK_RATE: u64 = 250;

/// A shared handle to one host's disk.
#[derive(Clone)]
pub(crate) struct VirtualDisk(Arc<Mutex<Inner>>);

struct Inner {
    host: String,
    rng: Rng,
    sync_latency: (Duration, Duration),
    /// The contents as the host sees them.
    cache: SimDisk,
    /// The contents after the operations that the device has completed.
    device: SimDisk,
    /// The files that are open on the device.
    files: BTreeMap<u64, Arc<dyn DiskFile>>,
    next_file: u64,
    /// The operations that the device has yet to complete, with their completion times.
    queue: VecDeque<(Duration, DeviceOp)>,
    /// The completion time of the last queued operation.
    busy_until: Duration,
    interrupted_syncs: u64,
}

enum DeviceOp {
    Open { file: u64, name: String, create: bool },
    Write { file: u64, offset: u64, data: Box<[u8]> },
    Sync { file: u64 },
    Close { file: u64 },
    Rename { from: String, to: String },
    Remove { name: String },
    SyncDir,
}

struct VirtualFile {
    disk: VirtualDisk,
    name: String,
    cache: Arc<dyn DiskFile>,
    file: u64,
}

impl VirtualDisk {
    /// Creates an empty disk for `host`.
    pub(crate) fn new(host: &str, mut rng: Rng) -> Self {
        let sync_latency =
            if rng.chance(SLOW_DISK_RATE) { SLOW_SYNC_LATENCY } else { SYNC_LATENCY };
        Self(Arc::new(Mutex::new(Inner {
            host: host.to_owned(),
            rng,
            sync_latency,
            cache: SimDisk::new(),
            device: SimDisk::new(),
            files: BTreeMap::new(),
            next_file: 0,
            queue: VecDeque::new(),
            busy_until: Duration::ZERO,
            interrupted_syncs: 0,
        })))
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the time at which all queued operations will have completed.
    pub(crate) fn busy_until(&self) -> Duration {
        self.inner().busy_until
    }

    /// Waits until the operations queued so far have completed.
    pub(crate) fn wait_until_idle(&self) -> BoxFuture<'static, ()> {
        let busy_until = self.busy_until();
        Box::pin(async move {
            // The timer may fire slightly before the simulation's clock reaches the deadline.
            while now() < busy_until {
                tokio::time::sleep(busy_until.saturating_sub(now())).await;
            }
        })
    }

    /// Stalls the device for `duration`, starting at `at` or when its queue has drained.
    pub(crate) fn stall(&self, at: Duration, duration: Duration) {
        let mut inner = self.inner();
        inner.busy_until = inner.busy_until.max(at) + duration;
    }

    /// Simulates a power cut at time `at`.
    pub(crate) fn cut_power(&self, at: Duration) {
        let mut inner = self.inner();
        inner.advance_to(at);
        inner.interrupted_syncs +=
            u64::from(matches!(inner.queue.front(), Some((_, DeviceOp::Sync { .. }))));
        let seed = inner.rng.next_u64();
        inner.device.crash(seed);
        // Invalidates the open files.
        inner.cache.crash(seed);
        inner.cache = inner.device.synced_copy();
        inner.queue.clear();
        inner.files.clear();
        inner.busy_until = at;
    }

    /// Returns the number of power cuts that interrupted a sync.
    pub(crate) fn interrupted_syncs(&self) -> u64 {
        self.inner().interrupted_syncs
    }
}

impl Inner {
    /// Applies the queued operations that complete by `at` to the device.
    fn advance_to(&mut self, at: Duration) {
        while self.queue.front().is_some_and(|(completes_at, _)| *completes_at <= at) {
            let Some((_, op)) = self.queue.pop_front() else { return };
            self.apply(op).expect("the operation succeeded in the cache");
        }
    }

    fn apply(&mut self, op: DeviceOp) -> io::Result<()> {
        match op {
            DeviceOp::Open { file, name, create } => {
                let opened = wal::Disk::open(&self.device, &name, create)?;
                self.files.insert(file, opened);
            }
            DeviceOp::Write { file, offset, data } => self.files[&file].write_at(offset, &data)?,
            DeviceOp::Sync { file } => self.files[&file].sync()?,
            DeviceOp::Close { file } => drop(self.files.remove(&file)),
            DeviceOp::Rename { from, to } => wal::Disk::rename(&self.device, &from, &to)?,
            DeviceOp::Remove { name } => wal::Disk::remove(&self.device, &name)?,
            DeviceOp::SyncDir => wal::Disk::sync_dir(&self.device)?,
        }
        Ok(())
    }

    /// Queues an operation that was already applied to the cache.
    fn enqueue(&mut self, op: DeviceOp) {
        let at = now();
        self.advance_to(at);
        let latency = match op {
            DeviceOp::Sync { .. } | DeviceOp::SyncDir => {
                self.rng.between(self.sync_latency.0, self.sync_latency.1)
            }
            _ => Duration::ZERO,
        };
        self.busy_until = self.busy_until.max(at) + latency;
        self.queue.push_back((self.busy_until, op));
    }

    fn trace(&self, event: std::fmt::Arguments<'_>, bytes: &[u8]) {
        record(now(), format_args!("{} disk {event}", self.host), bytes);
    }
}

impl wal::Disk for VirtualDisk {
    fn location(&self) -> String {
        format!("the disk of {}", self.inner().host)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        wal::Disk::list(&self.inner().cache)
    }

    fn open(&self, name: &str, create: bool) -> io::Result<Arc<dyn DiskFile>> {
        let mut inner = self.inner();
        let cache = wal::Disk::open(&inner.cache, name, create)?;
        inner.next_file += 1;
        let file = inner.next_file;
        inner.trace(format_args!("{} {name}", if create { "creates" } else { "opens" }), &[]);
        inner.enqueue(DeviceOp::Open { file, name: name.to_owned(), create });
        drop(inner);
        Ok(Arc::new(VirtualFile { disk: self.clone(), name: name.to_owned(), cache, file }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut inner = self.inner();
        wal::Disk::rename(&inner.cache, from, to)?;
        inner.trace(format_args!("renames {from} to {to}"), &[]);
        inner.enqueue(DeviceOp::Rename { from: from.to_owned(), to: to.to_owned() });
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut inner = self.inner();
        wal::Disk::remove(&inner.cache, name)?;
        inner.trace(format_args!("removes {name}"), &[]);
        inner.enqueue(DeviceOp::Remove { name: name.to_owned() });
        Ok(())
    }

    fn sync_dir(&self) -> io::Result<()> {
        let mut inner = self.inner();
        wal::Disk::sync_dir(&inner.cache)?;
        inner.enqueue(DeviceOp::SyncDir);
        inner.trace(format_args!("syncs its directory by {:?}", inner.busy_until), &[]);
        Ok(())
    }
}

impl DiskFile for VirtualFile {
    fn size(&self) -> io::Result<u64> {
        self.cache.size()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.cache.read_at(offset, buf)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut inner = self.disk.inner();
        self.cache.write_at(offset, data)?;
        let (name, len) = (&self.name, data.len());
        inner.trace(format_args!("writes {len} bytes at {offset} of {name}"), data);
        inner.enqueue(DeviceOp::Write { file: self.file, offset, data: data.into() });
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut inner = self.disk.inner();
        self.cache.sync()?;
        inner.enqueue(DeviceOp::Sync { file: self.file });
        inner.trace(format_args!("syncs {} by {:?}", self.name, inner.busy_until), &[]);
        Ok(())
    }
}

impl Drop for VirtualFile {
    fn drop(&mut self) {
        // Skip files that a power cut has already closed.
        if self.cache.size().is_ok() {
            self.disk.inner().enqueue(DeviceOp::Close { file: self.file });
        }
    }
}
