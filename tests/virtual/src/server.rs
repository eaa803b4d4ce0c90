//! A host that runs the shipped server.

use std::{collections::BTreeMap, error::Error, sync::Arc};

use net::{Addr, Network};
use paxosrsm::{
    consensus::{MultiPaxos, NetworkConfig},
    core::Config,
    storage::{LogConfig, SnapshotExecutor, Storage},
};
use protocol::{Lsn, NodeId};
use wal::{ClusterId, Identity, SnapshotStore, StreamId, Wal};

use crate::{disk::VirtualDisk, log::VirtualLog, network::VirtualNetwork};

/// How many replicas there are.
pub(crate) const NODES: u16 = 3;
/// Where servers listen.
const PORT: u16 = 7000;
/// The stream of the group.
const STREAM: StreamId = StreamId(0);
/// Bytes of commands after which a snapshot is taken: often, so that segments are used again.
const SNAPSHOT_BYTES: u64 = 16 << 10;
/// Slots kept behind a snapshot: few, so that who was away needs the snapshot.
const TRAILING_SLOTS: u64 = 64;

/// The name of a node's host.
pub(crate) fn host_name(node: NodeId) -> String {
    format!("n{}", node.0)
}

/// Every node.
pub(crate) fn nodes() -> impl Iterator<Item = NodeId> {
    (1..=NODES).map(NodeId)
}

/// Every node and where it listens.
pub(crate) fn addrs() -> BTreeMap<NodeId, Addr> {
    nodes().map(|node| (node, Addr::from(format!("{}:{PORT}", host_name(node))))).collect()
}

/// Small segments, and no thread for the writer.
fn log_config() -> LogConfig {
    LogConfig { inline: true, segment_bytes: 32 << 10, max_segments: 4, ..LogConfig::default() }
}

/// What a node's host is made of. It outlives the power.
#[derive(Clone)]
pub(crate) struct ServerHost {
    pub(crate) me: NodeId,
    pub(crate) cluster: u64,
    pub(crate) disk: VirtualDisk,
}

impl ServerHost {
    /// Makes the node's identity, once.
    ///
    /// # Errors
    ///
    /// If the disk is not empty.
    pub(crate) fn init(&self) -> Result<(), wal::OpenError> {
        let cluster = ClusterId(u128::from(self.cluster));
        wal::init(&self.disk, cluster, self.me, &log_config()).map(|_| ())
    }

    /// What the host's disk kept, and where the group writes from now on.
    async fn open_storage(&self) -> Result<Storage, Box<dyn Error>> {
        let disk: Arc<dyn wal::Disk> = Arc::new(self.disk.clone());
        let cluster = ClusterId(u128::from(self.cluster));
        let identity = Identity::open(&*disk, cluster, self.me)?;
        let (wal, recovered) = Wal::open(Arc::clone(&disk), &identity, log_config())?;
        // The number of this life must be on the disk before anybody is told anything.
        self.disk.wait_until_idle().await;
        let recovered = recovered
            .into_iter()
            .find(|stream| stream.stream == STREAM)
            .map_or((Lsn(1), Vec::new()), |stream| (stream.first_lsn, stream.records));
        let wal = Arc::new(wal);
        let stream = wal.stream(STREAM);
        let log = Box::new(VirtualLog::new(&wal, stream, &self.disk));
        let snapshot_disk = self.disk.clone();
        Ok(Storage {
            group: protocol::Gid::NONE,
            log,
            recovered,
            snapshots: Arc::new(SnapshotStore::new(disk)),
            snapshot_executor: SnapshotExecutor::Task(Arc::new(move || {
                snapshot_disk.wait_until_idle()
            })),
            seed: identity.incarnation ^ (u64::from(self.me.0) << 48) ^ self.cluster,
            wal: Some(wal),
        })
    }

    /// The host's software, from power on.
    ///
    /// # Errors
    ///
    /// If it ends by itself.
    pub(crate) async fn run(self) -> Result<(), Box<dyn Error>> {
        let storage = self.open_storage().await?;
        let network: Arc<dyn Network> = Arc::new(VirtualNetwork(host_name(self.me)));
        let peer_config = NetworkConfig {
            network,
            cluster: self.cluster,
            me: self.me,
            addrs: addrs(),
            seed: storage.seed,
        };
        let runtime = MultiPaxos {
            trailing_slots: TRAILING_SLOTS,
            ..MultiPaxos::new(self.me, nodes().collect())
        };
        let config = Config { snapshot_bytes: SNAPSHOT_BYTES, ..Config::new(self.me) };
        let mut group = kvpaxos::server::open(runtime, config, storage, peer_config).await?;
        group.wait().await?;
        Err(format!("{} ended by itself", self.me).into())
    }
}
