//! `--leader-lease` with three nodes of `synod start`.

use std::time::Duration;

use process_cluster::{Partition, Topology};
use protocol::NodeId;
use rustix::process::Signal;
use serde_json::Value;

use crate::harness::{
    BackgroundProcess, NODES, TestCluster, json_lines, signal, stdout, wait_until,
};

/// Waits until group 1 has answered a read under a lease. `status` makes such a read.
fn leader_with_lease(cluster: &TestCluster) -> NodeId {
    let has_used_lease = |report: &Value| {
        let consensus = &report["replica"]["consensus"];
        report["group"] == 1
            && consensus["role"] == "leader"
            && consensus["lease_reads"].as_u64() > Some(0)
    };
    let mut leader = None;
    wait_until("a read uses a lease", || {
        let reports = json_lines(&stdout(&cluster.run("status -o json")));
        leader = reports.into_iter().find(has_used_lease);
        leader.is_some()
    });
    NodeId(leader.unwrap()["node"].as_u64().unwrap() as u16)
}

fn start_with_leases() -> TestCluster {
    let mut cluster = TestCluster::unstarted(Topology::Start(3));
    cluster.leader_lease = true;
    cluster.use_proxy(Duration::ZERO, None).unwrap();
    let cluster = cluster.started();
    cluster.run_ok("put k old");
    cluster
}

#[test]
fn stopped_leader_answers_no_stale_read_when_it_continues() {
    let cluster = start_with_leases();
    let leader = leader_with_lease(&cluster);
    let mut reader = BackgroundProcess::start(&mut cluster.command("shell -o plain"));
    reader.send_input("get k\n");
    reader.wait_for_output("old");
    let leader_pid = cluster.pid(leader).unwrap();
    signal(leader_pid, Signal::STOP);

    // Otherwise the `Prepare` of its successor would wait in its socket.
    cluster.partition(Partition::FromNodes(leader));
    cluster.run_ok("put k new");
    let others: Vec<_> = cluster.pids().into_iter().filter(|pid| *pid != leader_pid).collect();
    let log_start = cluster.log(leader).len();

    // Only its clock can tell the old leader that it must not answer this read.
    for other in &others {
        signal(*other, Signal::STOP);
    }
    reader.send_input("get k\n");
    signal(leader_pid, Signal::CONT);
    wait_until("the leader steps down", || {
        let log = cluster.log(leader);
        log[log_start..]
            .lines()
            .any(|line| line.contains("knows no leader") && line.ends_with("group=1"))
    });
    cluster.partition(Partition::None);
    for other in &others {
        signal(*other, Signal::CONT);
    }
    assert_eq!(reader.output().lines().filter(|line| *line == "old").count(), 1, "a stale read");
    reader.wait_for_output("new");
}

#[test]
fn nodes_may_differ_in_the_option() {
    let mut cluster = start_with_leases();
    cluster.kill(NODES[2]).unwrap();
    let leader = leader_with_lease(&cluster);
    cluster.leader_lease = false;
    cluster.start(NODES[2]).unwrap();
    cluster.kill(leader).unwrap();
    assert_eq!(cluster.run_ok("get k"), "old");
}
