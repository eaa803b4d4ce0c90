//! The replaceable parts of a server, and how each service starts on them.

#[cfg(feature = "paxosrsm")]
mod replica;

use std::{collections::BTreeMap, path::Path, sync::Arc};

use futures_util::future::BoxFuture;
use net::{Addr, MemoryNetwork, Network, RunningNode};
use protocol::{Gid, Lsn, NodeId};
use wal::{
    Disk, MemoryLog, NodeStorage, OpenError, RealDisk, directory::DiskIdentity,
    storage::SnapshotExecutor,
};

use super::Server;

/// The number of shards in a sharded store.
pub const SHARDS: u16 = 16;
/// The default of [`Parts::snapshot_bytes`], which is that of the servers.
const SNAPSHOT_BYTES: u64 = 64 << 20;

/// What a node of a [`TestCluster`](super::TestCluster) runs.
#[derive(Clone)]
pub enum Service {
    /// A replica of the key/value store.
    #[cfg(feature = "kvpaxos")]
    Kv,
    /// A replica of the lock service.
    #[cfg(feature = "lockmgr")]
    Locks(lockmgr::Policy),
    /// A replica of the shardmaster.
    #[cfg(feature = "shardkv")]
    Master,
    /// A replica of each of these groups of the sharded store.
    #[cfg(feature = "shardkv")]
    Shards(std::collections::BTreeSet<Gid>, crate::Layer),
    /// The view service.
    #[cfg(feature = "pbservice")]
    Views,
    /// A server of the primary/backup store.
    #[cfg(feature = "pbservice")]
    PrimaryBackup,
}

/// Everything that a server starts from.
pub(super) struct Launch {
    pub(super) service: Service,
    pub(super) storages: Vec<NodeStorage>,
    pub(super) network: Arc<dyn Network>,
    pub(super) me: NodeId,
    pub(super) addrs: BTreeMap<NodeId, Addr>,
    /// The addresses of the shardmaster or the view service.
    pub(super) directory: BTreeMap<NodeId, Addr>,
}

type Opened<T> = Result<T, OpenError>;
type OpenStorage = dyn Fn(Arc<dyn Disk>, NodeId, Gid) -> Opened<NodeStorage> + Send + Sync;
type OpenDisk = dyn Fn(&Path) -> Opened<Arc<dyn Disk>> + Send + Sync;

/// The parts that servers are built from. Each method replaces one.
///
/// The default is three replicas with Multi-Paxos, Synod's log, simulated disks and a network in
/// memory.
#[derive(Clone)]
pub struct Parts {
    pub(super) network: Arc<dyn Network>,
    pub(super) replicas: u16,
    snapshot_bytes: u64,
    #[cfg(feature = "paxosrsm")]
    open_replica: Arc<replica::Opener>,
    pub(super) open_storage: Arc<OpenStorage>,
    /// `None` for simulated disks.
    pub(super) open_disk: Option<Arc<OpenDisk>>,
}

impl Default for Parts {
    fn default() -> Self {
        Self {
            network: Arc::new(MemoryNetwork::new()),
            replicas: 3,
            snapshot_bytes: SNAPSHOT_BYTES,
            #[cfg(feature = "paxosrsm")]
            open_replica: replica::opener(paxosrsm::MultiPaxos::new),
            open_storage: wal_opener(wal::Config::small()),
            open_disk: None,
        }
    }
}

impl Parts {
    /// Replaces the log. `open` returns the storage of a node's replica of a group. Each replica has
    /// a disk of its own, which is empty at the node's first start.
    #[must_use]
    pub fn storage<F>(self, open: F) -> Self
    where
        F: Fn(Arc<dyn Disk>, NodeId, Gid) -> Opened<NodeStorage>,
        F: Send + Sync + 'static,
    {
        Self { open_storage: Arc::new(open), ..self }
    }

    /// Uses Synod's log with these options. By default it has small segments.
    #[must_use]
    pub fn log_config(self, config: wal::Config) -> Self {
        Self { open_storage: wal_opener(config), ..self }
    }

    /// Replaces the simulated disks. `open` gets a directory that exists and belongs to one replica.
    ///
    /// A power cut then only stops the server.
    #[must_use]
    pub fn disk<D: Disk + 'static>(self, open: fn(&Path) -> Opened<D>) -> Self {
        Self { open_disk: Some(Arc::new(move |dir| Ok(Arc::new(open(dir)?)))), ..self }
    }

    /// Replaces the network.
    #[must_use]
    pub fn network(self, network: Arc<dyn Network>) -> Self {
        Self { network, ..self }
    }

    /// Sets the number of replicas in each group, from 1 to 9.
    #[must_use]
    pub fn replicas(self, replicas: u16) -> Self {
        Self { replicas, ..self }
    }

    /// Sets the bytes of commands after which a server takes a snapshot or a checkpoint.
    /// The default is 64 MiB.
    #[must_use]
    pub fn snapshot_bytes(self, snapshot_bytes: u64) -> Self {
        Self { snapshot_bytes, ..self }
    }

    /// Keeps the data in real files.
    #[must_use]
    pub fn in_files(self) -> Self {
        self.disk(RealDisk::open)
    }

    /// Uses Synod's log on simulated disks, but without threads, for a test in virtual time.
    #[must_use]
    pub fn without_threads(self) -> Self {
        self.log_config(wal::Config { inline: true, ..wal::Config::small() }).snapshots_in_tasks()
    }

    /// Keeps the data in memory, without threads, for a test in virtual time. A replica cannot restart.
    #[must_use]
    pub fn in_memory(self) -> Self {
        let open = |_, node: NodeId, group| {
            Ok(NodeStorage { group, ..NodeStorage::in_memory(node.0.into()) })
        };
        self.storage(open).snapshots_in_tasks()
    }

    fn snapshots_in_tasks(self) -> Self {
        let open = Arc::clone(&self.open_storage);
        self.storage(move |disk, node, group| {
            let snapshot_executor = SnapshotExecutor::Task(Arc::new(|| Box::pin(async {})));
            Ok(NodeStorage { snapshot_executor, ..open(disk, node, group)? })
        })
    }

    /// Gives each server an empty log beside its other files, as if only the log were lost.
    #[must_use]
    pub fn without_logs(self) -> Self {
        let open = Arc::clone(&self.open_storage);
        self.storage(move |disk, node, group| {
            Ok(NodeStorage {
                log: Box::new(MemoryLog::default()),
                recovered: wal::Recovered { first_lsn: Lsn(1), records: Vec::new() },
                ..open(disk, node, group)?
            })
        })
    }

    /// Starts a server. The box keeps the servers' code in this crate: the body of an async function
    /// is compiled again in each crate that awaits it.
    pub(super) fn open(&self, launch: Launch) -> BoxFuture<'_, Opened<Server>> {
        Box::pin(self.open_service(launch))
    }

    async fn open_service(&self, launch: Launch) -> Opened<Server> {
        match launch.service {
            #[cfg(feature = "pbservice")]
            Service::Views => {
                let Launch { mut storages, network, me, addrs, .. } = launch;
                let addr = addrs[&me].clone();
                let storage = storages.remove(0);
                let options = viewservice::server::NodeOptions { network, me, addr, storage };
                Ok(erase(viewservice::server::open(options).await?))
            }
            #[cfg(feature = "pbservice")]
            Service::PrimaryBackup => {
                let Launch { mut storages, network, me, addrs, directory, .. } = launch;
                let addr = addrs[&me].clone();
                let storage = storages.remove(0);
                let view_addr = directory[&viewservice::SERVICE_NODE].clone();
                let options = pbservice::server::NodeOptions { network, addr, view_addr, storage };
                let checkpoint_bytes = self.snapshot_bytes as usize;
                let config =
                    pbservice::Config { checkpoint_bytes, ..pbservice::Config::new(me, "") };
                Ok(erase(pbservice::server::open(config, options).await?))
            }
            #[cfg(feature = "paxosrsm")]
            _ => (self.open_replica)(launch, self.snapshot_bytes).await,
        }
    }
}

fn wal_opener(config: wal::Config) -> Arc<OpenStorage> {
    Arc::new(move |disk, node, group| {
        if let Err(OpenError::Empty { .. }) = DiskIdentity::peek(&*disk) {
            wal::init(&*disk, wal::random_disk_id(), node, &config)?;
        }
        NodeStorage::open_group(disk, node, group, config)
    })
}

fn erase<H: Clone + Send + Sync + 'static>(node: RunningNode<H>) -> Server {
    let handle = Box::new(node.handle.clone());
    node.with_handle(handle)
}
