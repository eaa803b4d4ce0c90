//! The replaceable parts of a server, and how each service starts on them.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
};

use futures_util::future::BoxFuture;
use net::{Addr, MemoryNetwork, Network, RunningNode};
use paxosrsm::{Config, ConsensusEngine, NetworkConfig};
use protocol::{Gid, Lsn, NodeId};
use shardkv::server::IntentResolver;
use shardmaster::{Scheme, ShardMaster};
use viewservice::SERVICE_NODE;
use wal::{Disk, DiskIdentity, MemoryLog, NodeStorage, OpenError, RealDisk};

use super::Server;

/// The number of shards in a sharded store.
pub const SHARDS: u16 = 16;

/// What a node of a [`TestCluster`](super::TestCluster) runs.
#[derive(Clone)]
pub enum Service {
    /// A replica of the key/value store.
    Kv,
    /// A replica of the lock service.
    Locks(lockmgr::Policy),
    /// A replica of the shardmaster.
    Master,
    /// A replica of each of these groups of the sharded store.
    Shards(BTreeSet<Gid>, Arc<dyn IntentResolver>),
    /// The view service.
    Views,
    /// A server of the primary/backup store.
    PrimaryBackup,
}

/// Everything that a server starts from.
struct Launch {
    service: Service,
    storages: Vec<NodeStorage>,
    network_config: NetworkConfig,
    /// The addresses of the shardmaster or the view service.
    directory: BTreeMap<NodeId, Addr>,
    snapshot_bytes: u64,
}

type Opened<T> = Result<T, OpenError>;
type OpenServer = dyn Fn(Launch) -> BoxFuture<'static, Opened<Server>> + Send + Sync;
type OpenStorage =
    dyn Fn(Arc<dyn Disk>, NodeId, &BTreeSet<Gid>) -> Opened<Vec<NodeStorage>> + Send + Sync;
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
    open_server: Arc<OpenServer>,
    pub(super) open_storage: Arc<OpenStorage>,
    /// `None` for simulated disks.
    pub(super) open_disk: Option<Arc<OpenDisk>>,
}

impl Default for Parts {
    fn default() -> Self {
        Self {
            network: Arc::new(MemoryNetwork::new()),
            replicas: 3,
            snapshot_bytes: Config::new(NodeId(1)).snapshot_bytes,
            open_server: server_opener(|me, members| paxos::Config::new(me, members.to_vec())),
            open_storage: wal_opener(wal::Config::small()),
            open_disk: None,
        }
    }
}

impl Parts {
    /// Replaces the consensus protocol. `new_engine` gets a node's id and the members of its group.
    #[must_use]
    pub fn consensus<E: ConsensusEngine>(self, new_engine: fn(NodeId, &[NodeId]) -> E) -> Self {
        Self { open_server: server_opener(new_engine), ..self }
    }

    /// Replaces the log. `open` returns a node's storage for each of its groups. The disk is empty
    /// at the node's first start.
    #[must_use]
    pub fn storage<F>(self, open: F) -> Self
    where
        F: Fn(Arc<dyn Disk>, NodeId, &BTreeSet<Gid>) -> Opened<Vec<NodeStorage>>,
        F: Send + Sync + 'static,
    {
        Self { open_storage: Arc::new(open), ..self }
    }

    /// Uses Synod's log with these options. By default it has small segments.
    #[must_use]
    pub fn log_config(self, config: wal::Config) -> Self {
        Self { open_storage: wal_opener(config), ..self }
    }

    /// Replaces the simulated disks. `open` gets a directory that exists and belongs to one node.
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
    #[must_use]
    pub fn snapshot_bytes(self, snapshot_bytes: u64) -> Self {
        Self { snapshot_bytes, ..self }
    }

    /// Keeps the data in real files.
    #[must_use]
    pub fn in_files(self) -> Self {
        self.disk(RealDisk::open)
    }

    /// Keeps the data in memory, without threads, so that a test can pause the clock. A replica
    /// cannot restart.
    #[must_use]
    pub fn in_memory(self) -> Self {
        self.storage(|_, node, groups| {
            let storage = || NodeStorage::in_memory(node.0.into());
            Ok(groups.iter().map(|&group| NodeStorage { group, ..storage() }).collect())
        })
    }

    /// Gives each server an empty log beside its other files, as if only the log were lost.
    #[must_use]
    pub fn without_logs(self) -> Self {
        let open = Arc::clone(&self.open_storage);
        self.storage(move |disk, node, groups| {
            let without_log = |storage| NodeStorage {
                log: Box::new(MemoryLog::default()),
                recovered: (Lsn(1), Vec::new()),
                ..storage
            };
            Ok(open(disk, node, groups)?.into_iter().map(without_log).collect())
        })
    }

    pub(super) fn open(
        &self,
        service: Service,
        storages: Vec<NodeStorage>,
        network_config: NetworkConfig,
        directory: BTreeMap<NodeId, Addr>,
    ) -> BoxFuture<'static, Opened<Server>> {
        let snapshot_bytes = self.snapshot_bytes;
        (self.open_server)(Launch { service, storages, network_config, directory, snapshot_bytes })
    }
}

fn wal_opener(config: wal::Config) -> Arc<OpenStorage> {
    Arc::new(move |disk, node, groups| {
        if let Err(OpenError::Empty { .. }) = DiskIdentity::peek(&*disk) {
            wal::init(&*disk, wal::random_disk_id(), node, &config)?;
        }
        NodeStorage::open_shared_on(disk, node, config, groups)
    })
}

fn server_opener<E: ConsensusEngine>(new_engine: fn(NodeId, &[NodeId]) -> E) -> Arc<OpenServer> {
    Arc::new(move |launch| Box::pin(open_server(new_engine, launch)))
}

async fn open_server<E: ConsensusEngine>(
    new_engine: fn(NodeId, &[NodeId]) -> E,
    Launch { service, mut storages, network_config, directory, snapshot_bytes }: Launch,
) -> Opened<Server> {
    let (me, members) = (network_config.me, Vec::from_iter(network_config.addrs.keys().copied()));
    let (engine, config) = (|| new_engine(me, &members), Config { me, snapshot_bytes });
    let (network, addr) = (Arc::clone(&network_config.network), network_config.addrs[&me].clone());
    let mut storage = || storages.remove(0);
    Ok(match service {
        Service::Kv => {
            erase(kvpaxos::server::open(engine(), config, storage(), network_config).await?)
        }
        Service::Locks(policy) => {
            erase(lockmgr::server::open(engine(), config, storage(), network_config, policy).await?)
        }
        Service::Master => {
            let state = ShardMaster::new(Scheme::HashTag, SHARDS);
            let node =
                shardmaster::server::open(engine(), config, storage(), network_config, state);
            erase(node.await?)
        }
        Service::Shards(_, resolver) => {
            let groups = storages.into_iter().map(|storage| (engine(), storage)).collect();
            let master = directory;
            let options =
                shardkv::server::NodeOptions { network_config, master, snapshot_bytes, resolver };
            erase(shardkv::server::open(options, groups).await?)
        }
        Service::Views => {
            let options = viewservice::NodeOptions { network, me, addr, storage: storage() };
            erase(viewservice::server::open(options).await?)
        }
        Service::PrimaryBackup => {
            let (view_addr, storage) = (directory[&SERVICE_NODE].clone(), storage());
            let options = pbservice::NodeOptions { network, addr, view_addr, storage };
            let checkpoint_bytes = snapshot_bytes as usize;
            let config = pbservice::Config { checkpoint_bytes, ..pbservice::Config::new(me, "") };
            erase(pbservice::server::open(config, options).await?)
        }
    })
}

fn erase<H: Clone + Send + Sync + 'static>(node: RunningNode<H>) -> Server {
    let handle = Box::new(node.handle.clone());
    node.with_handle(handle)
}
