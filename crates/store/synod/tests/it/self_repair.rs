//! The life of a cluster of `synod start` under load: it grows, loses nodes, and shrinks.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use ::cluster::{planner::FORM_AFTER, registry::FIRST_SET};
use process_cluster::{Check, RunOptions, Testbed, Topology, cluster};
use protocol::NodeId;

use crate::harness::{MAX_OUTAGE, assert_ok, command, synod_path, tempdir};

/// A new node counts as down until it has created its replicas, which takes seconds beside other tests.
const DOWN_AFTER: Duration = Duration::from_secs(10);
/// The limit for a repair after its trigger in a soak run, where no other test takes the processors.
const MAX_REPAIR_TIME: Duration = Duration::from_secs(10);
const ACCOUNTS: u64 = 20;
/// The number of operations that must succeed after each change.
const OPS_PER_CHANGE: usize = 200;

async fn wait_for_clients(testbed: &Testbed) {
    let first = testbed.recorder.operations().len();
    let has_progressed = async || {
        let operations = testbed.recorder.operations();
        let is_ok = |op: &&history_checker::Operation| {
            matches!(op.outcome, history_checker::Completion::Ok(_))
        };
        (operations[first..].iter().filter(is_ok).count() >= OPS_PER_CHANGE).then_some(())
    };
    cluster::wait_for("the clients to make progress", has_progressed).await.unwrap();
}

/// Runs a command while the clients go on.
async fn run_ok(testbed: &Testbed, line: &str) -> String {
    let mut command = command(&format!("{line} --addr {}", testbed.nodes.client_addr()));
    assert_ok(&tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap())
}

/// Runs `change`, whose repair is due after `delay`. The store must then be healthy and serve.
async fn step(
    testbed: &mut Testbed,
    name: &str,
    delay: Duration,
    change: impl AsyncFnOnce(&mut Testbed),
) {
    let trigger = Instant::now() + delay;
    testbed.begin_change();
    change(testbed).await;
    let time = trigger.elapsed();
    println!("{name}: done {time:.2?} after its trigger");
    assert!(!simulator::is_soak() || time < MAX_REPAIR_TIME, "{name} took {time:?}");
    let status = run_ok(testbed, "status --wait 1m").await;
    assert!(status.contains("healthy"), "{name}: {status}");
    wait_for_clients(testbed).await;
}

/// Starts more nodes, and waits for this many groups.
async fn grow(testbed: &mut Testbed, nodes: usize, groups: usize) {
    while testbed.nodes.running().len() < nodes {
        testbed.nodes.start_joiner().unwrap();
    }
    let registry =
        testbed.settle("growth", |registry| registry.sets.len() == groups).await.unwrap();
    assert!(registry.sets.values().all(|set| set.nodes.len() == 3), "{registry:?}");
}

async fn wipe(testbed: &mut Testbed, node: NodeId) {
    let line = testbed.nodes.arguments(node);
    testbed.kill(&[node], "to lose its disk").unwrap();
    testbed.wipe_and_restart(node).await.unwrap();
    let registry = testbed.nodes.registry.clone();
    let (&new, _) = registry.nodes.last_key_value().unwrap();
    assert!(
        registry.retired.iter().all(|old| *old < new) && !registry.is_spare(new),
        "{registry:?}"
    );
    assert_eq!(testbed.nodes.arguments(new), line);
}

async fn remove(testbed: &mut Testbed, node: NodeId) {
    run_ok(testbed, &format!("node remove {}", node.0)).await;
    let exit = cluster::wait_for("its exit", async || testbed.nodes.exit_status(node)).await;
    assert_eq!(exit.unwrap().code(), Some(0));
    testbed.nodes.destroy(node).unwrap();
    testbed.settle("the removal", |registry| registry.retired.contains(&node)).await.unwrap();
}

async fn grow_repair_and_shrink(testbed: &mut Testbed) {
    let now = Duration::ZERO;
    step(testbed, "1 node", now, async |_| {}).await;
    step(testbed, "3 nodes", now, async |testbed| grow(testbed, 3, 1).await).await;
    step(testbed, "empty disk among 3", now, async |testbed| wipe(testbed, NodeId(2)).await).await;
    step(testbed, "6 nodes", FORM_AFTER, async |testbed| grow(testbed, 6, 2).await).await;
    step(testbed, "7 nodes", now, async |testbed| grow(testbed, 7, 2).await).await;

    let second = *testbed.nodes.registry.sets.keys().last().unwrap();
    let leader = testbed.wait_for_leader(second, None).await.unwrap();
    step(testbed, "empty disk among 7", now, async |testbed| wipe(testbed, leader).await).await;
    // The clients were given no other address than that of this node.
    step(testbed, "dead founder", DOWN_AFTER, async |testbed| {
        testbed.kill(&[NodeId(1)], "for good").unwrap();
        testbed.leave_dead(NodeId(1)).await.unwrap();
    })
    .await;

    // The first removal dissolves the second group, and the next one uses a node that this has freed.
    for name in ["removal without a spare", "removal with a spare"] {
        let node = testbed.nodes.registry.nodes_of(FIRST_SET).next().unwrap();
        step(testbed, name, now, async |testbed| remove(testbed, node).await).await;
    }
    let registry = &testbed.nodes.registry;
    let spare = *registry.nodes.keys().find(|node| registry.is_spare(**node)).unwrap();
    step(testbed, "removal of a spare", now, async |testbed| remove(testbed, spare).await).await;
    assert_eq!(
        testbed.nodes.endpoints().0.into_keys().collect::<Vec<_>>(),
        testbed.nodes.running()
    );
    assert_eq!(testbed.nodes.running().len(), 3);
}

#[tokio::test]
#[ignore = "long"]
async fn store_grows_repairs_itself_and_shrinks_under_load() {
    let dir = tempdir();
    let options =
        RunOptions { clients: 4, seed: None, max_outage: MAX_OUTAGE, can_partition: false };
    let mut testbed = Testbed::new(Topology::Start(1), options, dir.path()).unwrap();
    testbed.nodes = testbed.nodes.with_program(Path::new(synod_path()));
    testbed.nodes.down_after = Some(DOWN_AFTER);
    let run = async {
        let workload = testbed.start(ACCOUNTS).await.unwrap();
        Box::pin(grow_repair_and_shrink(&mut testbed)).await;
        testbed.finish(workload).await.unwrap()
    };
    let report = tokio::task::LocalSet::new().run_until(run).await;
    for Check { name, result, .. } in &report.checks {
        assert!(result.is_ok(), "{name}: {result:?}");
    }
    println!("longest interruption: {:.0} ms", report.interruptions.quantile_ms(1.0).unwrap());
}
