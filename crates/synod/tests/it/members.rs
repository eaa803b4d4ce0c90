//! `synod member`: its refusals, its repetition, and what it shows of each member.

use protocol::{Gid, NodeId};
use rustix::process::Signal;
use serde_json::{Value, json};
use testbed::Topology;

use crate::{
    harness::{
        BackgroundProcess, EXIT_ENVIRONMENT, EXIT_NOT_FOUND, EXIT_REFUSED, EXIT_UNKNOWN,
        EXIT_USAGE, NODES, TestCluster, assert_fails, assert_ok, exit_code, json_lines, signal,
        stderr, tempdir, wait_until,
    },
    sharded::start_two_groups,
};

/// Starts a node that can join the groups of `peer`, and returns it as `ID=ADDR` too.
fn start_joiner(cluster: &mut TestCluster, peer: NodeId) -> (NodeId, String) {
    let node = cluster.start_joiner(peer).unwrap();
    (node, format!("{}={}", node.0, cluster.addr(node)))
}

/// Returns the line of `node` in the JSON output of a command.
fn line_of(cluster: &TestCluster, command: &str, node: NodeId) -> Value {
    let lines = json_lines(&cluster.run_ok(&format!("{command} -o json")));
    lines.into_iter().find(|line| line["node"] == node.0).unwrap()
}

fn leader(cluster: &TestCluster) -> NodeId {
    cluster.wait_for_status("healthy");
    let is_leader = |node: &NodeId| line_of(cluster, "member list", *node)["role"] == "leader";
    NODES.into_iter().find(is_leader).unwrap()
}

#[test]
fn refusals_say_why_and_what_to_do() {
    let mut store = TestCluster::kv();
    store.wait_for_status("healthy");
    let (second, nowhere) = (store.addr(NODES[1]).clone(), "127.0.0.1:1");
    let start = "start it with `synod serve kvpaxos --bootstrap --join --id 4 --data DIR --peers 4=127.0.0.1:1,1=";
    for (line, exit, message) in [
        ("remove 9".to_owned(), EXIT_NOT_FOUND, "synod member list"),
        ("promote 9".to_owned(), EXIT_NOT_FOUND, "synod member list"),
        (format!("replace 9 4={nowhere}"), EXIT_NOT_FOUND, "synod member list"),
        (format!("move 9={nowhere}"), EXIT_NOT_FOUND, "synod member list"),
        ("remove 3".to_owned(), EXIT_REFUSED, "repeat with --yes"),
        (format!("replace 2 2={second}"), EXIT_REFUSED, "an id of its own"),
        (format!("add 2={nowhere}"), EXIT_REFUSED, "an id of its own"),
        (format!("add 4={second}"), EXIT_REFUSED, "n2 has that address"),
        (format!("add 4={nowhere}"), EXIT_ENVIRONMENT, start),
        (format!("move 2={nowhere}"), EXIT_ENVIRONMENT, "start it there first"),
        (format!("add 4={nowhere},5={nowhere}"), EXIT_USAGE, "one node at a time"),
        ("list --group 1".to_owned(), EXIT_USAGE, "only a sharded store"),
        (format!("list --addr 1={nowhere}"), EXIT_ENVIRONMENT, "is it running?"),
    ] {
        let timeout = if exit == EXIT_ENVIRONMENT { "--timeout 1s" } else { "" };
        assert_fails(&store.run(&format!("member {line} {timeout}")), exit, message);
    }
    assert_eq!(store.run_json("member list")["membership"], 0);

    let leader = leader(&store);
    let [dead, alive] = [1, 2].map(|offset| NodeId((leader.0 + offset - 1) % 3 + 1));
    store.kill(dead).unwrap();
    let silence = || line_of(&store, "member list", dead)["last_contact_ms"].as_u64();
    wait_until("the leader misses the node", || silence().is_none_or(|ms| ms > 1000));
    let output = store.run(&format!("member remove {} --yes --timeout 2s", alive.0));
    assert_fails(&output, EXIT_REFUSED, "would lose its majority");
    store.kill(leader).unwrap();
    let output = store.run(&format!("member remove {} --yes --timeout 1s", dead.0));
    assert_fails(&output, EXIT_ENVIRONMENT, "no majority");
}

#[test]
fn each_command_can_be_repeated() {
    let mut store = TestCluster::kv();
    let (node, named) = start_joiner(&mut store, NODES[0]);
    let id = node.0;
    for (number, line, progress) in [
        (1, format!("add {named}"), format!("added node {id} as a learner (membership 1)")),
        (2, format!("promote {id}"), format!("promoted node {id} (membership 2)")),
        (3, "remove 1".to_owned(), "removed node 1 (membership 3)".to_owned()),
    ] {
        for progress in [&progress[..], ""] {
            let output = store.run(&format!("member {line} -o json"));
            assert_eq!(json_lines(&assert_ok(&output))[0]["membership"], number);
            assert_eq!(stderr(&output), progress);
        }
    }
    assert_eq!(store.wait_for_exit(NODES[0]), Some(0));
    store.destroy(NODES[0]).unwrap();
    assert_eq!(store.run_ok(&format!("member replace 1 {named}")), store.endpoints().to_string());
    assert_fails(&store.run("member add 1=127.0.0.1:1"), EXIT_REFUSED, "an id of its own");
}

#[test]
fn interrupted_replacement_keeps_the_voters_and_continues() {
    let mut store = TestCluster::kv();
    let (node, named) = start_joiner(&mut store, NODES[0]);
    store.run_ok(&format!("member add {named}"));
    store.wait_for_status(&format!(
        "3 of 3 nodes up, 1 more can fail; node {} is a learner",
        node.0
    ));
    store.kill(node).unwrap();
    let silence = || line_of(&store, "member list", node)["last_contact_ms"].as_u64();
    wait_until("the leader misses the learner", || silence().is_none_or(|ms| ms > 1000));
    let output = store.run(&format!("member promote {} --timeout 2s", node.0));
    assert_fails(&output, EXIT_REFUSED, "has not caught up");
    let output = store.run(&format!("member replace 3 {named} --wait 0s --timeout 2s"));
    assert_fails(&output, EXIT_UNKNOWN, "the new node does not answer the leader");
    assert_eq!(store.run_json("member list")["voters"], json!([1, 2, 3]));

    let mut waiting =
        BackgroundProcess::start(&mut store.command(&format!("member replace 3 {named}")));
    waiting.wait_for_output("the new node does not answer the leader");
    store.start(node).unwrap();
    assert_eq!(waiting.wait_for_exit().0, 0);
    assert_eq!(store.run_json("member list")["voters"], json!([1, 2, node.0]));
}

#[test]
fn live_leader_of_lock_service_is_replaced_and_exits() {
    let mut service = TestCluster::launch(Topology::Locks);
    let token = |service: &TestCluster| service.run_ok("lock with a -- printenv SYNOD_LOCK_TOKEN");
    assert_eq!(token(&service), "1");
    let is_leader = |node: &NodeId| line_of(&service, "member list", *node)["role"] == "leader";
    let old = NODES.into_iter().find(is_leader).unwrap();
    let (new, named) = start_joiner(&mut service, old);
    // The command is given only the node that leaves.
    let output =
        service.run(&format!("member replace {} {named} --addr {}", old.0, service.addr(old)));
    let steps = format!("promoted node {} (membership 2)\nremoved node {}", new.0, old.0);
    assert!(exit_code(&output) == 0 && stderr(&output).contains(&steps), "{}", stderr(&output));
    assert_eq!(service.wait_for_exit(old), Some(0));
    assert_eq!(token(&service), "2");
}

#[test]
fn move_needs_only_the_old_addresses_and_waits_for_the_node() {
    let mut store = TestCluster::kv();
    let (moved, old_addresses) = (leader(&store), store.endpoints());
    store.kill(moved).unwrap();
    store.assign_new_address(moved).unwrap();
    let line = format!("member move {}={} --addr {old_addresses}", moved.0, store.addr(moved));
    let moving = BackgroundProcess::start(&mut store.command(&line));
    store.start(moved).unwrap();
    let (exit, output) = moving.wait_for_exit();
    assert!(exit == 0 && output.contains(&store.endpoints().to_string()), "{output}");
}

#[test]
fn hung_node_is_replaced() {
    let mut store = TestCluster::kv();
    store.run_ok("put key value");
    signal(store.pid(NODES[2]).unwrap(), Signal::STOP);
    let (_, named) = start_joiner(&mut store, NODES[0]);
    store.run_ok(&format!("member replace 3 {named}"));
    signal(store.pid(NODES[2]).unwrap(), Signal::CONT);
    assert_eq!(store.wait_for_exit(NODES[2]), Some(0));
    assert_eq!(store.run_ok("get key"), "value");
}

#[test]
fn wiped_member_never_looks_caught_up_and_is_replaced_at_its_address() {
    let mut store = TestCluster::kv();
    store.run_ok("put key value");
    let wiped = NodeId(leader(&store).0 % 3 + 1);
    wait_until("the node has caught up", || line_of(&store, "status", wiped)["behind"] == 0);
    let assert_not_caught_up = |store: &TestCluster| {
        for command in ["status --wait 1m", "member list"] {
            let line = line_of(store, command, wiped);
            assert!(line["state"] != "up" && line["behind"].is_null(), "{line}");
            assert!(line["committed"].is_null(), "{line}");
        }
        assert_ne!(store.status()["state"], "healthy");
    };
    store.kill(wiped).unwrap();
    std::fs::remove_dir_all(store.data_dir(wiped)).unwrap();
    assert_not_caught_up(&store);

    // It comes back under its old id, first as a founder and then as a joiner.
    let addr = store.addr(wiped).clone();
    let assert_refused = |flag: &str| {
        let data = tempdir();
        let data = data.path().join("data");
        let line =
            format!("serve kvpaxos --bootstrap {flag} --id {} --data {}", wiped.0, data.display());
        let mut process = BackgroundProcess::start(&mut store.command(&line));
        wait_until("the node is refused", || {
            assert_not_caught_up(&store);
            process.child.try_wait().unwrap().is_some()
        });
        assert!(process.output().contains("member replace"), "{}", process.output());
        assert_not_caught_up(&store);
    };
    // It exits at the first refusal. If that is a follower's, the leader hears of it only after a
    // restart.
    wait_until("the leader knows of the lost disk", || {
        assert_refused("");
        line_of(&store, "status", wiped)["state"] == "refused"
    });
    let advice = format!("node {} has lost its disk and needs `synod member replace`", wiped.0);
    store.wait_for_status(&advice);
    assert_refused("--join");

    let other = NodeId(wiped.0 % 3 + 1);
    let peers = format!("4={addr},{}={}", other.0, store.addr(other));
    let line = format!("serve kvpaxos --bootstrap --join --id 4 --data new --peers {peers}");
    let _new = BackgroundProcess::start(&mut store.command(&line));
    store.run_ok(&format!("member replace {} 4={addr}", wiped.0));
    // The client still has the old list, which the membership overrides.
    store.wait_for_status("3 of 3 nodes up");
    assert_eq!(line_of(&store, "status", NodeId(4))["state"], "up");
}

#[test]
fn node_with_two_groups_is_replaced_in_each_and_then_exits() {
    let mut store = start_two_groups();
    let old = NodeId(13);
    let (new, named) = start_joiner(&mut store, old);
    assert_fails(&store.run("member list --group 9"), EXIT_NOT_FOUND, "there is no group 9");
    store.run_ok(&format!("member replace 13 {named} --group 1"));
    assert_eq!(store.run_json("member list --group 1")["voters"], json!([11, 12, new.0]));
    assert_eq!(line_of(&store, "member list --group 2", old)["state"], "up");
    let peers = store.members(Gid(2));
    store.run_ok(&format!("member replace 13 {named} --group 2 --addr {peers}"));
    assert_eq!(store.wait_for_exit(old), Some(0));
    store.wait_for_status("healthy");
}
