//! Runs the real servers of the stores on any parts, and checks what their clients saw.

use std::rc::Rc;

use history_checker::Completion;
use process_cluster::{
    Bank, Check, Connections, Recorder, Workload, cluster::wait_for_leader, run_checks,
};
use protocol::{Gid, NodeId};

use crate::{Layer, Parts, TestCluster, wait_until};

/// The number of clients that use single keys, and of those that transfer money.
const CLIENTS: u64 = 4;
const ACCOUNTS: u64 = 20;
/// The operations that must be acknowledged after each fault.
const OPERATIONS_PER_STEP: usize = 150;
/// Small enough that each step takes a snapshot, so that a replica that was down needs one.
const SNAPSHOT_BYTES: u64 = 1500;
/// The seed of the workloads. The order of events still depends on threads and real time.
const SEED: u64 = 1;

/// Checks that the key/value store, the sharded store and a bank on top of it keep their guarantees
/// on these parts. Prints a line for each guarantee, and takes about ten seconds.
///
/// The real servers and clients run in this process. Meanwhile a leader is cut off, a leader loses
/// power, shards move, and all nodes lose power at once. The history must be linearizable, its
/// transactions strictly serializable, and the replicas must end up equal.
///
/// # Panics
///
/// If a guarantee is broken, with its name at the start of the message. A panic within a server
/// aborts the process. Must not be called from asynchronous code.
pub fn check_stores(parts: Parts) {
    let parts = parts.snapshot_bytes(SNAPSHOT_BYTES);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    tokio::task::LocalSet::new().block_on(&runtime.expect("a runtime"), async {
        report("key/value store", check_kv(parts.clone()).await);
        report("sharded store", check_sharded(parts).await);
    });
}

async fn check_kv(parts: Parts) -> Vec<Check> {
    let mut run = Run { cluster: TestCluster::kv(parts).await, recorder: Recorder::new() };
    let group = run.cluster.kv_connections("client");
    let connections = Connections::Kv(group.clone());
    let workload = Workload::start(&run.recorder, &connections, SEED, CLIENTS);

    run.fail_leaders(&group).await;
    run.cut_all_power().await;

    workload.stop().await;
    let checks = run_checks(&run.recorder, &connections, CLIENTS).await;
    run.cluster.stop_all().await;
    checks
}

async fn check_sharded(parts: Parts) -> Vec<Check> {
    let cluster = TestCluster::sharded_on(parts, Layer::Datastore, &[&[1, 2], &[3]]).await;
    cluster.join(1).await;
    cluster.join(2).await;

    let store = cluster.txn_connections(SEED);
    let recorder = Recorder::new();
    let connections = Connections::Shard(store.clone());
    let mut bank = Bank::start(&recorder, &store, SEED, ACCOUNTS, CLIENTS)
        .await
        .expect("progress: the accounts are opened");
    let workload = Workload::start(&recorder, &connections, SEED, CLIENTS);

    let mut run = Run { cluster, recorder };
    run.cluster.join(3).await;
    let map = run.cluster.master().map(None).await.expect("progress: the shardmaster answers");
    run.fail_leaders(&store.shardkv().group(Gid(1), &map)).await;
    run.cluster.leave(2).await;
    run.cut_all_power().await;

    workload.stop().await;
    let mut checks = bank.stop_and_check().await;
    checks.extend(run_checks(&run.recorder, &connections, CLIENTS).await);
    run.cluster.stop_all().await;
    checks
}

/// A cluster and the history of its clients.
struct Run {
    cluster: TestCluster,
    recorder: Rc<Recorder>,
}

impl Run {
    /// Cuts off the leader of `group`, and then cuts the power of its successor.
    async fn fail_leaders<P>(&mut self, group: &paxosrsm::client::Connections<P>) {
        self.serve("without faults").await;
        if group.servers().len() < 3 {
            return;
        }
        let leader = async |except| -> NodeId {
            wait_for_leader(group, except).await.unwrap_or_else(|error| panic!("progress: {error}"))
        };

        let first = leader(None).await;
        self.cluster.faults.isolate(&first.to_string());
        self.serve("while a leader is cut off").await;
        self.cluster.faults.clear();

        self.cluster.cut_power(&[leader(Some(first)).await]).await;
        self.serve("after a leader has lost power").await;

        self.cluster.start_all().await;
        self.serve("after a restart").await;
    }

    async fn cut_all_power(&mut self) {
        self.cluster.cut_power(&self.cluster.nodes()).await;
        self.cluster.start_all().await;
        self.serve("after all nodes have lost power").await;
    }

    /// Waits until further operations are acknowledged.
    async fn serve(&self, when: &str) {
        let start = self.recorder.operations().len();
        wait_until(&format!("the store serves {when}"), async || {
            let operations = &self.recorder.operations()[start..];
            let is_acknowledged =
                |op: &&history_checker::Operation| matches!(op.outcome, Completion::Ok(_));
            operations.iter().filter(is_acknowledged).count() >= OPERATIONS_PER_STEP
        })
        .await;
    }
}

fn report(store: &str, checks: Vec<Check>) {
    for Check { name, property, result } in checks {
        if let Err(error) = result {
            panic!("{name}: in the {store}, it does not hold that {property}: {error}");
        }
        println!("Test: {store}: {property} ... Passed");
    }
}
