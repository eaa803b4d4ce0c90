//! A simulated data directory, whose disk has latency and can slow down, hang, fill up, fail and lose its power.

mod log;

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

use futures_util::future::BoxFuture;
use protocol::Rng;
use tokio::{sync::watch, time::sleep};
use wal::{
    Disk, NodeStorage, SimDisk,
    internals::{DiskFault, DiskOp, FaultKind},
    storage::SnapshotExecutor,
};

use self::log::{BatchedLog, VirtualLog};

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
pub(crate) struct Device {
    rng: Mutex<Rng>,
    latency: Range<Duration>,
    /// The time that each sync takes on top of `latency`.
    added_latency: Mutex<Duration>,
    is_hung: watch::Sender<bool>,
}

impl Device {
    fn new(rng: Rng, latency: Range<Duration>) -> Arc<Self> {
        Arc::new(Self {
            rng: rng.into(),
            latency,
            added_latency: Mutex::default(),
            is_hung: watch::Sender::new(false),
        })
    }

    /// Returns a random number below `bound`.
    pub(crate) fn below(&self, bound: u64) -> u64 {
        self.rng.lock().unwrap().below(bound)
    }

    /// Returns whether the disk has been [slowed down](Volume::slow_down).
    pub(crate) fn is_slowed_down(&self) -> bool {
        !self.added_latency.lock().unwrap().is_zero()
    }

    /// Takes as long as one sync does.
    pub(crate) fn sync(&self) -> BoxFuture<'static, ()> {
        let usual = self.rng.lock().unwrap().between(self.latency.start, self.latency.end);
        let latency = sleep(usual + *self.added_latency.lock().unwrap());
        let mut is_hung = self.is_hung.subscribe();
        Box::pin(async move {
            latency.await;
            drop(is_hung.wait_for(|is_hung| !is_hung).await);
        })
    }
}

/// The state of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The disk works.
    Sound,
    /// Syncs do not end.
    Hung,
    /// Another program has taken all free space.
    Full,
    /// Each write fails.
    Unwritable,
    /// The deletion of a subdirectory fails after its first file, which is the log's identity.
    CutsDeletionsShort,
}

/// The data directory of one machine. Each of its subdirectories is a [`SimDisk`].
pub struct Volume {
    device: Arc<Device>,
    condition: Mutex<Condition>,
    disks: Mutex<BTreeMap<String, SimDisk>>,
    /// The subdirectories that were deleted since the last power cut.
    removed: Mutex<BTreeMap<String, SimDisk>>,
    logs: Mutex<Vec<Weak<Mutex<BatchedLog>>>>,
}

impl Volume {
    /// Returns an empty directory on a new disk, which may be a slow one.
    #[must_use]
    pub fn empty(mut rng: Rng) -> Arc<Self> {
        let latency = if rng.chance(SLOW_DISK_RATE) { SLOW_LATENCY } else { NORMAL_LATENCY };
        Self::new(Device::new(rng, latency), BTreeMap::new(), Condition::Sound)
    }

    /// Returns an empty directory on a disk whose syncs take no time, unless a fault slows them down.
    #[must_use]
    pub fn without_latency(rng: Rng) -> Arc<Self> {
        let device = Device::new(rng, Duration::ZERO..Duration::ZERO);
        Self::new(device, BTreeMap::new(), Condition::Sound)
    }

    /// Returns an image of this directory on another disk of the same speed. It has all that was synced, and some of the rest.
    #[must_use]
    pub fn copy(&self, mut rng: Rng) -> Arc<Self> {
        let disks = self.disks.lock().unwrap();
        let images =
            disks.iter().map(|(name, disk)| (name.clone(), disk.crash_image(rng.next_u64())));
        let images = images.collect();
        Self::new(Device::new(rng, self.device.latency.clone()), images, Condition::Sound)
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

    /// Changes the state of the disk. The state outlasts a power cut.
    pub(crate) fn set(&self, condition: Condition) {
        *self.condition.lock().unwrap() = condition;
        self.device.is_hung.send_replace(condition == Condition::Hung);
        for disk in self.disks.lock().unwrap().values() {
            apply(condition, disk);
        }
    }

    /// Makes each sync take longer by `time`, in any condition and also after a power cut.
    pub(crate) fn slow_down(&self, time: Duration) {
        *self.device.added_latency.lock().unwrap() = time;
    }

    /// Returns what a power cut leaves: each sector that was not synced is old, new, torn or garbled.
    /// A deleted subdirectory may be back with some of its files.
    pub(crate) fn cut_power(&self) -> Arc<Self> {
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

    /// Opens the subdirectory `name`, or with `""` the directory itself. Creates it if it is missing.
    pub fn disk(&self, name: &str) -> Arc<SimDisk> {
        let mut disks = self.disks.lock().unwrap();
        let disk = disks.entry(name.to_owned()).or_insert_with(|| {
            let disk = SimDisk::new();
            apply(*self.condition.lock().unwrap(), &disk);
            disk
        });
        Arc::new(disk.clone())
    }

    /// Returns the names of the subdirectories.
    pub fn list(&self) -> Vec<String> {
        self.disks.lock().unwrap().keys().filter(|name| !name.is_empty()).cloned().collect()
    }

    /// Returns the size of all files, in bytes.
    pub fn used_bytes(&self) -> u64 {
        let disks = self.disks.lock().unwrap();
        let files = disks.values().filter_map(SimDisk::usage).flat_map(|usage| usage.files);
        files.map(|file| file.len).sum()
    }

    /// Deletes a subdirectory.
    ///
    /// # Errors
    ///
    /// If the disk [cuts deletions short](Condition::CutsDeletionsShort).
    pub fn remove(&self, name: &str) -> io::Result<()> {
        let mut disks = self.disks.lock().unwrap();
        if *self.condition.lock().unwrap() == Condition::CutsDeletionsShort {
            disks[name].remove(wal::directory::IDENTITY_FILE)?;
            disks[name].sync_dir()?;
            return Err(io::Error::other("the deletion was cut short"));
        }

        if let Some(disk) = disks.remove(name) {
            self.removed.lock().unwrap().insert(name.to_owned(), disk);
        }
        Ok(())
    }

    /// Returns the options of a log on a volume. It has no thread, and its segments are small, so that
    /// they are reused.
    #[must_use]
    pub fn log_config() -> wal::Config {
        wal::Config { inline: true, segment_bytes: 32 << 10, ..wal::Config::default() }
    }

    /// Gives the log and the snapshots of a replica that was just opened the latency of this disk.
    ///
    /// # Panics
    ///
    /// If the replica does not use the log of `wal`.
    pub fn add_latency(&self, replica: NodeStorage) -> NodeStorage {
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
            next_batch: Vec::new(),
            unreported: next..next,
        });

        let snapshot_executor = SnapshotExecutor::Task(Arc::new(move || device.sync()));
        NodeStorage { log, snapshot_executor, ..replica }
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
        Condition::Sound | Condition::Hung | Condition::CutsDeletionsShort => {}
    }
}
