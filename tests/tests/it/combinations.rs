//! Runs real servers with each combination of consensus, storage and network.
//!
//! The test runs concurrent clients, restarts the servers if their storage is persistent, and
//! checks that the history is linearizable. To cover a new implementation, add a line to the test
//! at the end of this file.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use histcheck::{Completion, Invocation};
use kvpaxos::{Client, Connections, server};
use net::{
    Addr, MemoryNetwork, Network, TcpNetwork,
    conformance::{free_addrs, open_when_free},
};
use paxosrsm::{
    Config, ConsensusEngine, NetworkConfig, SingleNodeEngine,
    server::{OpenError, ReplicaNode},
    storage::NodeStorage,
};
use protocol::{NodeId, Rng};
use tempfile::TempDir;
use wal::{RealDisk, SimDisk, SnapshotStore};

/// The custom log from the examples of `wal`.
#[allow(dead_code, reason = "an example has a `main` of its own")]
#[path = "../../../crates/wal/examples/custom_log.rs"]
mod custom_log;

use custom_log::PlainLog;

use crate::{
    history::{History, OperationMix},
    kv_client::perform,
};

const CLIENTS: u64 = 4;
/// The number of operations that each client performs in one round.
const OPERATIONS_PER_ROUND: u64 = 30;
const ROUNDS: u64 = 3;
const MIX: OperationMix = OperationMix { keys: 3, read_rate: 250, ..OperationMix::DEFAULT };
/// Small enough that each round takes several snapshots.
const SNAPSHOT_BYTES: u64 = 1500;
/// Generous, because the test may run on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The storage for a group's records and snapshots.
enum StorageBackend {
    /// Memory only: a restart loses everything.
    Memory,
    /// One write-ahead log per node, below this directory.
    Files(TempDir),
    /// One `PlainLog` per node, below this directory.
    PlainLogs(TempDir),
    /// Simulated disks, which lose power while their servers run.
    SimDisks(BTreeMap<NodeId, SimDisk>),
}

fn in_memory(_: &[NodeId]) -> StorageBackend {
    StorageBackend::Memory
}

fn in_files(members: &[NodeId]) -> StorageBackend {
    let root = TempDir::new().expect("a directory");
    for id in members {
        let dir = root.path().join(id.to_string());
        NodeStorage::init(&dir, *id, &wal::Config::small()).expect("a new directory");
    }
    StorageBackend::Files(root)
}

fn in_plain_logs(members: &[NodeId]) -> StorageBackend {
    let root = TempDir::new().expect("a directory");
    for id in members {
        std::fs::create_dir(root.path().join(id.to_string())).expect("a new directory");
    }
    StorageBackend::PlainLogs(root)
}

fn on_simulated_disks(members: &[NodeId]) -> StorageBackend {
    let disk = |id: &NodeId| {
        let disk = SimDisk::new();
        wal::init(&disk, wal::random_disk_id(), *id, &wal::Config::small()).expect("a new disk");
        (*id, disk)
    };
    StorageBackend::SimDisks(members.iter().map(disk).collect())
}

impl StorageBackend {
    fn storage(&self, id: NodeId, incarnation: u64) -> NodeStorage {
        let opened = match self {
            Self::Memory => return NodeStorage::in_memory(u64::from(id.0)),
            Self::Files(root) => {
                let dir = root.path().join(id.to_string());
                NodeStorage::open(&dir, id, wal::Config::small())
            }
            Self::PlainLogs(root) => {
                let dir = root.path().join(id.to_string());
                let disk = Arc::new(RealDisk::open(&dir).expect("the directory is not locked"));
                let (log, first, records) = PlainLog::open(disk.clone()).expect("a valid log");
                let roster = wal::RosterFile::open(disk.clone(), wal::random_disk_id());
                return NodeStorage {
                    roster: Arc::new(roster.expect("a valid roster")),
                    log: Box::new(log),
                    recovered: (first, records),
                    snapshots: Arc::new(SnapshotStore::new(disk)),
                    ..NodeStorage::in_memory(u64::from(id.0) << 32 | incarnation)
                };
            }
            Self::SimDisks(disks) => {
                NodeStorage::open_on(Arc::new(disks[&id].clone()), id, wal::Config::small())
            }
        };
        opened.unwrap_or_else(|error| panic!("{id}: {error}"))
    }

    fn is_persistent(&self) -> bool {
        !matches!(self, Self::Memory)
    }
}

/// A group of real servers that can be stopped and restarted.
struct TestCluster<E: ConsensusEngine> {
    new_engine: fn(NodeId, &[NodeId]) -> E,
    backend: StorageBackend,
    network: Arc<dyn Network>,
    addrs: BTreeMap<NodeId, Addr>,
    running: BTreeMap<NodeId, ReplicaNode<E>>,
    /// The number of server starts so far. It gives each start its own seed.
    starts: u64,
    power_cuts: u64,
}

fn single_node(me: NodeId, _: &[NodeId]) -> SingleNodeEngine {
    SingleNodeEngine(me)
}

/// Configures Multi-Paxos with short timeouts.
fn multi_paxos(me: NodeId, members: &[NodeId]) -> paxos::Config {
    paxos::Config {
        heartbeat_interval: Duration::from_millis(40),
        election_timeout: Duration::from_millis(250),
        probe_timeout: Duration::from_millis(60),
        trailing_slots: 8,
        ..paxos::Config::new(me, members.to_vec())
    }
}

impl<E: ConsensusEngine> TestCluster<E> {
    async fn new(
        replicas: u16,
        new_engine: fn(NodeId, &[NodeId]) -> E,
        new_backend: fn(&[NodeId]) -> StorageBackend,
        network: Arc<dyn Network>,
    ) -> Self {
        let members: Vec<NodeId> = (1..=replicas).map(NodeId).collect();
        let addrs = free_addrs(&*network, &members).await;
        let backend = new_backend(&members);
        let mut cluster = Self {
            new_engine,
            backend,
            network,
            addrs,
            running: BTreeMap::new(),
            starts: 0,
            power_cuts: 0,
        };
        cluster.start_all().await;
        cluster
    }

    fn members(&self) -> Vec<NodeId> {
        self.addrs.keys().copied().collect()
    }

    async fn try_start(&mut self, me: NodeId) -> Result<(), OpenError> {
        let open = || {
            self.starts += 1;
            let storage = self.backend.storage(me, self.starts);
            let network_config = NetworkConfig {
                network: Arc::clone(&self.network),
                parent: None,
                me,
                addrs: self.addrs.clone(),
                seed: storage.seed,
            };
            let config = Config { me, snapshot_bytes: SNAPSHOT_BYTES };
            let engine = (self.new_engine)(me, &self.members());
            server::open(engine, config, storage, network_config)
        };
        let opened = open_when_free(open, |error| matches!(error, OpenError::Listen { .. })).await;
        self.running.insert(me, opened?);
        Ok(())
    }

    async fn start(&mut self, me: NodeId) {
        self.try_start(me).await.unwrap_or_else(|error| panic!("{me}: {error}"));
    }

    async fn start_all(&mut self) {
        for id in self.members() {
            self.start(id).await;
        }
    }

    /// Stops a server. On a simulated disk, cuts the power first.
    async fn stop(&mut self, id: NodeId) {
        let Some(server) = self.running.remove(&id) else { return };
        if let StorageBackend::SimDisks(disks) = &self.backend {
            self.power_cuts += 1;
            disks[&id].crash(self.power_cuts);
            // The server reports an error only if it used the disk after the power cut.
            let _ = server.shutdown().await;
        } else {
            server.shutdown().await.expect("a clean shutdown");
        }
    }

    async fn restart_all(&mut self) {
        for id in self.members() {
            self.stop(id).await;
        }
        self.start_all().await;
    }

    fn connections(&self) -> Connections {
        Connections::new(Arc::clone(&self.network), self.addrs.clone(), 1)
    }

    async fn wait_for_equal_digests(&self) {
        let connections = self.connections();
        wait_until("equal digests on all servers", async || {
            let mut digests = Vec::new();
            for id in self.addrs.keys() {
                digests.extend(connections.digest(*id).await);
            }
            digests.len() == self.addrs.len() && digests.windows(2).all(|pair| pair[0] == pair[1])
        })
        .await;
    }
}

async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + TEST_TIMEOUT;
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out waiting for {description}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// The history of all clients, and its clock.
struct Recorder {
    history: RefCell<History>,
    start: Instant,
}

impl Recorder {
    /// Runs a new client, which performs `count` actions. `action` receives the client's index and
    /// the number of actions so far.
    async fn run_client(
        &self,
        connections: Connections,
        count: u64,
        action: &dyn Fn(usize, u64, &mut Rng) -> Invocation,
    ) {
        let id = self.history.borrow_mut().add_client();
        let mut rng = Rng::new(id as u64);
        let mut client = Client::new(connections, rng.next_u64());
        client.timeout = TEST_TIMEOUT;
        let now = || self.start.elapsed().as_nanos() as u64;
        for number in 0..count {
            let action = action(id, number, &mut rng);
            self.history.borrow_mut().begin(id, now(), action.clone());
            let result = perform(&mut client, action).await;
            assert!(matches!(result.0, Completion::Ok(_)), "{result:?}");
            self.history.borrow_mut().end(id, now(), result);
        }
    }
}

async fn test_combination<E: ConsensusEngine>(
    replicas: u16,
    new_engine: fn(NodeId, &[NodeId]) -> E,
    new_backend: fn(&[NodeId]) -> StorageBackend,
    network: Arc<dyn Network>,
) {
    let mut cluster = TestCluster::new(replicas, new_engine, new_backend, network).await;
    let recorder = Recorder { history: RefCell::default(), start: Instant::now() };
    let completed = || recorder.history.borrow().completed.len();
    let random = |id, _, rng: &mut Rng| recorder.history.borrow().random_action(id, &MIX, rng);
    for round in 0..ROUNDS {
        let clients =
            join_all((0..CLIENTS).map(|_| {
                recorder.run_client(cluster.connections(), OPERATIONS_PER_ROUND, &random)
            }));
        let restart_threshold = completed() + (CLIENTS * OPERATIONS_PER_ROUND / 3) as usize;
        let victim = NodeId(1 + round as u16 % replicas);
        let restart = async {
            if cluster.backend.is_persistent() {
                wait_until("a third of the operations", async || completed() >= restart_threshold)
                    .await;
                cluster.stop(victim).await;
                cluster.start(victim).await;
            }
        };
        tokio::join!(clients, restart);
        if cluster.backend.is_persistent() {
            cluster.restart_all().await;
        }
    }
    recorder
        .run_client(cluster.connections(), MIX.keys, &|_, key, _| Invocation::Get {
            key: OperationMix::key(key),
        })
        .await;
    cluster.wait_for_equal_digests().await;
    let report = histcheck::check(&recorder.history.borrow().completed, TEST_TIMEOUT);
    assert!(report.passed(), "{report}");
    for id in cluster.members() {
        cluster.stop(id).await;
    }
}

fn memory_network() -> Arc<dyn Network> {
    Arc::new(MemoryNetwork::new())
}

fn tcp_network() -> Arc<dyn Network> {
    Arc::new(TcpNetwork)
}

#[tokio::test]
async fn node_that_lost_only_its_custom_log_does_not_start() {
    let mut cluster = TestCluster::new(3, multi_paxos, in_plain_logs, memory_network()).await;
    let mut client = Client::new(cluster.connections(), 1);
    client.timeout = TEST_TIMEOUT;
    client.put("k".into(), "old".into()).await.unwrap();
    cluster.wait_for_equal_digests().await;
    cluster.stop(NodeId(3)).await;
    client.put("k".into(), "new".into()).await.unwrap();
    cluster.stop(NodeId(1)).await;
    cluster.stop(NodeId(2)).await;
    let StorageBackend::PlainLogs(root) = &cluster.backend else { unreachable!() };
    std::fs::remove_file(root.path().join("n2/plain-log")).unwrap();
    // The first attempt creates an empty log file, which the second one finds.
    for _ in 0..2 {
        let error = cluster.try_start(NodeId(2)).await.unwrap_err();
        assert!(error.to_string().contains("must not vote"), "{error}");
    }
}

#[tokio::test]
async fn every_layer_combination_is_linearizable() {
    test_combination(1, single_node, in_files, memory_network()).await;
    test_combination(3, multi_paxos, in_memory, memory_network()).await;
    test_combination(3, multi_paxos, in_files, tcp_network()).await;
    test_combination(3, multi_paxos, in_plain_logs, tcp_network()).await;
    test_combination(3, multi_paxos, on_simulated_disks, memory_network()).await;
    if sim::is_soak() {
        for backend in [in_memory, in_files, in_plain_logs, on_simulated_disks] {
            for network in [memory_network, tcp_network] {
                test_combination(1, single_node, backend, network()).await;
                test_combination(3, multi_paxos, backend, network()).await;
            }
        }
    }
}
