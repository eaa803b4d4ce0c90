//! A replica's storage: its log, recovered records and snapshots, on disk or in memory.

use std::{io, path::Path, pin::Pin, sync::Arc};

use protocol::{DiskId, Gid, Log, Lsn, NodeId};

use crate::production::cluster_file::{ClusterFile, NewLog};
use crate::production::identity::DiskIdentity;
use crate::production::snapshots::SnapshotStore;
use crate::production::space::DEFAULT_QUOTA_BYTES;
use crate::production::versions::check_versions;
use crate::testing::sim_disk::SimDisk;
use crate::{
    Config, Disk, FileLog, MemoryLog, OpenError, RealDisk, Recovered, Wal, random_disk_id,
};

/// The executor for a server's snapshot I/O.
#[derive(Clone)]
pub enum SnapshotExecutor {
    /// A thread for blocking work.
    Thread,
    /// An async task, for simulations in virtual time. After each job, it calls this function and
    /// awaits the result, to simulate the disk's latency.
    Task(Arc<dyn Fn() -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>),
}

/// A log that was just opened, and the records that it has recovered.
pub struct OpenedLog<L> {
    /// The log, ready for new records.
    pub log: L,
    /// The LSN of the first retained record. If the log retains none, this is the LSN of its next
    /// record, which is 1 for a new log.
    pub first_lsn: Lsn,
    /// Consecutive records, starting at `first_lsn`.
    pub records: Vec<Vec<u8>>,
}

/// The storage of one replica, and the records recovered from its previous incarnations.
pub struct NodeStorage {
    /// Group that the replica belongs to.
    pub group: Gid,
    /// Log for new records.
    pub log: Box<dyn Log + Send>,
    /// The records that `log` had when it was opened.
    pub recovered: Recovered,
    /// The replica's snapshots.
    pub snapshots: Arc<SnapshotStore>,
    /// The file with the cluster id, which also notes whether the log has had records.
    pub cluster: Arc<ClusterFile>,
    /// Executor for snapshot I/O.
    pub snapshot_executor: SnapshotExecutor,
    /// Random seed that differs for each incarnation.
    pub seed: u64,
    /// The writer of `log`, if that is a [`FileLog`]. Keeps the log open and provides statistics.
    pub wal: Option<Arc<Wal>>,
    /// The size of the replica's state at which its group refuses writes. Ignored if `wal` is
    /// `None`.
    pub quota_bytes: u64,
    /// Whether `log` is lost when the process exits. A server may then skip writing to it.
    pub is_in_memory: bool,
}

impl NodeStorage {
    /// Initializes the data directory of a new node.
    ///
    /// # Errors
    ///
    /// Fails if the directory already holds a node or cannot be created.
    pub fn init(path: &Path, node: NodeId, config: &Config) -> Result<(), OpenError> {
        crate::init_dir(path, random_disk_id(), node, config)?;
        Ok(())
    }

    /// Opens the data directory of a replica whose group has no id, as outside a sharded store.
    ///
    /// # Errors
    ///
    /// Fails if the directory is uninitialized, locked, corrupt or owned by another node.
    pub fn open(path: &Path, node: NodeId, config: Config) -> Result<Self, OpenError> {
        Self::open_on(Arc::new(RealDisk::open(path)?), node, config)
    }

    /// Does the same as [`open`](Self::open) on an initialized `disk`.
    pub fn open_on(disk: Arc<dyn Disk>, node: NodeId, config: Config) -> Result<Self, OpenError> {
        Self::open_group(disk, node, Gid::NONE, config)
    }

    /// Opens the storage of a replica of `group` on an initialized `disk`. Each replica of a node needs
    /// a disk of its own, such as a subdirectory.
    ///
    /// # Errors
    ///
    /// [`OpenError::WrongIdentity`] if the disk was first opened for another group, or any error of
    /// [`open`](Self::open).
    pub fn open_group(
        disk: Arc<dyn Disk>,
        node: NodeId,
        group: Gid,
        config: Config,
    ) -> Result<Self, OpenError> {
        check_versions(&*disk)?;
        // Remove unfinished snapshots first, because the log may need their space.
        SnapshotStore::new(Arc::clone(&disk)).discard_unfinished().map_err(OpenError::Snapshots)?;

        let identity = DiskIdentity::open(&*disk, node)?;
        let cluster = Arc::new(ClusterFile::open(Arc::clone(&disk), node, identity.disk)?);
        cluster.check_group(group)?;
        let (log, recovered) = FileLog::open(Arc::clone(&disk), &identity, config)?;

        let storage = Self {
            group,
            wal: Some(Arc::clone(log.wal())),
            log: Box::new(log),
            recovered,
            snapshots: Arc::new(SnapshotStore::new(disk).with_cluster_file(Arc::clone(&cluster))),
            cluster,
            snapshot_executor: SnapshotExecutor::Thread,
            seed: identity.incarnation ^ (u64::from(node.0) << 48) ^ identity.disk.0,
            quota_bytes: DEFAULT_QUOTA_BYTES,
            is_in_memory: false,
        };
        storage.cluster.create(group, storage.has_records())?;
        Ok(storage)
    }

    /// Opens the storage of a replica of `group` with a log of your own. `open` opens or creates that
    /// log; `conformance::check_log` tests such a function.
    ///
    /// The cluster file and the snapshots are files on `disk`. There is no quota, and no check of
    /// free space.
    ///
    /// # Errors
    ///
    /// If `open` fails, or if the disk belongs to another node or group, or has a log but no cluster
    /// file.
    pub fn open_custom<L: Log + Send + 'static>(
        disk: Arc<dyn Disk>,
        node: NodeId,
        group: Gid,
        open: impl FnOnce(Arc<dyn Disk>) -> io::Result<OpenedLog<L>>,
    ) -> Result<Self, OpenError> {
        check_versions(&*disk)?;
        let cluster = Arc::new(ClusterFile::open(Arc::clone(&disk), node, DiskId::default())?);
        cluster.check_group(group)?;

        let snapshots =
            SnapshotStore::new(Arc::clone(&disk)).with_cluster_file(Arc::clone(&cluster));
        snapshots.discard_unfinished().map_err(OpenError::Snapshots)?;

        let dir = disk.location();
        let OpenedLog { log, first_lsn, records } =
            open(disk).map_err(OpenError::io(&dir, "open the log"))?;
        let storage = Self {
            group,
            log: Box::new(log),
            recovered: Recovered { first_lsn, records },
            snapshots: Arc::new(snapshots),
            cluster,
            is_in_memory: false,
            ..Self::in_memory(random_disk_id().0)
        };
        storage.cluster.create(group, storage.has_records())?;
        Ok(storage)
    }

    /// Returns whether the log has ever had a record, even if all its records are truncated.
    fn has_records(&self) -> bool {
        self.recovered.first_lsn > Lsn(1) || !self.recovered.records.is_empty()
    }

    /// Checks that the log is not lost, and lets later starts check that too. A server calls this
    /// before it uses the log.
    ///
    /// # Errors
    ///
    /// [`OpenError::LogLost`], or if the cluster file cannot be saved.
    pub fn check_log(self) -> Result<Self, OpenError> {
        if self.has_records() {
            // The directory may have been restored, or the node crashed just before the note.
            self.cluster.note_used().map_err(OpenError::ClusterFile)?;
            return Ok(self);
        }
        if self.cluster.is_used() {
            return Err(OpenError::LogLost(self.group));
        }

        let log = NewLog::new(self.log, Arc::clone(&self.cluster));
        Ok(Self { log: Box::new(log), ..self })
    }

    /// Creates storage that is lost when the process exits, for tests and demos. It counts as a
    /// new disk, so a group refuses a replica that restarts with it.
    #[must_use]
    pub fn in_memory(seed: u64) -> Self {
        let cluster = ClusterFile::open(Arc::new(SimDisk::new()), NodeId(0), DiskId::default());
        Self {
            group: Gid::NONE,
            log: Box::new(MemoryLog::default()),
            recovered: Recovered { first_lsn: Lsn(1), records: Vec::new() },
            snapshots: Arc::new(SnapshotStore::new(Arc::new(SimDisk::new()))),
            snapshot_executor: SnapshotExecutor::Thread,
            // A core draws its disk id from the seed.
            seed: seed ^ random_disk_id().0,
            cluster: Arc::new(cluster.expect("an empty disk has no corrupt file")),
            wal: None,
            quota_bytes: DEFAULT_QUOTA_BYTES,
            is_in_memory: true,
        }
    }
}
