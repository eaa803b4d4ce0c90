//! A simulated data directory, whose disk has latency and can hang, fill up, fail and lose its power.

use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use cluster::{
    registry::GroupId,
    storage::{NodeFile, Storage},
};
use futures_util::future::BoxFuture;
use protocol::Rng;
use tokio::{sync::watch, time::sleep};
use wal::{
    Disk, NodeStorage, OpenError, SimDisk,
    internals::{DiskFault, DiskOp, FaultKind},
    storage::SnapshotExecutor,
};

use crate::log::{BatchedLog, VirtualLog};

/// The time for a sync on a normal disk.
const NORMAL_LATENCY: Range<Duration> = Duration::from_millis(1)..Duration::from_millis(5);
/// The time for a sync on a slow disk.
const SLOW_LATENCY: Range<Duration> = Duration::from_millis(5)..Duration::from_millis(40);
/// The share of disks that are slow, per mille.
const SLOW_DISK_RATE: u64 = 250;
/// The space of each subdirectory, unless the disk is full.
const DIRECTORY_BYTES: u64 = 256 << 20;

/// The number of batches that were being written when the power failed.
pub static INTERRUPTED_SYNCS: AtomicU64 = AtomicU64::new(0);

/// The timing of a disk.
pub struct Device {
    rng: Mutex<Rng>,
    latency: Range<Duration>,
    is_hung: watch::Sender<bool>,
}

impl Device {
    /// Returns a random number below `bound`.
    pub fn below(&self, bound: u64) -> u64 {
        self.rng.lock().unwrap().below(bound)
    }

    /// Takes as long as one sync does.
    pub fn sync(&self) -> BoxFuture<'static, ()> {
        let latency = sleep(self.rng.lock().unwrap().between(self.latency.start, self.latency.end));
        let mut is_hung = self.is_hung.subscribe();
        Box::pin(async move {
            latency.await;
            drop(is_hung.wait_for(|is_hung| !is_hung).await);
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Sound,
    /// Syncs do not end.
    Hung,
    /// Another program has taken all free space.
    Full,
    /// Each write fails.
    Unwritable,
}

pub struct Volume {
    device: Arc<Device>,
    condition: Mutex<Condition>,
    disks: Mutex<BTreeMap<String, SimDisk>>,
    /// The subdirectories that were deleted since the last power cut.
    removed: Mutex<BTreeMap<String, SimDisk>>,
    logs: Mutex<Vec<Weak<Mutex<BatchedLog>>>>,
}

impl Volume {
    pub fn empty(mut rng: Rng) -> Arc<Self> {
        let latency = if rng.chance(SLOW_DISK_RATE) { SLOW_LATENCY } else { NORMAL_LATENCY };
        let device = Device { rng: rng.into(), latency, is_hung: watch::Sender::new(false) };
        Self::new(Arc::new(device), BTreeMap::new(), Condition::Sound)
    }

    fn new(
        device: Arc<Device>,
        disks: BTreeMap<String, SimDisk>,
        condition: Condition,
    ) -> Arc<Self> {
        let volume = Self {
            device,
            condition: condition.into(),
            disks: disks.into(),
            removed: Mutex::default(),
            logs: Mutex::default(),
        };
        volume.set(condition);
        Arc::new(volume)
    }

    pub fn set(&self, condition: Condition) {
        *self.condition.lock().unwrap() = condition;
        self.device.is_hung.send_replace(condition == Condition::Hung);
        for disk in self.disks.lock().unwrap().values() {
            apply(condition, disk);
        }
    }

    /// Returns what a power cut leaves: each sector that was not synced is old, new, torn or garbled.
    /// A deleted subdirectory may be back with some of its files.
    pub fn cut_power(&self) -> Arc<Self> {
        let mut disks = self.disks.lock().unwrap().clone();
        // The tasks of the node end a moment later, and must not get anything synced meanwhile.
        for disk in disks.values() {
            fail(disk, DiskOp::Sync);
        }

        for batched in self.logs.lock().unwrap().iter().filter_map(Weak::upgrade) {
            let mut batched = batched.lock().unwrap();
            if batched.has_batch {
                INTERRUPTED_SYNCS.fetch_add(1, Relaxed);
                batched.log.submit();
            }
        }

        let seed = || self.device.rng.lock().unwrap().next_u64();
        let is_picked = || self.device.below(2) == 0;
        for (name, disk) in self.removed.lock().unwrap().iter() {
            if !is_picked() {
                continue;
            }
            let rest = disk.synced_copy();
            // The crash undoes some of these removals, because they are not synced.
            for file in &rest.list().unwrap() {
                rest.remove(file).unwrap();
            }
            disks.entry(name.clone()).or_insert(rest);
        }

        for disk in disks.values() {
            if is_picked() {
                disk.garble_unsynced(seed());
            }
        }
        let images = disks.into_iter().map(|(name, disk)| (name, disk.crash_image(seed())));
        Self::new(Arc::clone(&self.device), images.collect(), *self.condition.lock().unwrap())
    }

    /// Returns the same files without latency, for a command that blocks until they are synced.
    pub fn without_latency(self: &Arc<Self>) -> Arc<dyn Storage> {
        Arc::new(Immediate(Arc::clone(self)))
    }

    /// Returns the file of the node whose directory this is.
    pub fn node_file(&self) -> Option<NodeFile> {
        NodeFile::read(self.disks.lock().unwrap().get("")?).ok()
    }
}

fn fail(disk: &SimDisk, op: DiskOp) {
    disk.inject_fault(DiskFault {
        op: Some(op),
        after: 0,
        kind: FaultKind::Eio,
        is_permanent: true,
    });
}

fn apply(condition: Condition, disk: &SimDisk) {
    disk.clear_faults();
    disk.set_quota(Some(DIRECTORY_BYTES));
    match condition {
        Condition::Full => {
            disk.set_quota(disk.usage().map(|usage| DIRECTORY_BYTES - usage.free_bytes));
        }
        Condition::Unwritable => fail(disk, DiskOp::Write),
        Condition::Sound | Condition::Hung => {}
    }
}

impl Storage for Volume {
    fn disk(&self, name: &str) -> Result<Arc<dyn Disk>, OpenError> {
        let mut disks = self.disks.lock().unwrap();
        let disk = disks.entry(name.to_owned()).or_insert_with(|| {
            let disk = SimDisk::new();
            apply(*self.condition.lock().unwrap(), &disk);
            disk
        });
        Ok(Arc::new(disk.clone()))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.disks.lock().unwrap().keys().filter(|name| !name.is_empty()).cloned().collect())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        if let Some(disk) = self.disks.lock().unwrap().remove(name) {
            self.removed.lock().unwrap().insert(name.to_owned(), disk);
        }
        Ok(())
    }

    /// The segments are small, so that they are reused.
    fn log_config(&self, _: GroupId) -> wal::Config {
        wal::Config { inline: true, segment_bytes: 32 << 10, ..wal::Config::default() }
    }

    fn adapt(&self, replica: NodeStorage) -> NodeStorage {
        let batched = Arc::new(Mutex::new(BatchedLog { log: replica.log, has_batch: false }));
        self.logs.lock().unwrap().push(Arc::downgrade(&batched));

        let wal = replica.wal.clone().expect("a log on disk");
        let device = Arc::clone(&self.device);
        let next = replica.recovered.last_lsn().0 + 1;
        let log = Box::new(VirtualLog {
            wal,
            batched,
            device: Arc::clone(&device),
            timer: None,
            unreported: next..next,
        });

        let snapshot_executor = SnapshotExecutor::Task(Arc::new(move || device.sync()));
        NodeStorage { log, snapshot_executor, ..replica }
    }
}

struct Immediate(Arc<Volume>);

impl Storage for Immediate {
    fn disk(&self, name: &str) -> Result<Arc<dyn Disk>, OpenError> {
        self.0.disk(name)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn log_config(&self, group: GroupId) -> wal::Config {
        self.0.log_config(group)
    }
}
