//! Each node of `synod start` in turn gets SIGTERM and is started again, under load.
//!
//! The tests print the slowest request but do not limit it, because other tests share the machine.
//! To measure it: `cargo test --release -p synod rolling_restarts -- --test-threads 1 --nocapture`

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use lockmgr::{LockMode, LockSpec, LockerOptions, Session};
use net::TcpNetwork;
use process_cluster::{NodeAddrs, Topology};
use protocol::NodeId;
use rustix::process::Signal;
use txn2pc::{MiniTransaction, Op};

use crate::harness::{TIMEOUT, TestCluster, signal, wait_until};

const CLIENTS: u64 = 4;
/// The number of requests that must complete while a node is down.
const REQUESTS_PER_OUTAGE: u64 = 200;

/// What the clients of one workload and the test share.
#[derive(Default)]
struct Load {
    is_over: AtomicBool,
    requests: AtomicU64,
    slowest_micros: AtomicU64,
}

impl Load {
    async fn time<T, E: std::fmt::Debug>(&self, request: impl Future<Output = Result<T, E>>) -> T {
        let start = Instant::now();
        let result = request.await.expect("no request fails");
        self.slowest_micros.fetch_max(start.elapsed().as_micros() as u64, Relaxed);
        self.requests.fetch_add(1, Relaxed);
        result
    }

    fn goes_on(&self) -> bool {
        !self.is_over.load(Relaxed)
    }
}

async fn write_and_read(load: &Load, NodeAddrs(nodes): NodeAddrs, seed: u64) {
    let connections = shardkv::Connections::new(Arc::new(TcpNetwork), nodes, seed);
    let mut client = shardkv::Client::new(connections, seed);
    client.timeout = TIMEOUT;
    while load.goes_on() {
        let version = load.time(client.put(seed.to_string().into(), "v".into())).await;
        let read = load.time(client.get(seed.to_string().into())).await;
        assert_eq!(read.map(|(_, version)| version), Some(version));
    }
}

/// Holds one lock throughout, and competes with another client for a second one.
async fn use_locks(load: &Load, NodeAddrs(nodes): NodeAddrs, seed: u64) {
    let connections = lockmgr::Connections::new(Arc::new(TcpNetwork), nodes, seed);
    let options = LockerOptions::session(Duration::from_secs(10));
    let session = Session::open(connections, options, TIMEOUT, seed).await.unwrap();
    let [own, shared] = [format!("own {seed}"), format!("shared {}", seed / 2)]
        .map(|name| LockSpec::new(name.as_str(), LockMode::X));
    session.acquire(vec![own.clone()], TIMEOUT).await.unwrap();
    while load.goes_on() {
        load.time(session.acquire(vec![shared.clone()], TIMEOUT)).await;
        load.time(session.release(shared.name.clone(), None)).await;
        load.time(session.renew()).await;
    }
    assert!(session.token(&own.name).is_some(), "the lock was lost");
}

/// Adds to keys of both groups in one transaction, and reads them back.
async fn run_transactions([load]: &[Load; 1], NodeAddrs(master): NodeAddrs, seed: u64) {
    let connections = txn2pc::Connections::new(Arc::new(TcpNetwork), master, seed);
    let mut client = txn2pc::Client::new(connections, seed);
    client.timeout = TIMEOUT;
    let keys: Vec<_> = (0..6).map(|key| bytes::Bytes::from(format!("{seed}/{key}"))).collect();
    let add = Op::Add { delta: 1, min: 0, max: i64::MAX };
    let ops: Vec<_> = keys.iter().map(|key| (key.clone(), add.clone())).collect();
    for count in (1..).take_while(|_| load.goes_on()) {
        load.time(client.txn(MiniTransaction { compares: Vec::new(), ops: ops.clone() })).await;
        let reads = load.time(client.get_many(keys.clone())).await;
        assert!(
            reads.iter().all(|read| read.value == Some(format!("{count}").into())),
            "{reads:?}"
        );
    }
}

/// Stops a node with SIGTERM. Returns the number of groups that it has handed over.
fn terminate(cluster: &mut TestCluster, node: NodeId) -> usize {
    signal(cluster.pid(node).unwrap(), Signal::TERM);
    assert_eq!(cluster.wait_for_exit(node), Some(0));
    let log = cluster.log(node);
    assert!(!log.contains("no other node has taken over"), "{log}");
    let (before_signal, after_signal) = log.rsplit_once("signal again").unwrap();
    let (_, since_start) = before_signal.rsplit_once("is listening on").unwrap();
    let last_run = since_start.to_owned() + after_signal;
    for group in ["registry-replica", "master-replica", "lock-replica", "group=1", "group=2"] {
        let mut lines = last_run.lines().filter(|line| line.contains(group));
        let role = lines.rfind(|line| line.contains("leader") || line.contains("follows"));
        assert!(role.is_none_or(|role| role.contains("follows")), "it left no successor: {log}");
    }
    after_signal.matches("stepped down to transfer").count()
}

/// Restarts each node twice. Each client runs `N` workloads.
fn restart_all<const N: usize>(
    nodes: u16,
    leader_lease: bool,
    client: impl AsyncFn(&[Load; N], NodeAddrs, u64) + Send + 'static,
) {
    let mut cluster = TestCluster::unstarted(Topology::Start(nodes));
    cluster.leader_lease = leader_lease;
    cluster.variables.push(("SYNOD_LOG", "info,tarpc=off".into()));
    let mut cluster = cluster.started();
    cluster.wait_for_status("healthy");

    let loads = Arc::new([(); N].map(|()| Load::default()));
    let endpoints = cluster.endpoints();
    let shared = Arc::clone(&loads);
    let clients = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(join_all((0..CLIENTS).map(|id| client(&shared, endpoints.clone(), id))));
    });
    let wait_for_requests = || {
        let targets =
            loads.each_ref().map(|load| load.requests.load(Relaxed) + REQUESTS_PER_OUTAGE);
        for (load, target) in loads.iter().zip(targets) {
            let is_done = || load.requests.load(Relaxed) >= target || clients.is_finished();
            wait_until("the clients make progress", is_done);
        }
    };

    wait_for_requests();
    for load in loads.iter() {
        load.slowest_micros.store(0, Relaxed);
    }

    let mut handovers = 0;
    for node in cluster.running().repeat(2) {
        cluster.run_ok(&format!("node safe-to-stop {}", node.0));
        handovers += terminate(&mut cluster, node);
        wait_for_requests();
        cluster.start(node).unwrap();
    }

    for load in loads.iter() {
        load.is_over.store(true, Relaxed);
    }
    clients.join().unwrap();

    let groups = 3 + cluster.registry.sets.len();
    assert!(handovers >= groups, "only {handovers} leaders were stopped");
    for load in loads.iter() {
        let slowest = Duration::from_micros(load.slowest_micros.load(Relaxed));
        let requests = load.requests.load(Relaxed);
        println!(
            "leases {leader_lease}: {handovers} handovers, {requests} requests, slowest {slowest:?}"
        );
    }
}

#[test]
#[ignore = "long"]
fn no_request_fails_and_no_lock_is_lost() {
    for leader_lease in [false, true] {
        restart_all(3, leader_lease, async |[keys, locks], nodes, seed| {
            tokio::join!(write_and_read(keys, nodes.clone(), seed), use_locks(locks, nodes, seed));
        });
    }
}

#[test]
#[ignore = "long"]
fn no_transaction_fails() {
    for leader_lease in [false, true] {
        restart_all(6, leader_lease, run_transactions);
    }
}
