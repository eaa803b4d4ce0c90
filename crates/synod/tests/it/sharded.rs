//! A sharded store with three replicas in each group: reconfiguration, transactions, a full disk.

use protocol::{Gid, NodeId};
use synod::processes::Topology;

use crate::{
    load::{assert_holds, lines},
    tool::{Cluster, code, ok, refused, stderr, until},
};

/// The flags with which a group joins.
fn group(store: &Cluster, gid: u32) -> String {
    format!("--group {gid} --peers {}", store.members(Gid(gid)))
}

pub(crate) fn two_groups() -> Cluster {
    let store = Cluster::launch(Topology::Sharded(vec![vec![1, 2]]));
    store.ok(&format!("cluster join --wait {} {}", group(&store, 1), group(&store, 2)));
    store
}

#[test]
fn groups_join_exchange_shards_and_leave() {
    let store = Cluster::launch(Topology::Sharded(vec![vec![1, 2]]));
    let cluster = |line: &str| store.json(&format!("cluster {line}"));
    let (one, two) = (group(&store, 1), group(&store, 2));
    assert_eq!(cluster("found --shards 8")["config"], 1);
    store.await_status("8 shards have no group");
    assert_eq!(cluster(&format!("join --wait {one} {two}"))["config"], 2);
    store.ok("put k v");
    let mut foreign = Cluster::plan(Topology::Kv, 8);
    foreign.start_all().unwrap();
    for (line, exit, words) in [
        (&format!("join {one} --group 2")[..], 2, "each --group needs its own --peers"),
        (&format!("join {one},14=127.0.0.1:1"), 6, "must name nodes 11, 12, 13"),
        (&format!("join --group 4 --timeout 300 --peers {}", foreign.peers), 6, "4 cannot join"),
        ("move --shard 0 --group 9", 3, "no group 9"),
        ("move --shard 9999 --group 1", 3, "no shard 9999"),
        ("leave --group 1 --group 7", 3, "no group 7"),
        ("leave --group 1 --group 2", 4, "no group would be left"),
        ("found --shards 8", 4, "before the first group joins"),
        ("config --number 9", 3, "is the newest"),
        ("rebalance --dry-run", 4, ""),
    ] {
        refused(&store.run(&format!("cluster {line}")), exit, words);
    }
    refused(&store.run("put k w --cluster 77 --timeout 300"), 6, "it did not happen");
    let members = cluster("members");
    assert!(members["groups"] == 2 && members["shards"] == 8 && members["installed"] == true);
    let owners = cluster("config")["shards"].clone();
    let to = 3 - owners[3].as_u64().unwrap();
    assert_eq!(cluster(&format!("move --shard 3 --group {to} --wait"))["config"], 3);
    assert_eq!(cluster("config")["shards"][3], to);
    assert_eq!(cluster("config --number 2")["shards"], owners);
    assert_eq!(cluster("rebalance --automatic on")["automatic"], true);
    assert_eq!(cluster("members")["automatic"], true);
    assert_eq!(cluster("leave --group 1")["config"], 4);
    assert_eq!(cluster("leave --group 1 --drain")["config"], 4);
    assert_eq!(store.ok("cluster config"), "GROUP  SHARDS\n2      0-7");
    store.await_status("healthy: in each group 1 more can fail; shards moving: 0");
    assert_eq!(store.ok("get k"), "v");
    assert_eq!(cluster("leave --group 2 --last")["config"], 5);
    assert!(store.ok("cluster members -o json").contains(r#""left":true"#));
}

#[test]
fn group_of_another_shardmaster_or_without_a_leader_cannot_join() {
    let (mut store, other) = (two_groups(), Cluster::launch(Topology::Sharded(Vec::new())));
    let join = format!("cluster join {}", group(&store, 1));
    refused(&other.run(&join), 4, "it belongs to another shardmaster");
    let _nodes = store.isolate("shard --groups 1,2", [11, 12, 13].map(NodeId));
    store.await_status("not serving everything: group 1 has no leader");
    let join = || stderr(&other.run(&format!("{join} --timeout 0")));
    until("a majority replies in time", || join().contains("cannot join: it has no leader"));
    assert_eq!(other.json("cluster members")["groups"], 0);
}

#[test]
fn transaction_applies_all_steps_or_none() {
    let store = two_groups();
    store.ok("txn run 'put ada 100' 'put bob 100'");
    let moved = store.ok("txn run 'add ada -30 0' 'add bob 30' 'get ada'");
    assert_eq!(moved, "ada\t70\nbob\t130\nada\t70");
    store.ok("txn run 'if ada is 70' 'if c absent' then 'token door 7'");
    for (script, exit, words) in [
        ("add ada -90 0\nadd bob 90", 4, "would leave its bounds"),
        ("if ada is 100\nput bob 0", 4, "a condition on `ada` does not hold"),
        ("token door 6\nput bob 0", 4, "door"),
        ("", 2, "needs a step"),
        ("put a", 2, "not a step"),
        ("if a", 2, "not a condition"),
        ("get a\nif b exists", 2, "conditions come before"),
        ("else\nget a", 2, "does not belong here"),
        ("add a many", 2, "not an integer"),
        ("put a 'x", 2, "a quote is not closed"),
    ] {
        refused(&store.pipe("txn run", script), exit, words);
    }
    let other = store.json("txn run 'if ada is 100' 'put bob 0' else 'get bob'");
    assert!(other["held"] == false && other["results"][0]["value"] == "130", "{other}");
    assert_eq!(ok(&store.pipe("shell", "txn 'if ada is 70' 'add bob -1'")), "bob\t129");
    store.ok("txn run 'if ada exists'");
    store.ok("txn pending");
    assert_eq!(code(&store.run("txn status 99.1")), 3);
    assert_eq!(code(&store.run("txn resolve 99.1@0,1")), 4);
}

#[test]
fn commands_with_many_keys_span_groups() {
    let store = two_groups();
    let text = format!("{}large\t{}", lines(3000), "v".repeat(kvpaxos::MAX_VALUE));
    ok(&store.pipe("load - --clients 2", &text));
    assert_holds(&store, &text);
    assert_eq!(store.ok("scan-all --limit 50").lines().count(), 50);
    let keys = |count, value| (1..=count).map(|n| format!(" k{n}0 {value}")).collect::<String>();
    refused(&store.run(&format!("mset {}", keys(200, "x"))), 4, "64 shards");
    store.ok(&format!("mset {}", keys(20, "x")));
    let found = store.ok(&format!("mget {}", keys(200, "")));
    assert_eq!((found.lines().count(), found.matches("\tx").count()), (200, 20));
}

#[test]
fn disks_that_fill_while_shards_arrive_lose_nothing() {
    let mut store = Cluster::launch(Topology::Sharded(vec![vec![1], vec![2]]));
    store.ok("cluster found --shards 8");
    store.ok(&format!("cluster join --wait {}", group(&store, 1)));
    let text: String = (0..40).map(|key| format!("{key}\t{key:020000}\n")).collect();
    ok(&store.pipe("load -", &text));
    // Both remaining replicas are needed for a majority, and one of them runs out of space.
    let (full, down) = (NodeId(21), NodeId(22));
    store.kill(down).unwrap();
    store.limit_files(full, 200_000);
    store.ok(&format!("cluster join {}", group(&store, 2)));
    assert_eq!(store.await_exit(full), Some(7));
    store.await_status("group 2 has no majority");
    let mut gets = (0..40).cycle().map(|key| store.run(&format!("get {key} --timeout 500")));
    until("group 1 serves a shard that it keeps", || code(&gets.next().unwrap()) == 0);
    store.start(full).unwrap();
    assert_holds(&store, &text);
}
