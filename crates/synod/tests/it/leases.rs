//! `--leader-lease` with three replicas.

use protocol::NodeId;
use rustix::process::Signal;
use serde_json::Value;
use testbed::Topology;

use crate::harness::{
    BackgroundProcess, NODES, TestCluster, json_lines, signal, stdout, wait_until,
};

/// Waits until a leader has answered a read under a lease. `status` makes such a read.
fn lease_holder(cluster: &TestCluster) -> NodeId {
    let has_used_lease = |report: &Value| {
        let consensus = &report["replica"]["consensus"];
        consensus["role"] == "leader" && consensus["lease_reads"].as_u64() > Some(0)
    };
    let mut position = None;
    wait_until("a read uses a lease", || {
        let reports = json_lines(&stdout(&cluster.run("status -o json")));
        position = reports.iter().position(has_used_lease);
        position.is_some()
    });
    NODES[position.unwrap()]
}

fn start_with_leases() -> TestCluster {
    let mut cluster = TestCluster::unstarted(Topology::Kv);
    cluster.leader_lease = true;
    cluster.start_all().unwrap();
    cluster.run_ok("put k old");
    cluster
}

#[test]
fn stopped_leader_answers_no_stale_read_when_it_continues() {
    let mut cluster = start_with_leases();
    let leader = lease_holder(&cluster);
    let shell = format!("shell -o plain --addr {}={}", leader.0, cluster.addr(leader));
    let mut reader = BackgroundProcess::start(&mut cluster.command(&shell));
    reader.send_input("get k\n");
    reader.wait_for_output("old");
    let leader_pid = cluster.pid(leader).unwrap();
    signal(leader_pid, Signal::STOP);

    // The others restart without the leader's address, or their `Prepare` would wait in its socket.
    let mut peers = cluster.endpoints();
    peers.0.insert(leader, "127.0.0.1:1".into());
    let mut others = Vec::new();
    for node in NODES.into_iter().filter(|node| *node != leader) {
        cluster.kill(node).unwrap();
        let line = format!("serve kvpaxos --data node-{} --peers {peers}", node.0);
        others.push(BackgroundProcess::start(&mut cluster.command(&line)));
    }
    cluster.run_ok(&format!("put k new --addr {peers}"));

    // Only its clock can tell the old leader that it must not answer this read.
    others.iter().for_each(|other| signal(other.child.id(), Signal::STOP));
    reader.send_input("get k\n");
    signal(leader_pid, Signal::CONT);
    wait_until("the leader steps down", || cluster.log(leader).contains("knows no leader"));
    others.iter().for_each(|other| signal(other.child.id(), Signal::CONT));
    assert_eq!(reader.output().lines().filter(|line| *line == "old").count(), 1, "a stale read");
    reader.wait_for_output("new");
}

#[test]
fn option_is_noted_and_members_may_differ() {
    let mut cluster = start_with_leases();
    NODES.into_iter().try_for_each(|node| cluster.kill(node)).unwrap();
    cluster.leader_lease = false;
    NODES[..2].iter().try_for_each(|node| cluster.start(*node)).unwrap();
    let leader = lease_holder(&cluster);
    let mut third = cluster.command("serve kvpaxos --data node-3 --leader-lease=false");
    let _third = BackgroundProcess::start(&mut third);
    cluster.kill(leader).unwrap();
    assert_eq!(cluster.run_ok("get k"), "old");
    let settings = std::fs::read_to_string(cluster.data_dir(NODES[2]).join("settings.toml"));
    assert!(settings.unwrap().contains(r#"leader-lease = "false""#));
}
