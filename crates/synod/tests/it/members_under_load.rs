//! Changes of members while clients use the store. Each test checks the history and prints the
//! interruptions. A soak run repeats the changes for five minutes, and limits the interruptions.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use protocol::{Gid, NodeId};
use testbed::{Connections, RunOptions, Testbed, Topology, cluster};

use crate::{
    demo::{assert_passed, run},
    harness::{SYNOD, assert_ok, command, tempdir},
};

const SOAK_TIME: Duration = Duration::from_secs(300);
/// The limit for the 99th percentile of the interruptions in a soak run.
const MAX_INTERRUPTION_MS: f64 = 1000.0;
/// The limit for any outage. Other tests can keep a node from running for seconds.
pub(crate) const MAX_OUTAGE: Duration = Duration::from_secs(20);
/// The number of operations that must succeed after each change.
const OPS_PER_CHANGE: usize = 200;

/// Runs `round` on a single group under load.
async fn check_under_load(round: impl AsyncFn(&mut Testbed)) {
    let dir = tempdir();
    let options =
        RunOptions { clients: 4, seed: None, max_outage: MAX_OUTAGE, can_partition: false };
    let mut testbed = Testbed::new(Topology::Kv, options, dir.path()).unwrap();
    testbed.nodes = testbed.nodes.with_program(Path::new(SYNOD));
    let run = async {
        let workload = testbed.start(0).await.unwrap();
        let start = Instant::now();
        wait_for_clients(&testbed).await;
        round(&mut testbed).await;
        while sim::is_soak() && start.elapsed() < SOAK_TIME {
            round(&mut testbed).await;
        }
        testbed.reconnect();
        testbed.finish(workload).await.unwrap()
    };
    let report = tokio::task::LocalSet::new().run_until(run).await;
    for (name, _, result) in &report.checks {
        assert!(result.is_ok(), "{name}: {result:?}");
    }
    let [p50, p99] =
        [0.5, 0.99].map(|quantile| report.interruptions.quantile_ms(quantile).unwrap());
    println!("changes: {}; interruptions: p50 {p50:.0} ms, p99 {p99:.0} ms", report.changes);
    assert!(!sim::is_soak() || p99 < MAX_INTERRUPTION_MS);
}

pub(crate) async fn wait_for_clients(testbed: &Testbed) {
    let first = testbed.recorder.operations().len();
    let has_progressed = async || {
        let operations = testbed.recorder.operations();
        let is_ok = |op: &&histcheck::Operation| matches!(op.outcome, histcheck::Completion::Ok(_));
        (operations[first..].iter().filter(is_ok).count() >= OPS_PER_CHANGE).then_some(())
    };
    cluster::wait_for("the clients to make progress", has_progressed).await.unwrap();
}

/// Runs `synod member`, and then waits until the clients have used the new membership.
async fn member(testbed: &Testbed, line: &str) {
    let mut command = command(&format!("member {line} --addr {}", testbed.nodes.endpoints()));
    let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
    testbed.recorder.log(&format!("member {line}: {}", assert_ok(&output)));
    wait_for_clients(testbed).await;
}

/// Grows to five voters, and removes the leader twice.
async fn grow_and_shrink(testbed: &mut Testbed) {
    for _ in 0..2 {
        testbed.begin_change();
        let node = testbed.nodes.start_joiner(testbed.nodes.running()[0]).unwrap();
        member(testbed, &format!("add {}={}", node.0, testbed.nodes.addr(node))).await;
        member(testbed, &format!("promote {}", node.0)).await;
    }
    for _ in 0..2 {
        testbed.reconnect();
        let leader = testbed.wait_for_leader(Gid::NONE, None).await.unwrap();
        testbed.begin_change();
        member(testbed, &format!("remove {}", leader.0)).await;
        let exit = cluster::wait_for("its exit", async || testbed.nodes.exit_status(leader)).await;
        assert!(exit.unwrap().success());
        testbed.nodes.destroy(leader).unwrap();
    }
}

async fn restart_elsewhere(testbed: &mut Testbed, nodes: &[NodeId]) {
    testbed.kill(nodes, "to get another address").unwrap();
    nodes.iter().for_each(|node| testbed.nodes.assign_new_address(*node).unwrap());
    testbed.restart(nodes).await.unwrap();
}

#[tokio::test]
async fn group_grows_to_five_and_shrinks_to_three() {
    check_under_load(grow_and_shrink).await;
}

#[tokio::test]
async fn clients_follow_addresses_that_change_one_by_one() {
    check_under_load(async |testbed| {
        for node in testbed.nodes.running() {
            testbed.begin_change();
            restart_elsewhere(testbed, &[node]).await;
            member(testbed, &format!("move {}={}", node.0, testbed.nodes.addr(node))).await;
        }
    })
    .await;
}

/// No node is left to tell the clients, so the test does. The time in which no node runs does not
/// count as an interruption.
#[tokio::test]
async fn group_restarts_with_all_new_addresses() {
    check_under_load(async |testbed| {
        let Connections::Kv(clients) = testbed.connections.clone() else { unreachable!() };
        testbed.begin_change();
        let killed_at = testbed.recorder.now();
        restart_elsewhere(testbed, &testbed.nodes.running()).await;
        testbed.excuse_outage_since(killed_at);
        let _ = clients.to_group(Gid::NONE, &testbed.nodes.endpoints().0);
        wait_for_clients(testbed).await;
        member(testbed, &format!("move {}", testbed.nodes.endpoints())).await;
    })
    .await;
}

fn assert_chaos_replaces(flags: &str) {
    let dir = tempdir();
    let report =
        assert_passed(&run(dir.path(), &format!("chaos --replace --clients 4 -o json {flags}")));
    assert!(report["changes"].as_u64() >= Some(2), "{report}");
    assert!(report["interruption_ms"]["p99"].as_f64() > Some(0.0), "{report}");
}

#[test]
fn chaos_replaces_replicas_of_single_group() {
    assert_chaos_replaces("--duration 12s --store kv");
}

/// The first turn is that of the first set, which also holds the registry and the shardmaster.
#[test]
fn chaos_wipes_nodes_of_sharded_store() {
    assert_chaos_replaces("--duration 20s");
}
