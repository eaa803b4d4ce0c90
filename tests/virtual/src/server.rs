//! A simulated host that runs the real server.

use std::{collections::BTreeMap, error::Error, sync::Arc};

use net::{Addr, Network};
use paxosrsm::{
    Config, NetworkConfig, paxos,
    storage::{NodeStorage, SnapshotExecutor},
};
use protocol::{DiskId, Lsn, NodeId};
use wal::{ClusterFile, DiskIdentity, SnapshotStore, StreamId, Wal};

use crate::{disk::VirtualDisk, log::VirtualLog, network::VirtualNetwork};

/// The number of replicas.
pub(crate) const NODES: u16 = 3;
const PORT: u16 = 7000;
/// The log stream of the only group.
const STREAM: StreamId = StreamId(0);
/// The minimum bytes of commands applied between two snapshots. The value is small, so that
/// snapshots are frequent and log segments are reused.
const SNAPSHOT_BYTES: u64 = 16 << 10;
/// How much of the log is kept after a snapshot. The value is small, so that a replica that was
/// down needs a snapshot to catch up.
const TRAILING_SLOTS: u64 = 64;

pub(crate) fn host_name(node: NodeId) -> String {
    format!("n{}", node.0)
}

pub(crate) fn nodes() -> impl Iterator<Item = NodeId> {
    (1..=NODES).map(NodeId)
}

/// Returns the listen address of every node.
pub(crate) fn addrs() -> BTreeMap<NodeId, Addr> {
    nodes().map(|node| (node, Addr::from(format!("{}:{PORT}", host_name(node))))).collect()
}

/// Configures small segments and a writer without a thread.
fn log_config() -> wal::Config {
    wal::Config { inline: true, segment_bytes: 32 << 10, max_segments: 4, ..wal::Config::default() }
}

/// The identity and disk of a server, which survive power cuts.
#[derive(Clone)]
pub(crate) struct ServerHost {
    pub(crate) me: NodeId,
    pub(crate) disk_id: DiskId,
    pub(crate) disk: VirtualDisk,
}

impl ServerHost {
    /// Writes the node's identity to its disk, which must be empty.
    pub(crate) fn init(&self) -> Result<(), wal::OpenError> {
        wal::init(&self.disk, self.disk_id, self.me, &log_config()).map(|_| ())
    }

    /// Recovers the log and opens the snapshot store.
    async fn open_storage(&self) -> Result<NodeStorage, Box<dyn Error>> {
        let disk: Arc<dyn wal::Disk> = Arc::new(self.disk.clone());
        let identity = DiskIdentity::open(&*disk, self.me)?;
        let (wal, recovered) = Wal::open(Arc::clone(&disk), &identity, log_config())?;
        // Opening has incremented the node's incarnation, which must be durable before the node
        // sends anything.
        self.disk.wait_until_idle().await;
        let recovered = recovered
            .into_iter()
            .find(|stream| stream.stream == STREAM)
            .map_or((Lsn(1), Vec::new()), |stream| (stream.first_lsn, stream.records));
        let wal = Arc::new(wal);
        let stream = wal.stream(STREAM);
        let log = Box::new(VirtualLog::new(&wal, stream, &self.disk));
        let snapshot_disk = self.disk.clone();
        // Nothing waits for this file: the disk completes its writes before later ones of the log.
        let cluster = Arc::new(ClusterFile::open(Arc::clone(&disk), self.me, identity.disk)?);
        Ok(NodeStorage {
            cluster,
            group: protocol::Gid::NONE,
            log,
            recovered,
            snapshots: Arc::new(SnapshotStore::new(disk)),
            snapshot_executor: SnapshotExecutor::Task(Arc::new(move || {
                snapshot_disk.wait_until_idle()
            })),
            seed: identity.incarnation ^ (u64::from(self.me.0) << 48) ^ self.disk_id.0,
            wal: Some(wal),
            quota_bytes: u64::MAX,
        })
    }

    /// Runs the server until the simulator crashes the host. Returns only on failure.
    pub(crate) async fn run(self) -> Result<(), Box<dyn Error>> {
        let storage = self.open_storage().await?;
        let network: Arc<dyn Network> = Arc::new(VirtualNetwork(host_name(self.me)));
        let network_config =
            NetworkConfig { seed: storage.seed, ..NetworkConfig::new(&network, self.me, addrs()) };
        let engine = paxos::Config {
            trailing_slots: TRAILING_SLOTS,
            ..paxos::Config::new(self.me, nodes())
        };
        let config = Config { snapshot_bytes: SNAPSHOT_BYTES, ..Config::new(self.me) };
        let mut group = kvpaxos::server::open(engine, config, storage, network_config).await?;
        group.wait().await?;
        Err(format!("{} stopped unexpectedly", self.me).into())
    }
}
