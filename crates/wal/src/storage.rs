//! Where a server's records and snapshots are kept: in a directory, or in memory.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    pin::Pin,
    sync::Arc,
};

use protocol::{Gid, Log, Lsn, NodeId};

use crate::{
    ClusterId, Identity, MemoryLog, OpenError, RealDisk, SimDisk, SnapshotStore, StreamId,
};
pub use crate::{Config as LogConfig, Disk, Wal};

/// Where a server writes and reads its snapshots.
#[derive(Clone)]
pub enum SnapshotExecutor {
    /// On a thread for blocking work.
    Thread,
    /// On the runtime itself, for simulations, whose clock no thread follows. A job counts as done
    /// when the future that this returns is.
    Task(Arc<dyn Fn() -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>),
}

/// The highest number of a group that can share a log.
pub const MAX_GROUP: Gid = Gid(crate::MAX_STREAMS as u32 - 1);

/// What a server or one of its groups writes to, and what was kept of its earlier lives.
pub struct Storage {
    /// Which of the node's groups this is for.
    pub group: Gid,
    /// Where records go.
    pub log: Box<dyn Log + Send>,
    /// The number of the first record kept, and all of them in order.
    pub recovered: (Lsn, Vec<Vec<u8>>),
    /// Where snapshots go.
    pub snapshots: Arc<SnapshotStore>,
    /// Where the work on snapshots is done.
    pub snapshot_executor: SnapshotExecutor,
    /// Differs from life to life.
    pub seed: u64,
    /// The log of the whole node, to keep it open and to look at.
    pub wal: Option<Arc<Wal>>,
}

impl Storage {
    /// Creates the directory of a node, once.
    ///
    /// # Errors
    ///
    /// If it holds a node already or cannot be made.
    pub fn init(
        path: &Path,
        cluster: u64,
        node: NodeId,
        config: &LogConfig,
    ) -> Result<(), OpenError> {
        crate::init_dir(path, ClusterId(u128::from(cluster)), node, config).map(|_| ())
    }

    /// The directory of a node that `init` has made.
    ///
    /// # Errors
    ///
    /// If it is not there, is somebody else's, is in use, or is damaged: one sentence with the
    /// next step.
    pub fn open(
        path: &Path,
        cluster: u64,
        node: NodeId,
        config: LogConfig,
    ) -> Result<Self, OpenError> {
        Self::open_on(Arc::new(RealDisk::open(path)?), cluster, node, config)
    }

    /// The same on any disk that holds a node already.
    ///
    /// # Errors
    ///
    /// As [`open`](Self::open).
    pub fn open_on(
        disk: Arc<dyn Disk>,
        cluster: u64,
        node: NodeId,
        config: LogConfig,
    ) -> Result<Self, OpenError> {
        let mut storages =
            Self::open_shared_on(disk, cluster, node, config, &BTreeSet::from([Gid::NONE]))?;
        Ok(storages.remove(0))
    }

    /// The directory of a node that `init` has made, for several groups: see [`open_shared_on`](Self::open_shared_on).
    ///
    /// # Errors
    ///
    /// As [`open_shared_on`](Self::open_shared_on).
    pub fn open_shared(
        path: &Path,
        cluster: u64,
        node: NodeId,
        config: LogConfig,
        groups: &BTreeSet<Gid>,
    ) -> Result<Vec<Self>, OpenError> {
        Self::open_shared_on(Arc::new(RealDisk::open(path)?), cluster, node, config, groups)
    }

    /// One log for all these groups, in their order: a sync costs the same for one as for all.
    ///
    /// # Errors
    ///
    /// As [`open`](Self::open); or if the disk holds something of a group that is not named: its
    /// members would wait for this node in vain.
    ///
    /// # Panics
    ///
    /// If a group's number is beyond the streams of a log; [`MAX_GROUP`] is the highest.
    pub fn open_shared_on(
        disk: Arc<dyn Disk>,
        cluster: u64,
        node: NodeId,
        config: LogConfig,
        groups: &BTreeSet<Gid>,
    ) -> Result<Vec<Self>, OpenError> {
        let identity = Identity::open(&*disk, ClusterId(u128::from(cluster)), node)?;
        let (wal, recovered) = Wal::open(Arc::clone(&disk), &identity, config)?;
        let (wal, snapshots) = (Arc::new(wal), Arc::new(SnapshotStore::new(disk)));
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
                ^ cluster.rotate_left(17),
            wal: Some(Arc::clone(&wal)),
        };
        let storages = groups.iter().map(storage).collect();
        match by_group.keys().next() {
            Some(other) => Err(OpenError::UnlistedGroup(*other)),
            None => Ok(storages),
        }
    }

    /// Nothing outlives the process: for tests and demonstrations that say so.
    #[must_use]
    pub fn in_memory(seed: u64) -> Self {
        Self {
            group: Gid::NONE,
            log: Box::new(MemoryLog::default()),
            recovered: (Lsn(1), Vec::new()),
            snapshots: Arc::new(SnapshotStore::new(Arc::new(SimDisk::new()))),
            snapshot_executor: SnapshotExecutor::Thread,
            seed,
            wal: None,
        }
    }
}
