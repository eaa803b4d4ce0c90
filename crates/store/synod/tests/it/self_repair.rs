//! The life of a cluster of `synod start` under load: it grows, loses nodes, and shrinks.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use ::cluster::{planner::FORM_AFTER, registry::FIRST_SET};
use process_cluster::{Check, ProcessCluster, RunOptions, Topology, cluster};
use protocol::NodeId;

use crate::harness::{MAX_OUTAGE, assert_ok, command, synod_path, tempdir};

/// A new node counts as down until it has created its replicas, which takes seconds beside other tests.
const DOWN_AFTER: Duration = Duration::from_secs(10);
/// The limit for a repair after its trigger in a soak run, where no other test takes the processors.
const MAX_REPAIR_TIME: Duration = Duration::from_secs(10);
const ACCOUNTS: u64 = 20;
/// The number of operations that must succeed after each change.
const OPS_PER_CHANGE: usize = 200;

async fn wait_for_clients(cluster: &ProcessCluster) {
    let first = cluster.recorder.operations().len();
    let has_progressed = async || {
        let operations = cluster.recorder.operations();
        let is_ok = |op: &&history_checker::Operation| {
            matches!(op.outcome, history_checker::Completion::Ok(_))
        };
        (operations[first..].iter().filter(is_ok).count() >= OPS_PER_CHANGE).then_some(())
    };
    cluster::wait_for("the clients to make progress", has_progressed).await.unwrap();
}

/// Runs a command while the clients go on.
async fn run_ok(cluster: &ProcessCluster, line: &str) -> String {
    let mut command = command(&format!("{line} --addr {}", cluster.nodes.client_addr()));
    assert_ok(&tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap())
}

/// Runs `change`, whose repair is due after `delay`. The store must then be healthy and serve.
async fn step(
    cluster: &mut ProcessCluster,
    name: &str,
    delay: Duration,
    change: impl AsyncFnOnce(&mut ProcessCluster),
) {
    let trigger = Instant::now() + delay;
    cluster.begin_change();
    change(cluster).await;
    let time = trigger.elapsed();
    println!("{name}: done {time:.2?} after its trigger");
    assert!(!simulator::is_soak() || time < MAX_REPAIR_TIME, "{name} took {time:?}");
    let status = run_ok(cluster, "status --wait 1m").await;
    assert!(status.contains("healthy"), "{name}: {status}");
    wait_for_clients(cluster).await;
}

/// Starts more nodes, and waits for this many groups.
async fn grow(cluster: &mut ProcessCluster, nodes: usize, groups: usize) {
    while cluster.nodes.running().len() < nodes {
        cluster.nodes.start_joiner().unwrap();
    }
    let registry =
        cluster.settle("growth", |registry| registry.sets.len() == groups).await.unwrap();
    assert!(registry.sets.values().all(|set| set.nodes.len() == 3), "{registry:?}");
}

async fn wipe(cluster: &mut ProcessCluster, node: NodeId) {
    let line = cluster.nodes.arguments(node);
    cluster.kill(&[node], "to lose its disk").unwrap();
    cluster.wipe_and_restart(node).await.unwrap();
    let registry = cluster.nodes.registry.clone();
    let (&new, _) = registry.nodes.last_key_value().unwrap();
    assert!(
        registry.retired.iter().all(|old| *old < new) && !registry.is_spare(new),
        "{registry:?}"
    );
    assert_eq!(cluster.nodes.arguments(new), line);
}

async fn remove(cluster: &mut ProcessCluster, node: NodeId) {
    run_ok(cluster, &format!("node remove {}", node.0)).await;
    let exit = cluster::wait_for("its exit", async || cluster.nodes.exit_status(node)).await;
    assert_eq!(exit.unwrap().code(), Some(0));
    cluster.nodes.destroy(node).unwrap();
    cluster.settle("the removal", |registry| registry.retired.contains(&node)).await.unwrap();
}

async fn grow_repair_and_shrink(cluster: &mut ProcessCluster) {
    let now = Duration::ZERO;
    step(cluster, "1 node", now, async |_| {}).await;
    step(cluster, "3 nodes", now, async |cluster| grow(cluster, 3, 1).await).await;
    step(cluster, "empty disk among 3", now, async |cluster| wipe(cluster, NodeId(2)).await).await;
    step(cluster, "6 nodes", FORM_AFTER, async |cluster| grow(cluster, 6, 2).await).await;
    step(cluster, "7 nodes", now, async |cluster| grow(cluster, 7, 2).await).await;

    let second = *cluster.nodes.registry.sets.keys().last().unwrap();
    let leader = cluster.wait_for_leader(second, None).await.unwrap();
    step(cluster, "empty disk among 7", now, async |cluster| wipe(cluster, leader).await).await;
    // The clients were given no other address than that of this node.
    step(cluster, "dead founder", DOWN_AFTER, async |cluster| {
        cluster.kill(&[NodeId(1)], "for good").unwrap();
        cluster.leave_dead(NodeId(1)).await.unwrap();
    })
    .await;

    // The first removal dissolves the second group, and the next one uses a node that this has freed.
    for name in ["removal without a spare", "removal with a spare"] {
        let node = cluster.nodes.registry.nodes_of(FIRST_SET).next().unwrap();
        step(cluster, name, now, async |cluster| remove(cluster, node).await).await;
    }
    let registry = &cluster.nodes.registry;
    let spare = *registry.nodes.keys().find(|node| registry.is_spare(**node)).unwrap();
    step(cluster, "removal of a spare", now, async |cluster| remove(cluster, spare).await).await;
    assert_eq!(
        cluster.nodes.endpoints().0.into_keys().collect::<Vec<_>>(),
        cluster.nodes.running()
    );
    assert_eq!(cluster.nodes.running().len(), 3);
}

#[tokio::test]
#[ignore = "long"]
async fn store_grows_repairs_itself_and_shrinks_under_load() {
    let dir = tempdir();
    let options =
        RunOptions { clients: 4, seed: None, max_outage: MAX_OUTAGE, can_partition: false };
    let mut cluster = ProcessCluster::new(Topology::Start(1), options, dir.path()).unwrap();
    cluster.nodes = cluster.nodes.with_program(Path::new(synod_path()));
    cluster.nodes.down_after = Some(DOWN_AFTER);
    let run = async {
        let workload = cluster.start(ACCOUNTS).await.unwrap();
        Box::pin(grow_repair_and_shrink(&mut cluster)).await;
        cluster.finish(workload).await.unwrap()
    };
    let report = tokio::task::LocalSet::new().run_until(run).await;
    for Check { name, result, .. } in &report.checks {
        assert!(result.is_ok(), "{name}: {result:?}");
    }
    println!("longest interruption: {:.0} ms", report.interruptions.quantile_ms(1.0).unwrap());
}
