//! A replica's storage: its log stream, recovered records and snapshots, on disk or in memory.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
    pin::Pin,
    sync::Arc,
};

use protocol::{DiskId, Gid, Log, Lsn, NodeId};

use crate::production::cluster_file::{ClusterFile, NewLog};
use crate::production::identity::DiskIdentity;
use crate::production::snapshots::SnapshotStore;
use crate::production::space::DEFAULT_QUOTA_BYTES;
use crate::production::versions::check_versions;
use crate::testing::sim_disk::SimDisk;
use crate::{Config, Disk, MemoryLog, OpenError, RealDisk, StreamId, Wal, random_disk_id};

/// The executor for a server's snapshot I/O.
#[derive(Clone)]
pub enum SnapshotExecutor {
    /// A thread for blocking work.
    Thread,
    /// An async task, for simulations in virtual time. After each job, it calls this function and
    /// awaits the result, to simulate the disk's latency.
    Task(Arc<dyn Fn() -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>),
}

/// The highest group id that a log can store. A group's id is its stream id.
pub const MAX_GROUP: Gid = Gid(crate::format::MAX_STREAMS as u32 - 1);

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
    /// The first retained LSN, and the records from there on.
    pub recovered: (Lsn, Vec<Vec<u8>>),
    /// Snapshot store, shared by the node's replicas.
    pub snapshots: Arc<SnapshotStore>,
    /// The node's cluster id and the groups that it has hosted, shared by the node's replicas.
    pub cluster: Arc<ClusterFile>,
    /// Executor for snapshot I/O.
    pub snapshot_executor: SnapshotExecutor,
    /// Random seed that differs for each incarnation.
    pub seed: u64,
    /// The node's whole log, if it is on disk. Keeps it open and provides statistics.
    pub wal: Option<Arc<Wal>>,
    /// The size of the replica's state at which its group refuses writes. Ignored if `wal` is
    /// `None`.
    pub quota_bytes: u64,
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

    /// Opens the data directory of a node that hosts a single group.
    ///
    /// # Errors
    ///
    /// Fails if the directory is uninitialized, locked, corrupt or owned by another node.
    pub fn open(path: &Path, node: NodeId, config: Config) -> Result<Self, OpenError> {
        Self::open_on(Arc::new(RealDisk::open(path)?), node, config)
    }

    /// Opens the storage of a single group on an initialized `disk`. Fails like
    /// [`open`](Self::open).
    pub fn open_on(disk: Arc<dyn Disk>, node: NodeId, config: Config) -> Result<Self, OpenError> {
        let mut storages = Self::open_shared_on(disk, node, config, &BTreeSet::from([Gid::NONE]))?;
        Ok(storages.remove(0))
    }

    /// Opens one storage for each group, in order. They share one log, so one sync serves all of
    /// them.
    ///
    /// # Errors
    ///
    /// [`OpenError::UnlistedGroup`] if the log has records of a group that is not in `groups` and
    /// has not removed the node, or any error of [`open`](Self::open).
    ///
    /// # Panics
    ///
    /// If a group id exceeds [`MAX_GROUP`].
    pub fn open_shared_on(
        disk: Arc<dyn Disk>,
        node: NodeId,
        config: Config,
        groups: &BTreeSet<Gid>,
    ) -> Result<Vec<Self>, OpenError> {
        check_versions(&*disk)?;
        // Remove unfinished snapshots first, because the log may need their space.
        SnapshotStore::new(Arc::clone(&disk)).discard_unfinished().map_err(OpenError::Snapshots)?;

        let identity = DiskIdentity::open(&*disk, node)?;
        let cluster = Arc::new(ClusterFile::open(Arc::clone(&disk), node, identity.disk)?);
        let (wal, recovered) = Wal::open(Arc::clone(&disk), &identity, config)?;
        cluster.create(!recovered.is_empty())?;

        let wal = Arc::new(wal);
        let snapshots = Arc::new(SnapshotStore::new(disk).owned_by(Arc::clone(&cluster)));
        for stream in &recovered {
            // The node may have crashed just after its removal.
            discard_if_removed(Gid(stream.stream.0), &cluster, &wal, &snapshots)
                .map_err(OpenError::Snapshots)?;
        }

        let mut by_group: BTreeMap<Gid, (Lsn, Vec<Vec<u8>>)> = recovered
            .into_iter()
            .map(|stream| (Gid(stream.stream.0), (stream.first_lsn, stream.records)))
            .collect();
        let mut storages = Vec::new();
        for &group in groups {
            storages.push(Self {
                group,
                log: Box::new(wal.stream(StreamId(group.0))),
                recovered: by_group.remove(&group).unwrap_or((Lsn(1), Vec::new())),
                snapshots: Arc::clone(&snapshots),
                snapshot_executor: SnapshotExecutor::Thread,
                seed: identity.incarnation
                    ^ (u64::from(node.0) << 48)
                    ^ (u64::from(group.0) << 24)
                    ^ identity.disk.0,
                cluster: Arc::clone(&cluster),
                wal: Some(Arc::clone(&wal)),
                quota_bytes: DEFAULT_QUOTA_BYTES,
            });
        }

        // The remaining records belong to groups that are not in `groups`.
        if let Some(unlisted) = by_group.keys().find(|group| !cluster.is_removed(**group)) {
            return Err(OpenError::UnlistedGroup(*unlisted));
        }
        Ok(storages)
    }

    /// Opens one storage for each group, in order, with logs of your own. `open` opens or creates
    /// the log of a group; `conformance::check_log` tests such a function.
    ///
    /// The cluster file and the snapshots are files on `disk`. There is no quota, and no check of
    /// free space.
    ///
    /// # Errors
    ///
    /// If `open` fails, if the disk belongs to another node or has logs but no cluster file, or
    /// if a group that is not in `groups` has had records.
    pub fn open_custom<L: Log + Send + 'static>(
        disk: Arc<dyn Disk>,
        node: NodeId,
        groups: &BTreeSet<Gid>,
        mut open: impl FnMut(Arc<dyn Disk>, Gid) -> io::Result<OpenedLog<L>>,
    ) -> Result<Vec<Self>, OpenError> {
        check_versions(&*disk)?;
        let dir = disk.location();
        let cluster = Arc::new(ClusterFile::open(Arc::clone(&disk), node, DiskId::default())?);
        if let Some(unlisted) = cluster.groups().difference(groups).next() {
            return Err(OpenError::UnlistedGroup(*unlisted));
        }

        let snapshots = SnapshotStore::new(Arc::clone(&disk)).owned_by(Arc::clone(&cluster));
        let snapshots = Arc::new(snapshots);
        snapshots.discard_unfinished().map_err(OpenError::Snapshots)?;

        let mut storages = Vec::new();
        for &group in groups {
            let OpenedLog { log, first_lsn, records } = open(Arc::clone(&disk), group)
                .map_err(OpenError::io(&dir, format!("open the log of {group}")))?;
            storages.push(Self {
                group,
                log: Box::new(log),
                recovered: (first_lsn, records),
                snapshots: Arc::clone(&snapshots),
                cluster: Arc::clone(&cluster),
                ..Self::in_memory(random_disk_id().0)
            });
        }

        cluster.create(storages.iter().any(Self::has_records))?;
        Ok(storages)
    }

    /// Returns whether the log has ever had a record, even if all its records are truncated.
    fn has_records(&self) -> bool {
        let (first_lsn, records) = &self.recovered;
        *first_lsn > Lsn(1) || !records.is_empty()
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
            self.cluster.note_used(self.group).map_err(OpenError::ClusterFile)?;
            return Ok(self);
        }
        if self.cluster.groups().contains(&self.group) {
            return Err(OpenError::LogLost(self.group));
        }

        let log = NewLog::new(self.log, Arc::clone(&self.cluster), self.group);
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
            recovered: (Lsn(1), Vec::new()),
            snapshots: Arc::new(SnapshotStore::new(Arc::new(SimDisk::new()))),
            snapshot_executor: SnapshotExecutor::Thread,
            // A core draws its disk id from the seed.
            seed: seed ^ random_disk_id().0,
            cluster: Arc::new(cluster.expect("an empty disk has no corrupt file")),
            wal: None,
            quota_bytes: DEFAULT_QUOTA_BYTES,
        }
    }
}

/// Discards the records and snapshots of `group`, if it has removed the node and the node has other
/// groups. The records would keep the segments of the shared log from being reused.
///
/// # Panics
///
/// If the group's log is in use.
pub fn discard_if_removed(
    group: Gid,
    cluster: &ClusterFile,
    wal: &Wal,
    snapshots: &SnapshotStore,
) -> io::Result<()> {
    if !cluster.is_removed(group) || cluster.groups().is_empty() {
        return Ok(());
    }
    wal.stream(StreamId(group.0)).truncate_prefix(Lsn(u64::MAX));
    snapshots.retain(StreamId(group.0), &|_| false)
}
