//! The snapshots of running nodes: failed writes, damaged files and large stores.

use std::{
    fs,
    ops::Range,
    os::unix::fs::FileExt,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use bytes::Bytes;
use paxosrsm::{consensus::Role, message::NodeStatus};
use process_cluster::{Connections, Topology};
use protocol::{Gid, NodeId};
use synod::Client;
use tokio::runtime::{Builder, Runtime};

use crate::harness::{NODES, TIMEOUT, TestCluster, lacks_linux, wait_until};

const VALUE: Bytes = Bytes::from_static(&[b'v'; 256]);

/// A blocking client of a store.
struct Operator {
    runtime: Runtime,
    /// The replicas that hold the keys.
    connections: paxosrsm::client::Connections<()>,
    client: Client,
}

impl Operator {
    fn new(store: &TestCluster) -> Self {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let _context = runtime.enter();
        let all = process_cluster::cluster::connect(store, 1);
        let connections = match all.clone() {
            Connections::Kv(group) => group.untyped(),
            Connections::Shard(shards) => {
                shards.shardkv().group_at(Gid(1), store.endpoints().0).untyped()
            }
            Connections::Pb(_) => unreachable!(),
        };
        let client = Client::new(&all.into(), 1, TIMEOUT);
        Self { runtime, connections, client }
    }

    fn put(&mut self, keys: impl IntoIterator<Item = u64>, value: &Bytes) {
        let pairs = keys.into_iter().map(|key| (format!("{key:020}").into(), value.clone()));
        self.runtime.block_on(self.client.put_many(pairs.collect())).unwrap();
    }

    /// Writes more than the log retains after a snapshot, so a lagging node needs the snapshot.
    fn exceed_log_retention(&mut self) {
        for _ in 0..18 {
            self.put([0], &vec![b'v'; 1 << 20].into());
        }
    }

    fn call<T>(&self, call: impl Future<Output = Result<T, net::CallError>>) -> Option<T> {
        // The tasks that reconnect run only while the runtime does.
        self.runtime.block_on(async { tokio::time::sleep(Duration::from_millis(5)).await });
        self.runtime.block_on(call).ok()
    }

    fn status(&self, node: NodeId) -> NodeStatus {
        let mut status = None;
        wait_until("the node answers", || {
            status = self.call(self.connections.status(node));
            status.is_some()
        });
        status.unwrap()
    }

    /// Returns the nodes, with the leader first.
    fn leader_first(&mut self) -> [NodeId; 3] {
        self.put([0], &VALUE);
        let mut nodes = NODES;
        nodes.sort_by_cached_key(|node| self.status(*node).replica.consensus.role != Role::Leader);
        nodes
    }

    /// Makes each of `nodes` take a snapshot that reaches the highest applied index among them.
    fn snapshot(&self, nodes: &[NodeId]) {
        let applied = nodes.iter().map(|node| self.status(*node).replica.applied).max().unwrap();
        for node in nodes {
            let request = || self.call(self.connections.snapshot(*node, applied));
            wait_until("the snapshot is durable", || request().flatten().is_some());
        }
    }

    fn wait_until_caught_up(&self, node: NodeId, peer: NodeId) {
        let target = self.status(peer).replica.applied;
        wait_until("the node has caught up", || self.status(node).replica.applied >= target);
        assert_eq!(self.status(node).replica.difference(&self.status(peer).replica), None);
    }
}

/// Makes `node` take a snapshot of all acknowledged writes, and returns its file. All nodes must
/// be running.
pub(crate) fn take_snapshot(store: &TestCluster, node: NodeId) -> PathBuf {
    let operator = Operator::new(store);
    for peer in NODES {
        operator.wait_until_caught_up(node, peer);
    }
    operator.snapshot(&[node]);
    snapshot_files(store, node).pop().unwrap()
}

/// Makes `node` install a peer's snapshot, from which its log then continues. Returns its file.
pub(crate) fn install_snapshot(store: &mut TestCluster, node: NodeId) -> PathBuf {
    let mut operator = Operator::new(store);
    let peers: Vec<_> = NODES.into_iter().filter(|peer| *peer != node).collect();
    store.kill(node).unwrap();
    operator.exceed_log_retention();
    operator.snapshot(&peers);
    store.start(node).unwrap();
    operator.wait_until_caught_up(node, peers[0]);
    snapshot_files(store, node).pop().unwrap()
}

/// Returns the directory of the replica that holds the keys.
fn replica_dir(store: &TestCluster, node: NodeId) -> PathBuf {
    store.data_dir(node).join(if store.topology == Topology::Kv { "" } else { "group-1" })
}

/// Returns the snapshot files of a node, oldest first, including unfinished ones.
fn snapshot_files(store: &TestCluster, node: NodeId) -> Vec<PathBuf> {
    let entries = fs::read_dir(replica_dir(store, node)).unwrap().flatten();
    let entries = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("snap-"));
    let mut files: Vec<_> = entries.map(|entry| entry.path()).collect();
    files.sort();
    files
}

fn damage_newest_snapshot(store: &TestCluster, node: NodeId) {
    let file = fs::File::options().write(true).open(snapshot_files(store, node).pop().unwrap());
    file.unwrap().write_all_at(b"damage", 200).unwrap();
}

#[test]
fn unfinished_snapshot_is_deleted_after_failure_and_on_restart() {
    if lacks_linux("prlimit") {
        return;
    }
    let mut store = TestCluster::store();
    let mut operator = Operator::new(&store);
    let [leader, _, node] = operator.leader_first();
    operator.put([0], &vec![b'v'; 1 << 20].into());
    operator.wait_until_caught_up(node, leader);
    let applied = operator.status(node).replica.applied;
    // If the log hits the file size limit before the snapshot does, the node exits. Restart it.
    wait_until("the write fails", || {
        if store.exit_status(node).is_some() {
            store.start(node).unwrap();
            operator.wait_until_caught_up(node, leader);
        }
        store.limit_file_size(node, 500_000);
        operator.call(operator.connections.snapshot(node, applied));
        store.log(node).contains("failed to write a snapshot")
    });
    wait_until("no file remains", || {
        snapshot_files(&store, node).is_empty() || store.exit_status(node).is_some()
    });

    store.kill(node).unwrap();
    fs::write(replica_dir(&store, node).join(format!("snap-{:020}.tmp", 99)), "half").unwrap();
    store.start(node).unwrap();
    operator.wait_until_caught_up(node, leader);
    assert!(snapshot_files(&store, node).is_empty());
}

#[test]
fn damaged_snapshots_are_replaced() {
    let mut store = TestCluster::store();
    let mut operator = Operator::new(&store);
    let [leader, other, node] = operator.leader_first();
    store.kill(node).unwrap();
    operator.exceed_log_retention();
    operator.snapshot(&[leader, other]);
    damage_newest_snapshot(&store, leader);
    damage_newest_snapshot(&store, other);
    store.start(node).unwrap();
    operator.wait_until_caught_up(node, leader);
    assert!(store.log(node).contains("checksums do not match"), "{}", store.log(node));

    // The node's own snapshot is damaged, and its log starts after it.
    store.kill(node).unwrap();
    damage_newest_snapshot(&store, node);
    store.start(node).unwrap();
    operator.wait_until_caught_up(node, leader);
}

/// Returns a field of a node's `/proc/PID/status`, in megabytes.
fn memory_mb(store: &TestCluster, node: NodeId, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", store.pid(node).unwrap())).unwrap();
    let value = status.split_whitespace().skip_while(|word| *word != field).nth(1);
    value.unwrap().parse::<u64>().unwrap() / 1000
}

/// Repeats `operation` on a thread until `is_done`. Returns the calls that took more than 10 ms.
fn record_slow_calls(
    is_done: &Arc<AtomicBool>,
    mut operation: impl FnMut() + Send + 'static,
) -> JoinHandle<Vec<Range<Instant>>> {
    let is_done = Arc::clone(is_done);
    std::thread::spawn(move || {
        let calls = std::iter::from_fn(|| {
            let start = Instant::now();
            (!is_done.load(Relaxed)).then(&mut operation).map(|()| start..Instant::now())
        });
        calls.filter(|call| call.end - call.start > Duration::from_millis(10)).collect()
    })
}

/// Returns the duration of the slowest call, not counting its overlap with `stalls`.
fn slowest_call(calls: &[Range<Instant>], stalls: &[Range<Instant>]) -> Duration {
    let durations = calls.iter().map(|call| {
        let overlaps = stalls.iter().map(|stall| {
            stall.end.min(call.end).saturating_duration_since(stall.start.max(call.start))
        });
        call.end - call.start - overlaps.sum::<Duration>()
    });
    durations.max().unwrap_or_default()
}

/// Simulations cannot see pauses, because their time stands still while a replica computes.
#[test]
#[ignore = "needs an optimized build, an idle machine, 8 GB of memory and 10 GB of disk"]
fn large_store_takes_and_installs_snapshots_without_pause() {
    if lacks_linux("/proc") {
        return;
    }
    const KEYS: u64 = 3_000_000;
    if cfg!(debug_assertions) {
        return simulator::report_skipped("this measurement needs `cargo test --release`");
    }
    let mut store = TestCluster::kv();
    let mut operator = Operator::new(&store);
    let [leader, other, lagging] = operator.leader_first();
    let term = operator.status(leader).replica.consensus.term;
    for first in (0..KEYS).step_by(1000) {
        operator.put(first..first + 1000, &VALUE);
    }
    let loaded_mb = memory_mb(&store, leader, "VmRSS:");

    let is_done = Arc::new(AtomicBool::new(false));
    let writers = [1, 2, 3, 4].map(|seed| {
        let mut writer = Operator::new(&store);
        let mut rng = protocol::Rng::new(seed);
        writer.put([0], &VALUE);
        record_slow_calls(&is_done, move || writer.put([rng.below(KEYS)], &VALUE))
    });
    // Syncs of an unrelated file show whether a slow put has waited for the disk or for a replica.
    let file = fs::File::create(store.dir.path().join("unrelated")).unwrap();
    let stalls = record_slow_calls(&is_done, move || {
        file.write_all_at(&VALUE, 0).and_then(|()| file.sync_data()).unwrap();
        std::thread::sleep(Duration::from_millis(2));
    });
    for _ in 0..3 {
        operator.snapshot(&NODES);
    }
    store.kill(lagging).unwrap();
    operator.exceed_log_retention();
    operator.snapshot(&[leader, other]);
    store.start(lagging).unwrap();
    operator.wait_until_caught_up(lagging, leader);
    is_done.store(true, Relaxed);

    let puts = writers.map(|writer| writer.join().unwrap()).concat();
    let slowest = slowest_call(&puts, &[]);
    let own = slowest_call(&puts, &stalls.join().unwrap());
    println!("slowest put without the time in which the disk stalled: {own:?}");
    let syncs = NODES.map(|node| operator.status(node).log.unwrap().max_sync_us);
    let sync = Duration::from_micros(syncs.into_iter().max().unwrap());
    let peaks = [leader, other, lagging].map(|node| memory_mb(&store, node, "VmHWM:"));
    println!("slowest put {slowest:?}, sync {sync:?}; {loaded_mb} MB loaded, peaks {peaks:?} MB");
    assert!(store.log(lagging).contains("installed a snapshot"));
    assert_eq!(operator.status(leader).replica.consensus.term, term, "there was an election");
    assert!(slowest <= Duration::from_millis(100) + sync);
    let snapshot_mb = KEYS * 280 / 1_000_000;
    assert!(peaks[0] < loaded_mb + snapshot_mb, "a snapshot was built in memory");
    assert!(peaks[2] < loaded_mb + snapshot_mb, "the old state was kept during the installation");
}
