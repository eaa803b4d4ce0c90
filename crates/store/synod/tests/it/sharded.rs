//! A sharded store with three replicas in each group: reconfiguration, transactions, a full disk.

use process_cluster::Topology;
use protocol::{Gid, NodeId};
use serde_json::json;

use crate::{
    harness::{
        EXIT_ENVIRONMENT, EXIT_NOT_FOUND, EXIT_REFUSED, EXIT_STORAGE, EXIT_USAGE, TestCluster,
        assert_fails, assert_ok, exit_code, lacks_linux, stderr, wait_until,
    },
    load::{assert_store_matches, tsv_lines},
};

/// Returns the flags of `shard join` for a group.
pub(crate) fn join_flags(store: &TestCluster, gid: u32) -> String {
    format!("--group {gid} --peers {}", store.members(Gid(gid)))
}

pub(crate) fn start_two_groups() -> TestCluster {
    start_two_groups_of("datastore")
}

pub(crate) fn start_two_groups_of(layer: &'static str) -> TestCluster {
    let mut store = TestCluster::unstarted(Topology::Sharded(vec![vec![1, 2]]));
    store.shard_layer = layer;
    let store = store.started();
    store.run_ok(&format!("shard join --wait {} {}", join_flags(&store, 1), join_flags(&store, 2)));
    store
}

#[test]
fn groups_join_exchange_shards_and_leave() {
    let store = TestCluster::launch(Topology::Sharded(vec![vec![1, 2]]));
    let shard = |line: &str| store.run_json(&format!("shard {line}"));
    let group_1 = join_flags(&store, 1);
    let group_2 = join_flags(&store, 2);

    assert_eq!(shard("init --shards 8")["config"], 1);
    store.wait_for_status("8 shards have no group");
    assert_eq!(shard(&format!("join --wait {group_1} {group_2}"))["config"], 2);
    store.run_ok("put k v");

    let mut foreign = TestCluster::unstarted(Topology::Kv);
    foreign.start_all().unwrap();
    for (line, exit, message) in [
        (
            &format!("join {group_1} --group 2")[..],
            EXIT_USAGE,
            "each --group needs its own --peers",
        ),
        (&format!("join {group_1},14=127.0.0.1:1"), EXIT_ENVIRONMENT, "must list nodes 11, 12, 13"),
        (
            &format!("join --group 4 --timeout 300ms --peers {}", foreign.peers),
            EXIT_ENVIRONMENT,
            "4 cannot join",
        ),
        (
            "move --shard 0 --group 9",
            EXIT_NOT_FOUND,
            "no group 9: list the groups with `synod shard groups`",
        ),
        ("move --shard 9999 --group 1", EXIT_NOT_FOUND, "no shard 9999"),
        ("leave --group 1 --group 7", EXIT_NOT_FOUND, "no group 7"),
        ("leave --group 1 --group 2", EXIT_REFUSED, "join another first, or add --allow-empty"),
        ("init --shards 8", EXIT_REFUSED, "before the first group joins"),
        ("config --number 9", EXIT_NOT_FOUND, "is the latest"),
        ("rebalance --dry-run", EXIT_REFUSED, ""),
    ] {
        assert_fails(&store.run(&format!("shard {line}")), exit, message);
    }

    let members = shard("groups");
    assert_eq!(members["groups"], 2);
    assert_eq!(members["shards"], 8);
    assert_eq!(members["installed"], true);

    let owners = shard("config")["shards"].clone();
    let to = if owners[3].as_u64().unwrap() == 1 { 2 } else { 1 };
    assert_eq!(shard(&format!("move --shard 3 --group {to} --wait"))["config"], 3);
    assert_eq!(shard("config")["shards"][3], to);
    assert_eq!(shard("config --number 2")["shards"], owners);

    assert_eq!(shard("rebalance --automatic on")["automatic"], true);
    assert_eq!(shard("groups")["automatic"], true);

    assert_eq!(shard("leave --group 1 --drain=false"), json!({"config": 4, "installed": false}));
    assert_eq!(shard("leave --group 1"), json!({"config": 4, "installed": true}));
    assert_eq!(store.run_ok("shard config"), "2\t0-7");
    store.wait_for_status("healthy: in each group 1 more can fail; shards moving: 0");
    assert_eq!(store.run_ok("get k"), "v");
    assert_eq!(shard("leave --group 2 --allow-empty --drain=false")["config"], 5);
    assert!(store.run_ok("shard groups -o json").contains(r#""left":true"#));
}

#[test]
fn foreign_or_leaderless_group_cannot_join() {
    let mut store = start_two_groups();
    let other_master = TestCluster::launch(Topology::Sharded(Vec::new()));
    let join = format!("shard join {}", join_flags(&store, 1));
    assert_fails(&other_master.run(&join), EXIT_ENVIRONMENT, "belongs to another cluster");
    let _nodes = store.isolate("serve datastore --groups 1,2", [11, 12, 13].map(NodeId));
    store.wait_for_status("not serving: group 1 has no leader");
    let join = || stderr(&store.run(&format!("{join} --timeout 300ms")));
    wait_until("a majority replies in time", || join().contains("cannot join: it has no leader"));
    assert_eq!(other_master.run_json("shard groups")["groups"], 0);
}

#[test]
fn transaction_applies_all_steps_or_none() {
    let store = start_two_groups();
    store.run_ok("txn run 'put ada 100' 'put bob 100'");
    let moved = store.run_ok("txn run 'add ada -30 0' 'add bob 30' 'get ada'");
    assert_eq!(moved, "ada\t70\nbob\t130\nada\t70");
    store.run_ok("txn run 'if ada is 70' 'if c absent' then 'token fence 7'");

    for (script, exit, message) in [
        ("add ada -90 0\nadd bob 90", EXIT_REFUSED, "would be out of range"),
        ("if ada is 100\nput bob 0", EXIT_REFUSED, "a condition on `ada` does not hold"),
        ("token fence 6\nput bob 0", EXIT_REFUSED, "fence"),
        ("", EXIT_USAGE, "needs a step"),
        ("put a", EXIT_USAGE, "not a step"),
        ("if a", EXIT_USAGE, "not a condition"),
        ("get a\nif b exists", EXIT_USAGE, "conditions must come before"),
        ("else\nget a", EXIT_USAGE, "out of order"),
        ("add a many", EXIT_USAGE, "not an integer"),
        ("put a 'x", EXIT_USAGE, "a quote is not closed"),
    ] {
        assert_fails(&store.run_with_stdin("txn run", script), exit, message);
    }

    let report = store.run_json("txn run 'if ada is 100' 'put bob 0' else 'get bob'");
    assert_eq!(report["conditions_held"], false, "{report}");
    assert_eq!(report["results"][0]["value"], "130", "{report}");
    assert_eq!(
        assert_ok(&store.run_with_stdin("shell", "txn 'if ada is 70' 'add bob -1'")),
        "bob\t129"
    );

    store.run_ok("txn run 'if ada exists'");
    wait_until("nothing is pending", || store.run_ok("txn pending").is_empty());
    // Without a stored status the outcome is unknown. This store has issued no such id, so it cannot abort it.
    assert_eq!(exit_code(&store.run("txn status 99.1")), 5);
    assert_eq!(exit_code(&store.run("txn resolve 99.1@0,1")), 5);
}

#[test]
fn multi_key_commands_span_groups() {
    let store = start_two_groups();
    let text = format!("{}large\t{}", tsv_lines(3000), "v".repeat(datastore::MAX_VALUE));
    assert_ok(&store.run_with_stdin("load - --clients 2", &text));
    assert_store_matches(&store, &text);
    assert_eq!(store.run_ok("scan --limit 50").lines().count(), 50);
    assert_eq!(store.run_ok("delete --prefix k299"), "10");
    assert_eq!(store.run_ok("scan --prefix k29 --count-only"), "90");
    // Builds the arguments `k10 VALUE k20 VALUE ...`. The first 200 were loaded above.
    let keys = |count, value| (1..=count).map(|n| format!(" k{n}0 {value}")).collect::<String>();
    store.run_ok(&format!("mset {}", keys(150, "x")));
    let found = store.run_ok(&format!("mget {}", keys(200, "")));
    assert_eq!((found.lines().count(), found.matches("\tx").count()), (200, 150));
    store.run_ok(&format!("mset {}", keys(2000, "x")));
}

#[test]
fn full_disk_during_migration_loses_no_data() {
    if lacks_linux("prlimit") {
        return;
    }

    let mut store = TestCluster::launch(Topology::Sharded(vec![vec![1], vec![2]]));
    store.run_ok("shard init --shards 8");
    store.run_ok(&format!("shard join --wait {}", join_flags(&store, 1)));
    // 40 values of 20,000 bytes each.
    let text: String = (0..40).map(|key| format!("{key}\t{key:020000}\n")).collect();
    assert_ok(&store.run_with_stdin("load -", &text));

    // Both remaining replicas are needed for a majority, and one of them runs out of space.
    let full = NodeId(21);
    let down = NodeId(22);
    store.kill(down).unwrap();
    store.limit_file_size(full, 200_000);
    store.run_ok(&format!("shard join {}", join_flags(&store, 2)));
    assert_eq!(store.wait_for_exit(full), Some(EXIT_STORAGE));
    store.wait_for_status("group 2 has no majority");

    let mut gets = (0..40).cycle().map(|key| store.run(&format!("get {key} --timeout 500ms")));
    wait_until("group 1 serves a shard that it keeps", || exit_code(&gets.next().unwrap()) == 0);

    store.start(full).unwrap();
    assert_store_matches(&store, &text);
}
