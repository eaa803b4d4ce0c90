//! Where a server's records and snapshots are kept: in a directory, or in memory.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    pin::Pin,
    sync::Arc,
};

use protocol::{Gid, Log, Lsn, NodeId};

use crate::{ClusterId, Identity, MemoryLog, OpenError, RealDisk, SimDisk, Snapshots, StreamId};
pub use crate::{Config as LogConfig, Disk, Wal};

/// Where a server writes and reads its snapshots.
#[derive(Clone)]
pub enum Aside {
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
    pub kept: (Lsn, Vec<Vec<u8>>),
    /// Where snapshots go.
    pub snapshots: Arc<Snapshots>,
    /// Where the work on snapshots is done.
    pub aside: Aside,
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
        me: NodeId,
        config: &LogConfig,
    ) -> Result<(), OpenError> {
        crate::init_dir(path, ClusterId(u128::from(cluster)), me, config).map(|_| ())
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
        me: NodeId,
        config: LogConfig,
    ) -> Result<Self, OpenError> {
        Self::on(Arc::new(RealDisk::open(path)?), cluster, me, config)
    }

    /// The same on any disk that holds a node already.
    ///
    /// # Errors
    ///
    /// As [`open`](Self::open).
    pub fn on(
        disk: Arc<dyn Disk>,
        cluster: u64,
        me: NodeId,
        config: LogConfig,
    ) -> Result<Self, OpenError> {
        let mut all = Self::shared(disk, cluster, me, config, &BTreeSet::from([Gid::NONE]))?;
        Ok(all.remove(0))
    }

    /// The directory of a node that `init` has made, for several groups: see [`shared`](Self::shared).
    ///
    /// # Errors
    ///
    /// As [`shared`](Self::shared).
    pub fn open_shared(
        path: &Path,
        cluster: u64,
        me: NodeId,
        config: LogConfig,
        groups: &BTreeSet<Gid>,
    ) -> Result<Vec<Self>, OpenError> {
        Self::shared(Arc::new(RealDisk::open(path)?), cluster, me, config, groups)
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
    pub fn shared(
        disk: Arc<dyn Disk>,
        cluster: u64,
        me: NodeId,
        config: LogConfig,
        groups: &BTreeSet<Gid>,
    ) -> Result<Vec<Self>, OpenError> {
        let identity = Identity::open(&*disk, ClusterId(u128::from(cluster)), me)?;
        let (wal, recovered) = Wal::open(Arc::clone(&disk), &identity, config)?;
        let (wal, snapshots) = (Arc::new(wal), Arc::new(Snapshots::new(disk)));
        let mut kept: BTreeMap<Gid, (Lsn, Vec<Vec<u8>>)> = recovered
            .into_iter()
            .map(|stream| (Gid(stream.stream.0), (stream.first, stream.records)))
            .collect();
        let storage = |group: &Gid| Self {
            group: *group,
            log: Box::new(wal.stream(StreamId(group.0))),
            kept: kept.remove(group).unwrap_or((Lsn(1), Vec::new())),
            snapshots: Arc::clone(&snapshots),
            aside: Aside::Thread,
            seed: identity.incarnation
                ^ (u64::from(me.0) << 48)
                ^ (u64::from(group.0) << 24)
                ^ cluster.rotate_left(17),
            wal: Some(Arc::clone(&wal)),
        };
        let all = groups.iter().map(storage).collect();
        match kept.keys().next() {
            Some(other) => Err(OpenError::UnlistedGroup(*other)),
            None => Ok(all),
        }
    }

    /// Nothing outlives the process: for tests and demonstrations that say so.
    #[must_use]
    pub fn memory(seed: u64) -> Self {
        Self {
            group: Gid::NONE,
            log: Box::new(MemoryLog::default()),
            kept: (Lsn(1), Vec::new()),
            snapshots: Arc::new(Snapshots::new(Arc::new(SimDisk::new()))),
            aside: Aside::Thread,
            seed,
            wal: None,
        }
    }
}
