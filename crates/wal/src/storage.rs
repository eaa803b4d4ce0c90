//! A replica's storage: its log stream, recovered records and snapshots, on disk or in memory.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
    pin::Pin,
    sync::Arc,
};

use protocol::{Gid, Log, Lsn, NodeId, Roster, RosterStore};

use crate::{
    Config, DiskIdentity, MemoryLog, OpenError, RealDisk, RosterFile, SnapshotStore, StreamId,
    random_disk_id, roster_file::ROSTER_FILE,
};
use crate::{Disk, Wal, sim_disk::SimDisk};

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

/// A log that was just opened, the LSN of its first retained record, and its records from there on.
/// If it retains none, the LSN is that of its next record, which is 1 for a new log.
pub type OpenedLog<L> = (L, Lsn, Vec<Vec<u8>>);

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
    /// The disk ids of this node and its peers, shared by the node's replicas.
    pub roster: Arc<dyn RosterStore>,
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
        crate::init_dir(path, random_disk_id(), node, config).map(|_| ())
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

    /// Opens the data directory of a node that hosts several groups. See
    /// [`open_shared_on`](Self::open_shared_on).
    pub fn open_shared(
        path: &Path,
        node: NodeId,
        config: Config,
        groups: &BTreeSet<Gid>,
    ) -> Result<Vec<Self>, OpenError> {
        Self::open_shared_on(Arc::new(RealDisk::open(path)?), node, config, groups)
    }

    /// Opens one storage for each group, in order. They share one log, so one sync serves all of
    /// them.
    ///
    /// # Errors
    ///
    /// [`OpenError::UnlistedGroup`] if the log has records of a group that is not in `groups`, or
    /// any error of [`open`](Self::open).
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
        // Remove unfinished snapshots first, because the log may need their space.
        SnapshotStore::new(Arc::clone(&disk)).discard_unfinished().map_err(OpenError::Snapshots)?;
        let identity = DiskIdentity::open(&*disk, node)?;
        let roster = Arc::new(RosterFile::open(Arc::clone(&disk), identity.disk)?);
        if roster.load().disk != identity.disk {
            return Err(OpenError::WrongOwner {
                dir: disk.location(),
                file: ROSTER_FILE.to_owned(),
                found: format!("disk {}", roster.load().disk),
                expected: identity.describe_owner(),
            });
        }
        let (wal, recovered) = Wal::open(Arc::clone(&disk), &identity, config)?;
        let (wal, snapshots) =
            (Arc::new(wal), Arc::new(SnapshotStore::new(disk).owned_by(roster.clone())));
        let mut by_group: BTreeMap<Gid, (Lsn, Vec<Vec<u8>>)> = recovered
            .into_iter()
            .map(|stream| (Gid(stream.stream.0), (stream.first_lsn, stream.records)))
            .collect();
        let storage = |group: &Gid| Self {
            group: *group,
            log: Box::new(wal.stream(StreamId(group.0))),
            recovered: by_group.remove(group).unwrap_or((Lsn(1), Vec::new())),
            snapshots: Arc::clone(&snapshots),
            snapshot_executor: SnapshotExecutor::Thread,
            seed: identity.incarnation
                ^ (u64::from(node.0) << 48)
                ^ (u64::from(group.0) << 24)
                ^ identity.disk.0,
            roster: roster.clone(),
            wal: Some(Arc::clone(&wal)),
            quota_bytes: crate::space::DEFAULT_QUOTA_BYTES,
        };
        let storages = groups.iter().map(storage).collect();
        match by_group.keys().next() {
            Some(unlisted) => Err(OpenError::UnlistedGroup(*unlisted)),
            None => Ok(storages),
        }
    }

    /// Opens one storage for each group, in order, with logs of your own. `open` opens or creates
    /// the log of a group; `conformance::check_log` tests such a function.
    ///
    /// The roster and the snapshots are files on `disk`. An empty disk gets a new disk id, so a
    /// group refuses a node that has lost its disk. There is no quota, and no check of free space.
    ///
    /// # Errors
    ///
    /// If `open` fails, if the disk belongs to another node or has logs but no roster, or if a
    /// group that is not in `groups` has had records.
    pub fn open_custom<L: Log + Send + 'static>(
        disk: Arc<dyn Disk>,
        node: NodeId,
        groups: &BTreeSet<Gid>,
        mut open: impl FnMut(Arc<dyn Disk>, Gid) -> io::Result<OpenedLog<L>>,
    ) -> Result<Vec<Self>, OpenError> {
        let (dir, new_id) = (disk.location(), random_disk_id());
        let roster = Arc::new(RosterFile::open(Arc::clone(&disk), new_id)?);
        let saved = roster.load();
        let is_new = saved.disk == new_id;
        if !is_new && saved.node != node {
            let (found, expected) = (format!("node {}", saved.node), format!("node {node}"));
            return Err(OpenError::WrongOwner { dir, file: ROSTER_FILE.into(), found, expected });
        }
        if let Some(unlisted) = roster.used_logs().difference(groups).next() {
            return Err(OpenError::UnlistedGroup(*unlisted));
        }
        let snapshots = Arc::new(SnapshotStore::new(Arc::clone(&disk)).owned_by(roster.clone()));
        snapshots.discard_unfinished().map_err(OpenError::Snapshots)?;
        let mut storages = Vec::new();
        for &group in groups {
            let (log, first, records) = open(Arc::clone(&disk), group)
                .map_err(OpenError::io(&dir, format!("open the log of {group}")))?;
            if is_new && (first > Lsn(1) || !records.is_empty()) {
                let reason = format!("it has a log of {group} but no roster");
                return Err(OpenError::PartiallyInitialized { dir, reason });
            }
            storages.push(Self {
                group,
                log: Box::new(log),
                recovered: (first, records),
                snapshots: Arc::clone(&snapshots),
                roster: roster.clone(),
                ..Self::in_memory(random_disk_id().0)
            });
        }
        if is_new {
            roster.save(&Roster { node, ..saved }).map_err(OpenError::Roster)?;
        }
        Ok(storages)
    }

    /// Creates storage that is lost when the process exits, for tests and demos. It counts as a
    /// new disk, so a group refuses a replica that restarts with it.
    #[must_use]
    pub fn in_memory(seed: u64) -> Self {
        let roster = RosterFile::open(Arc::new(SimDisk::new()), random_disk_id());
        Self {
            group: Gid::NONE,
            log: Box::new(MemoryLog::default()),
            recovered: (Lsn(1), Vec::new()),
            snapshots: Arc::new(SnapshotStore::new(Arc::new(SimDisk::new()))),
            snapshot_executor: SnapshotExecutor::Thread,
            seed,
            roster: Arc::new(roster.expect("an empty disk has no corrupt roster")),
            wal: None,
            quota_bytes: crate::space::DEFAULT_QUOTA_BYTES,
        }
    }
}
