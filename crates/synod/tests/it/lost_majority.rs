//! `synod member recover` and `synod cluster leave --lost`.

use std::sync::Arc;

use paxosrsm::Codec;
use protocol::NodeId;
use shardkv::{Query, QueryResult};
use testbed::Topology;

use crate::{
    harness::{
        BackgroundProcess, EXIT_NOT_FOUND, EXIT_REFUSED, EXIT_UNKNOWN, TestCluster, assert_fails,
        exit_code, json_lines, stderr, stdout, wait_until,
    },
    manual::Manual,
    sharded::join_flags,
};

fn kill(cluster: &mut TestCluster, nodes: &[u16]) {
    nodes.iter().for_each(|node| cluster.kill(NodeId(*node)).unwrap());
}

fn start(cluster: &mut TestCluster, nodes: &[u16]) {
    nodes.iter().for_each(|node| cluster.start(NodeId(*node)).unwrap());
}

/// Recovers a stopped node and starts it. Returns the command's remarks.
#[track_caller]
fn recover(cluster: &mut TestCluster, node: u16) -> String {
    let output = cluster.run(&format!("member recover --data node-{node} --yes"));
    assert_eq!(exit_code(&output), 0, "{}", stderr(&output));
    start(cluster, &[node]);
    stderr(&output)
}

/// Stops `node` at a moment when it has all that its group has acknowledged. It is needed for the
/// write `line`, because `other` is down meanwhile.
fn stop_up_to_date(cluster: &mut TestCluster, node: u16, other: u16, line: &str) {
    kill(cluster, &[other]);
    cluster.run_ok(line);
    let caught_up = |cluster: &TestCluster| {
        let reports = json_lines(&stdout(&cluster.run("status -o json")));
        let applied = |id: u16| {
            let mut replicas = reports.iter().map(|report| &report["replica"]);
            replicas.find(|replica| replica["me"] == id).and_then(|it| it["applied"].as_u64())
        };
        let set = node / 10 * 10;
        applied(node).is_some() && (set + 1..=set + 3).all(|id| applied(id) <= applied(node))
    };
    wait_until("the node has caught up", || caught_up(cluster));
    kill(cluster, &[node]);
    start(cluster, &[other]);
}

fn version(store: &TestCluster, line: &str) -> u64 {
    store.run_json(line)["version"].as_str().unwrap().parse().unwrap()
}

#[test]
fn store_goes_on_from_one_directory_and_old_majority_is_retired() {
    let mut store = TestCluster::kv();
    stop_up_to_date(&mut store, 3, 2, "put kept v");
    let lost_version = version(&store, "put lost v");
    let output = store.run("member recover --data node-3 --yes");
    assert_fails(&output, EXIT_REFUSED, "node 1 is up");
    kill(&mut store, &[1, 2]);
    let slots = [1, 3].map(|node| {
        let output = store.run(&format!("member recover --data node-{node} -o json"));
        assert_eq!(exit_code(&output), EXIT_REFUSED);
        assert!(stderr(&output).contains("--yes"), "{}", stderr(&output));
        json_lines(&stdout(&output))[0]["slots"].as_u64().unwrap()
    });
    assert!(slots[0] > slots[1], "{slots:?}");

    recover(&mut store, 3);
    assert_eq!(store.run_ok("scan"), "kept\tv");
    assert!(version(&store, "put new v") > lost_version);
    start(&mut store, &[1, 2]);
    for node in [1, 2].map(NodeId) {
        assert_eq!(store.wait_for_exit(node), Some(0), "{}", store.log(node));
    }
    kill(&mut store, &[3]);
    assert_fails(&store.run("member recover --data node-1 --yes"), EXIT_NOT_FOUND, "was removed");
    start(&mut store, &[3]);
    assert_eq!(store.run_ok("scan"), "kept\tv\nnew\tv");
}

#[test]
fn write_that_the_survivor_has_only_voted_for_is_kept() {
    let mut store = TestCluster::kv();
    stop_up_to_date(&mut store, 3, 2, "put k old");
    start(&mut store, &[3]);
    store.wait_for_status("healthy");
    kill(&mut store, &[1]);
    // No later record tells either log that this write is chosen.
    store.run_ok("put k new");
    kill(&mut store, &[2, 3]);
    recover(&mut store, 3);
    assert_eq!(store.run_ok("get k"), "new");
}

#[test]
fn lock_service_ends_all_sessions_and_issues_no_token_again() {
    let mut service = TestCluster::launch(Topology::Locks);
    let line = "lock with held --lease 30m -- sh -c 'echo started; read line'";
    let mut holder = BackgroundProcess::start(&mut service.command(line));
    holder.wait_for_output("started");
    stop_up_to_date(&mut service, 3, 2, "lock with k -- true");
    let token = |service: &TestCluster, name: &str| -> u64 {
        let line = format!("lock with {name} --wait 0s -- sh -c 'echo $SYNOD_LOCK_TOKEN'");
        service.run_ok(&line).parse().unwrap()
    };
    let lost_token = token(&service, "k");
    kill(&mut service, &[1, 2]);
    assert!(recover(&mut service, 3).contains("longest lease"));
    assert!(token(&service, "held") > lost_token);
}

/// Starts groups 1 to 3 on nodes of their own. Groups 1 and 2 join, and get two shards each.
fn start_sharded() -> TestCluster {
    let store = TestCluster::launch(Topology::Sharded(vec![vec![1], vec![2], vec![3]]));
    store.run_ok("cluster init --shards 4 --scheme first-byte");
    let groups = [1, 2].map(|gid| join_flags(&store, gid)).join(" ");
    store.run_ok(&format!("cluster join --wait {groups}"));
    store
}

/// Returns a key for each shard of a group.
fn keys_of(store: &TestCluster, gid: u64) -> [usize; 2] {
    let config = store.run_json("cluster config");
    // The digit 0 is byte 48, so a digit below 4 names its shard.
    Vec::from_iter((0..4).filter(|shard| config["shards"][shard] == gid)).try_into().unwrap()
}

#[test]
fn shardmaster_takes_back_the_configurations_of_its_groups() {
    let mut store = start_sharded();
    let [key, _] = keys_of(&store, 1);
    stop_up_to_date(&mut store, 3, 2, &format!("put {key} v"));
    store.run_ok(&format!("cluster join --wait {}", join_flags(&store, 3)));
    let moved = store.run_json(&format!("cluster move --key {key} --group 2 --wait"));
    let config = store.run_json("cluster config");
    kill(&mut store, &[1, 2]);
    recover(&mut store, 3);
    assert_eq!(store.run_json("cluster config"), config);
    assert_eq!(store.run_ok(&format!("get {key}")), "v");
    let next = store.run_json(&format!("cluster move --key {key} --group 3 --wait"));
    assert!(next["config"].as_u64() > moved["config"].as_u64());
    assert_eq!(store.run_ok(&format!("get {key}")), "v");
}

#[test]
fn group_behind_finished_moves_neither_serves_nor_awaits_their_shards() {
    let mut store = start_sharded();
    let ([kept, left], [arrived, _]) = (keys_of(&store, 1), keys_of(&store, 2));
    store.run_ok(&format!("txn run 'put {left} old' 'put {arrived} old'"));
    stop_up_to_date(&mut store, 13, 12, &format!("put {kept} old"));
    store.run_ok(&format!("cluster move --key {left} --group 2 --wait"));
    store.run_ok(&format!("cluster move --key {arrived} --group 1 --wait"));
    store.run_ok(&format!("put {left} new"));
    let lost_versions = [kept, arrived].map(|key| version(&store, &format!("put {key} lost")));
    kill(&mut store, &[11, 12]);

    let remarks = recover(&mut store, 13);
    assert!(remarks.contains(&format!("LOSE ALL KEYS: {arrived};")), "{remarks}");
    let mut expected = [format!("{kept}\told"), format!("{left}\tnew")];
    expected.sort();
    assert_eq!(store.run_ok("scan"), expected.join("\n"));
    for (key, lost) in [kept, arrived].into_iter().zip(lost_versions) {
        assert!(version(&store, &format!("put {key} new")) > lost);
    }
    // A group that had kept its copy would now serve that one.
    store.run_ok(&format!("cluster move --key {left} --group 1 --wait"));
    assert_eq!(store.run_ok(&format!("get {left}")), "new");
    store.run_ok("cluster leave --group 1 --drain");
    assert_eq!(store.run_ok("scan --count-only"), "3");
}

#[test]
fn old_majority_that_cannot_reach_the_recovered_group_is_stopped_by_the_shardmaster() {
    let mut store = start_sharded();
    let [key, _] = keys_of(&store, 1);
    stop_up_to_date(&mut store, 13, 12, &format!("put {key} old"));
    // The shell's timeout is too short for a restart on a busy machine.
    store.run_ok(&format!("get {key}"));
    let mut old_client = BackgroundProcess::start(&mut store.command("shell --timeout 3s"));
    old_client.send_input(&format!("get {key}\n"));
    old_client.wait_for_output("old");
    kill(&mut store, &[11, 12]);
    recover(&mut store, 13);
    store.run_ok(&format!("cluster move --key {key} --group 2 --wait"));
    store.run_ok(&format!("put {key} new"));
    kill(&mut store, &[13]);
    start(&mut store, &[11, 12]);
    let old_group = store.members(protocol::Gid(1)).0;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    wait_until("the old majority serves no shard", || {
        runtime.block_on(async {
            let store = shardkv::Connections::new(Arc::new(net::TcpNetwork), [].into(), 1);
            let group = store.group_at(protocol::Gid(1), old_group.clone());
            let reply = group.query_once(NodeId(11), Query::Overview.to_bytes()).await;
            let result = reply.ok().and_then(|bytes| QueryResult::decode(&bytes));
            matches!(result, Some(QueryResult::Overview(it)) if it.serving.is_empty())
        })
    });
    old_client.send_input(&format!("get {key}\n"));
    old_client.wait_for_output("new");
}

#[test]
fn new_group_replaces_a_lost_one_whose_transaction_is_then_resolved() {
    let mut store = start_sharded();
    let ([lost, _], [kept, _]) = (keys_of(&store, 1), keys_of(&store, 2));
    let write = |value| format!("txn run 'put {lost} {value}' 'put {kept} {value}'");
    store.run_ok(&write("old"));
    assert_fails(&store.run("cluster leave --group 1 --lost"), EXIT_REFUSED, "node 11 of group 1");
    kill(&mut store, &[11, 12, 13]);
    let output = store.run(&format!("{} --timeout 2s", write("prepared")));
    assert_eq!(exit_code(&output), EXIT_UNKNOWN);
    let pending = stdout(&store.run("txn pending --timeout 500ms -o json"));
    assert!(pending.contains(r#""group":2"#), "{pending}");

    store.run_ok(&format!("cluster join {}", join_flags(&store, 3)));
    for _ in 0..2 {
        store.run_ok("cluster leave --group 1 --lost");
    }
    assert_eq!(store.run_ok("scan"), format!("{kept}\told"));
    store.run_ok(&write("new"));
    store.wait_for_status("healthy");
    start(&mut store, &[11, 12, 13]);
    let output = store.run(&format!("cluster join {}", join_flags(&store, 1)));
    assert_fails(&output, EXIT_REFUSED, "declared lost");
}

#[test]
fn manual_recovers_from_a_lost_majority() {
    let mut manual = Manual::new();
    manual.run_session("cluster", 3);
    manual.wait_for_verdict("healthy");
    manual.lose_disk(1);
    manual.run("put k v");
    manual.lose_disk(2);
    manual.node(3).kill();
    manual.run_session("lost majority", 3);
    manual.wait_for_verdict("healthy");
    assert_eq!(manual.run("get k"), "v");
}

#[test]
fn manual_replaces_a_lost_group() {
    let mut manual = Manual::new();
    manual.run_session("shards", 9);
    (11..=13).for_each(|node| manual.lose_disk(node));
    manual.run_session("lost group", 3);
    manual.wait_for_verdict("healthy");
}
