//! Durable servers: acknowledged writes survive power loss on one or all nodes.

use std::{
    io,
    sync::{Arc, mpsc},
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use layer_suites::{Parts, TestCluster};
use net::{Addr, TcpNetwork};
use pbservice::{
    Config, NodeStorage, Record, ServerRole,
    server::{self, NodeOptions},
};
use protocol::{Gid, Log, Lsn, NodeId, Rng};
use simulator::b;
use tokio::{task::JoinSet, time::Instant};
use viewservice::{SERVICE_NODE, View};
use wal::{MemoryLog, SimDisk, storage::OpenedLog};

use super::recorder::{Recorder, RecordingClient};

/// The servers that restart after a power cut, in order.
type RestartOrder = &'static [u16];

/// The primary and the backup in both orders, and each by itself.
const RESTART_ORDERS: [RestartOrder; 4] = [&[1, 2], &[2, 1], &[1], &[2]];

/// Starts a view service and the servers 1 and 2. The state transfer may still be running.
async fn start_pair(parts: Parts) -> TestCluster {
    // Small enough to cause frequent checkpoints and log truncation.
    let mut cluster = TestCluster::primary_backup(parts.snapshot_bytes(4 << 10)).await;
    cluster.start(NodeId(1)).await;
    cluster.wait_for_view("the first view", |view| view.number.0 == 1).await;
    cluster.start(NodeId(2)).await;
    cluster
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
    let mut cluster = start_pair(Parts::default()).await;
    let recorder = Recorder::new();
    let mut clients = JoinSet::new();
    let end = Instant::now() + Duration::from_secs(3);
    for client_id in 1..=3 {
        clients.spawn(run_workload(recorder.wrap(cluster.pb_client(client_id)), client_id, end));
    }

    if rng.chance(700) {
        // Wait for the state transfer in 70% of the runs. In the others, the cut may interrupt it.
        cluster.wait_for_members(1, Some(2)).await;
    }
    tokio::time::sleep(rng.between(Duration::ZERO, Duration::from_millis(300))).await;

    let status = cluster.view_status().await;
    let order = RESTART_ORDERS[seed as usize % RESTART_ORDERS.len()];
    let (before, _) = recorder.stats();
    cluster.power_cuts = rng.below(1 << 32);
    cluster.cut_power(&[SERVICE_NODE, NodeId(1), NodeId(2)]).await;

    cluster.start(SERVICE_NODE).await;
    // Until the view is acknowledged (the backup has the full state), the backup cannot recover
    // alone, so the primary must restart too.
    let needs_primary = order == [2] && !(status.is_acknowledged && status.view.backup.is_some());
    for id in if needs_primary { RESTART_ORDERS[1] } else { order } {
        cluster.start(NodeId(*id)).await;
        tokio::time::sleep(rng.between(Duration::ZERO, Duration::from_millis(800))).await;
    }

    clients.join_all().await;
    let (after, _) = recorder.stats();
    // On a busy machine, the clients' time may be over by now. The reader's get must still succeed.
    simulator::assert_choice(after > before, "the clients make progress after the cut");
    let mut reader = recorder.wrap(cluster.pb_client(9));
    reader.get(&b("log")).await.expect("get");
    recorder.assert_linearizable();

    cluster.stop_all().await;
    before
}

#[test]
fn simultaneous_power_loss_keeps_acknowledged_writes() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("a runtime");
    simulator::seeds(1, |seed| {
        // Sixteen runs at once, because each mostly waits.
        let runs = runtime.block_on(join_all((16 * seed..16 * (seed + 1)).map(run_with_power_cut)));
        let acknowledged: u64 = runs.into_iter().sum();
        simulator::assert_choice(acknowledged > 100, "over 100 operations finish before the cuts");
    });
}

/// Uses real directories and TCP, and kills both servers.
#[tokio::test]
async fn pair_recovers_from_directories_in_either_order() {
    for order in &RESTART_ORDERS[..2] {
        let mut cluster =
            start_pair(Parts::default().in_files().network(Arc::new(TcpNetwork))).await;
        let mut client = cluster.pb_client(1);
        let mut expected = String::new();
        for round in 0..3 {
            let view =
                cluster.wait_for_view("primary and backup", |view| view.backup.is_some()).await;
            for step in 0..20 {
                let value = format!("{round}.{step};");
                client.append(b("log"), b(&value)).await.expect("append");
                expected += &value;
            }

            let n1 = cluster.pb_status(1).await;
            let n2 = cluster.pb_status(2).await;
            assert!(n1.is_complete && n2.is_complete, "both are complete in {view}");

            cluster.cut_power(&[NodeId(1), NodeId(2)]).await;
            for id in *order {
                cluster.start(NodeId(*id)).await;
            }
            assert_eq!(client.get(b("log")).await, Ok(Some(b(&expected))), "{order:?}");
        }
        cluster.stop_all().await;
    }
}

#[tokio::test]
async fn backup_with_replaced_disk_receives_full_state() {
    let mut cluster = start_pair(Parts::default()).await;
    cluster.wait_for_members(1, Some(2)).await;
    let mut client = cluster.pb_client(1);
    client.put(b("k"), b("v")).await.expect("put");
    cluster.kill(NodeId(2));
    *cluster.disk(NodeId(2)) = SimDisk::new();
    cluster.start(NodeId(2)).await;
    // The new incarnation of n2 is the only candidate for backup.
    let has_rejoined = |view: &View| view.number.0 > 2 && view.member_of(NodeId(2)).is_some();
    let view = cluster.wait_for_view("the new incarnation is initialized", has_rejoined).await;
    assert_eq!(view.primary.expect("a primary").member.node, NodeId(1));
    cluster.kill(NodeId(1));
    cluster.wait_for_members(2, None).await;
    assert_eq!(client.get(b("k")).await, Ok(Some(b("v"))));
    assert_eq!(cluster.pb_status(2).await.role, ServerRole::Alone);
    cluster.stop_all().await;
}

#[tokio::test]
async fn server_and_view_service_that_lost_only_their_log_do_not_start() {
    let mut cluster = start_pair(Parts::default()).await;
    cluster.wait_for_members(1, Some(2)).await;
    cluster.stop_all().await;
    cluster.parts = cluster.parts.without_logs();
    for node in [SERVICE_NODE, NodeId(1)] {
        let error = cluster.try_start(node).await.expect_err("the start is refused");
        assert!(error.to_string().contains("must not vote"), "{error}");
    }
}

/// Returns the records in a server's log.
fn records(cluster: &mut TestCluster, node: NodeId) -> Vec<Record> {
    let disk = Arc::new(cluster.disk(node).crash_image(0));
    let storage = NodeStorage::open_on(disk, node, wal::Config::small()).expect("open storage");
    let read = |bytes: &Vec<u8>| protocol::record::decode(bytes).expect("decode");
    storage.recovered.records.iter().map(read).collect()
}

/// Joining with a new log and becoming the first primary can each write `Record::StartedEmpty`. A
/// server that does both writes it once.
#[tokio::test]
async fn first_primary_logs_initialization_once() {
    let mut cluster = start_pair(Parts::default()).await;
    cluster.wait_for_members(1, Some(2)).await;
    let count_inits = |records: &[Record]| records.iter().filter(|record| is_init(record)).count();
    let first = records(&mut cluster, NodeId(1));
    assert_eq!((count_inits(&first), is_init(&first[0])), (1, true), "{first:?}");
    // The backup's `StartedEmpty` record was truncated when it discarded its empty state.
    let second = records(&mut cluster, NodeId(2));
    assert!(!second.iter().any(is_init), "{second:?}");
    cluster.stop_all().await;
}

fn is_init(record: &Record) -> bool {
    matches!(record, Record::StartedEmpty(_))
}

/// A log that is not the one of `wal`. It passes each record to the test.
struct OwnLog(MemoryLog, mpsc::Sender<Vec<u8>>);

impl Log for OwnLog {
    fn append(&mut self, record: &[u8]) {
        self.0.append(record);
        self.1.send(record.to_vec()).expect("the test is running");
    }

    fn submit(&mut self) {
        self.0.submit();
    }

    fn poll_durable(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Lsn>> {
        self.0.poll_durable(cx)
    }

    fn truncate_prefix(&mut self, _first_needed: Lsn) {}
}

#[virtual_time::test]
async fn server_on_another_log_is_durable_by_default() {
    let cluster = TestCluster::primary_backup(Parts::default().in_memory()).await;
    let (sender, records) = mpsc::channel();
    let log = OwnLog(MemoryLog::default(), sender);
    let open = |_| Ok(OpenedLog { log, first_lsn: Lsn(1), records: Vec::new() });
    let options = NodeOptions {
        network: cluster.network("n1"),
        addr: Addr::any(),
        view_addr: cluster.view_addr(),
        storage: NodeStorage::open_custom(Arc::new(SimDisk::new()), NodeId(1), Gid::NONE, open)
            .expect("open storage"),
    };
    let _server = server::open(Config::new(NodeId(1), ""), options).await.expect("open server");

    cluster.pb_client(1).put(b("k"), b("saved")).await.expect("put");
    assert!(records.try_iter().any(|record| record.windows(5).any(|bytes| bytes == b"saved")));
}
