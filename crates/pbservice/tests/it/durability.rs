//! Durable servers: acknowledged writes survive power loss on one or all nodes.

use std::{path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use net::{MemoryNetwork, Network, TcpNetwork};
use pbservice::{NodeStorage, Record, ServerRole};
use protocol::{NodeId, Rng};
use tempfile::TempDir;
use tokio::{task::JoinSet, time::Instant};
use viewservice::{SERVICE_NODE, View};
use wal::{Disk, RealDisk, SimDisk};

use super::{
    recorder::{Recorder, RecordingClient},
    test_cluster::{TestCluster, b, wait_until},
};

/// The servers that restart after a power cut, in order.
type RestartOrder = &'static [u16];

/// The primary and the backup in both orders, and each by itself.
const RESTART_ORDERS: [RestartOrder; 4] = [&[1, 2], &[2, 1], &[1], &[2]];

fn init(disk: &dyn Disk, node: NodeId) {
    wal::init(disk, wal::random_disk_id(), node, &wal::Config::small()).expect("an empty disk");
}

fn view_storage(disk: Arc<dyn Disk>) -> NodeStorage {
    NodeStorage::open_on(disk, SERVICE_NODE, wal::Config::small()).expect("open storage")
}

fn server_storage(disk: Arc<dyn Disk>, id: u16) -> NodeStorage {
    NodeStorage::open_on(disk, NodeId(id), wal::Config::small()).expect("open storage")
}

/// A view service and servers 1 and 2, each on a simulated disk, on one network.
struct DurablePair {
    disks: [SimDisk; 3],
    cluster: TestCluster,
}

impl DurablePair {
    async fn new(network: Arc<dyn Network>) -> Self {
        let disks = [SimDisk::new(), SimDisk::new(), SimDisk::new()];
        for (node, disk) in (0..).map(NodeId).zip(&disks) {
            init(disk, node);
        }
        let cluster =
            TestCluster::with_storage(network, view_storage(Arc::new(disks[0].clone()))).await;
        let mut pair = Self { disks, cluster };
        // Small enough to cause frequent checkpoints and log truncation.
        pair.cluster.checkpoint_bytes = 4 << 10;
        pair.start(1).await;
        pair.cluster.wait_for_view("the first view", |view| view.number.0 == 1).await;
        pair.start(2).await;
        pair
    }

    async fn start(&mut self, id: u16) {
        let disk = Arc::new(self.disks[usize::from(id)].clone());
        self.cluster.start_on(id, server_storage(disk, id)).await;
    }

    /// Cuts the power on all nodes, then restarts the view service. Unsynced writes may or may not
    /// survive.
    async fn power_cut(&mut self, rng: &mut Rng) {
        // No await between these lines, so no reply can be sent after the disk images are taken.
        self.disks = std::array::from_fn(|index| self.disks[index].crash_image(rng.next_u64()));
        self.cluster.running.clear();
        self.cluster.service = None;
        let network = self.cluster.network("observer");
        let addr = self.cluster.view_addr.clone();
        wait_until("the view service has stopped", async || network.connect(&addr).await.is_err())
            .await;
        self.cluster.start_service(view_storage(Arc::new(self.disks[0].clone()))).await;
    }
}

/// Appends until `end`, with enough filler puts to cause repeated checkpoints.
async fn run_workload(mut client: RecordingClient, client_id: u64, end: Instant) {
    let filler = Bytes::from(vec![b'f'; 200]);
    for step in 0_u64.. {
        if Instant::now() >= end {
            return;
        }
        let value = b(&format!("{client_id}.{step};"));
        client.append(&b("log"), &value).await.expect("append");
        client.put(&b(&format!("k{client_id}.{}", step % 8)), &filler).await.expect("put");
        if step.is_multiple_of(16) {
            client.get(&b("log")).await.expect("get");
        }
    }
}

/// Cuts the power under load and checks the history. Returns the number of operations completed
/// before the cut.
async fn run_with_power_cut(seed: u64) -> u64 {
    let mut rng = Rng::new(seed);
    let mut pair = DurablePair::new(Arc::new(MemoryNetwork::new())).await;
    let recorder = Recorder::new();
    let mut clients = JoinSet::new();
    let end = Instant::now() + Duration::from_secs(3);
    for client_id in 1..=3 {
        clients.spawn(run_workload(recorder.wrap(pair.cluster.client(client_id)), client_id, end));
    }
    if rng.chance(700) {
        // Wait for the state transfer in 70% of the runs. In the others, the cut may interrupt it.
        pair.cluster.wait_for_members(1, Some(2)).await;
    }
    tokio::time::sleep(rng.between(Duration::ZERO, Duration::from_millis(300))).await;
    let status = pair.cluster.view_status().await;
    let order = RESTART_ORDERS[seed as usize % RESTART_ORDERS.len()];
    let (before, _) = recorder.stats();
    pair.power_cut(&mut rng).await;
    // Until the view is acknowledged (the backup has the full state), the backup cannot recover
    // alone, so the primary must restart too.
    let needs_primary = order == [2] && !(status.is_acknowledged && status.view.backup.is_some());
    for id in if needs_primary { RESTART_ORDERS[1] } else { order } {
        pair.start(*id).await;
        tokio::time::sleep(rng.between(Duration::ZERO, Duration::from_millis(800))).await;
    }
    clients.join_all().await;
    let (after, _) = recorder.stats();
    assert!(after > before, "order {order:?}: no progress after the cut ({before}, then {after})");
    let mut reader = recorder.wrap(pair.cluster.client(9));
    reader.get(&b("log")).await.expect("get");
    recorder.assert_linearizable();
    pair.cluster.shutdown().await;
    before
}

#[test]
fn simultaneous_power_loss_keeps_acknowledged_writes() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("a runtime");
    sim::seeds(1, |seed| {
        // Sixteen runs at once, because each mostly waits.
        let runs = runtime.block_on(join_all((16 * seed..16 * (seed + 1)).map(run_with_power_cut)));
        let acknowledged: u64 = runs.into_iter().sum();
        assert!(acknowledged > 100, "too few operations before the cuts: {acknowledged}");
    });
}

fn directory(root: &Path, id: u16) -> Arc<dyn Disk> {
    Arc::new(RealDisk::open(&root.join(id.to_string())).expect("open directory"))
}

/// Uses real directories and TCP, and kills both servers.
#[tokio::test]
async fn pair_recovers_from_directories_in_either_order() {
    for order in &RESTART_ORDERS[..2] {
        let root = TempDir::new().expect("a directory");
        for id in 0..3 {
            let path = root.path().join(id.to_string());
            wal::init_dir(&path, wal::random_disk_id(), NodeId(id), &wal::Config::small())
                .expect("a new directory");
        }
        let storage = view_storage(directory(root.path(), 0));
        let mut cluster = TestCluster::with_storage(Arc::new(TcpNetwork), storage).await;
        for id in [1, 2] {
            cluster.start_on(id, server_storage(directory(root.path(), id), id)).await;
            cluster
                .wait_for_view("the server is in the view", |view| {
                    view.member_of(NodeId(id)).is_some()
                })
                .await;
        }
        let mut client = cluster.client(1);
        let mut expected = String::new();
        for round in 0..3 {
            let view =
                cluster.wait_for_view("primary and backup", |view| view.backup.is_some()).await;
            for step in 0..20 {
                let value = format!("{round}.{step};");
                client.append(b("log"), b(&value)).await.expect("append");
                expected += &value;
            }
            let (n1, n2) = (cluster.status(1).await, cluster.status(2).await);
            assert!(n1.is_complete && n2.is_complete, "both are complete in {view}");
            cluster.kill(1);
            cluster.kill(2);
            for id in *order {
                let path = root.path().join(id.to_string());
                let is_unlocked = async || RealDisk::open(&path).is_ok();
                wait_until("the directory is unlocked", is_unlocked).await;
                cluster.start_on(*id, server_storage(directory(root.path(), *id), *id)).await;
            }
            assert_eq!(client.get(b("log")).await, Ok(Some(b(&expected))), "{order:?}");
        }
        cluster.shutdown().await;
    }
}

#[tokio::test]
async fn backup_with_replaced_disk_receives_full_state() {
    let mut pair = DurablePair::new(Arc::new(MemoryNetwork::new())).await;
    pair.cluster.wait_for_members(1, Some(2)).await;
    let mut client = pair.cluster.client(1);
    client.put(b("k"), b("v")).await.expect("put");
    pair.cluster.kill(2);
    pair.disks[2] = SimDisk::new();
    init(&pair.disks[2], NodeId(2));
    pair.start(2).await;
    // The new incarnation of n2 is the only candidate for backup.
    let has_rejoined = |view: &View| view.number.0 > 2 && view.member_of(NodeId(2)).is_some();
    let view = pair.cluster.wait_for_view("the new incarnation is synced", has_rejoined).await;
    assert_eq!(view.primary.expect("a primary").member.node, NodeId(1));
    pair.cluster.kill(1);
    pair.cluster.wait_for_members(2, None).await;
    assert_eq!(client.get(b("k")).await, Ok(Some(b("v"))));
    assert_eq!(pair.cluster.status(2).await.role, ServerRole::Alone);
    pair.cluster.shutdown().await;
}

#[tokio::test]
async fn server_and_view_service_that_lost_only_their_log_do_not_start() {
    let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
    let mut pair = DurablePair::new(network.clone()).await;
    pair.cluster.wait_for_members(1, Some(2)).await;
    pair.cluster.shutdown().await;
    let without_log = |id: u16| NodeStorage {
        log: Box::new(wal::MemoryLog::default()),
        recovered: (protocol::Lsn(1), Vec::new()),
        ..server_storage(Arc::new(pair.disks[usize::from(id)].crash_image(0)), id)
    };
    let addr = net::Addr::any;
    let (me, storage) = (SERVICE_NODE, without_log(0));
    let options = viewservice::NodeOptions { network: network.clone(), me, addr: addr(), storage };
    let view = viewservice::server::open(options).await.err();
    let storage = without_log(1);
    let options = pbservice::NodeOptions { network, addr: addr(), view_addr: addr(), storage };
    let server = pbservice::server::open(pbservice::Config::new(NodeId(1), ""), options).await;
    for error in [view, server.err()] {
        let error = error.expect("the start is refused");
        assert!(error.to_string().contains("must not vote"), "{error}");
    }
}

/// Returns the records in a server's log.
fn records(disk: &SimDisk, id: u16) -> Vec<Record> {
    let storage = server_storage(Arc::new(disk.crash_image(0)), id);
    let read = |bytes: &Vec<u8>| protocol::record::decode(bytes).expect("decode");
    storage.recovered.1.iter().map(read).collect()
}

/// Joining with a new log and becoming the first primary can each write `Record::Initialized`. A
/// server that does both writes it once.
#[tokio::test]
async fn first_primary_logs_initialization_once() {
    let mut pair = DurablePair::new(Arc::new(MemoryNetwork::new())).await;
    pair.cluster.wait_for_members(1, Some(2)).await;
    let count_inits = |records: &[Record]| records.iter().filter(|record| is_init(record)).count();
    let first = records(&pair.disks[1], 1);
    assert_eq!((count_inits(&first), is_init(&first[0])), (1, true), "{first:?}");
    // The backup's `Initialized` record was truncated when it discarded its empty state.
    let second = records(&pair.disks[2], 2);
    assert!(!second.iter().any(is_init), "{second:?}");
    pair.cluster.shutdown().await;
}

fn is_init(record: &Record) -> bool {
    matches!(record, Record::Initialized(_))
}
