//! Joins and leaves of groups of three, while other groups or the shardmaster are down.

use process_cluster::Topology;
use protocol::{Gid, NodeId};

use crate::{
    harness::{BackgroundProcess, EXIT_REFUSED, TestCluster, assert_fails, assert_ok, json_lines},
    manual::Manual,
    sharded::join_flags,
};

/// Starts three nodes for each of `groups`. Group 1 joins, and stores the key `k`.
fn start(groups: &[u32]) -> TestCluster {
    let placement = groups.iter().map(|gid| vec![*gid]).collect();
    let store = TestCluster::launch(Topology::Sharded(placement));
    store.run_ok("shard init --shards 1");
    store.run_ok(&format!("shard join --wait {}", join_flags(&store, 1)));
    store.run_ok("put k v");
    store
}

#[test]
fn group_of_three_joins_and_wait_can_be_repeated() {
    let store = start(&[1]);
    let join = format!("shard join {}", join_flags(&store, 1));
    for line in [&join[..], "shard move --shard 0 --group 1"] {
        assert_fails(&store.run(line), EXIT_REFUSED, "already");
        assert_eq!(store.run_json(&format!("{line} --wait"))["config"], 2);
    }
}

/// Runs two commands at the same time, of which one must be refused. Returns the index of the other.
fn race(store: &TestCluster, lines: [&str; 2], refusal: &str) -> usize {
    let results = lines
        .map(|line| BackgroundProcess::start(&mut store.command(line)))
        .map(BackgroundProcess::wait_for_exit);
    let winner = usize::from(results[0].0 != 0);
    let (exit, output) = &results[1 - winner];
    assert!(
        results[winner].0 == 0 && *exit == EXIT_REFUSED && output.contains(refusal),
        "{results:?}"
    );
    winner
}

#[test]
fn only_one_of_the_last_two_groups_leaves() {
    let store = start(&[1, 2]);
    let mut absent = 2;
    for _ in 0..5 {
        store.run_ok(&format!("shard join --wait {}", join_flags(&store, absent)));
        let lines = ["shard leave --group 1", "shard leave --group 2"];
        absent = 1 + race(&store, lines, "--allow-empty") as u32;
        assert_eq!(store.run_ok("get k"), "v");
    }
}

#[test]
fn only_one_of_two_removals_gets_the_last_spare() {
    let mut store = TestCluster::launch(Topology::Start(4));
    store.run_ok("put k v");
    let nodes: Vec<_> = store.endpoints().0.into_keys().collect();
    let lines = [0, 1].map(|index| format!("node remove {}", nodes[index].0));
    let winner = race(&store, [&lines[0], &lines[1]], "no spare");
    assert_eq!(store.wait_for_exit(nodes[winner]), Some(0));
    store.run_ok("status --wait 1m");
    assert_eq!(store.run_ok("get k"), "v");
}

#[test]
fn groups_lists_group_that_left_with_only_copy() {
    let store = start(&[1]);
    // A repetition must not say that the group does not exist.
    for _ in 0..2 {
        store.run_ok("shard leave --group 1 --allow-empty --drain=false");
    }
    let lines = json_lines(&store.run_ok("shard groups -o json"));
    assert!(lines[0]["group"] == 1 && lines[0]["left"] == true, "{lines:?}");
}

#[test]
fn group_that_dies_before_taking_over_can_be_removed() {
    let mut store = start(&[1, 2]);
    store.run_ok(&format!("shard join --wait {}", join_flags(&store, 2)));
    for node in store.members(Gid(2)).0.into_keys() {
        store.kill(node).unwrap();
    }
    let line = "shard move --shard 0 --group 2";
    store.run_ok(line);
    store.run_ok("append k w");
    // The first progress line takes ten seconds.
    if simulator::is_soak() {
        let mut waiting = BackgroundProcess::start(&mut store.command(&format!("{line} --wait")));
        waiting.wait_for_output("shards still moving: 1; group 2 does not answer");
    }
    store.run_ok("shard leave --group 2 --drain");
    assert_eq!(store.run_ok("get k"), "vw");
}

#[test]
fn new_client_reads_while_shardmaster_has_no_majority() {
    let mut store = start(&[1]);
    // A write needs a client id from the shardmaster. With node 3 down, node 1 must log that
    // request, so it also has the earlier join.
    store.kill(NodeId(3)).unwrap();
    store.run_ok("put k w");
    store.kill(NodeId(2)).unwrap();
    assert_eq!(store.run_ok("get k"), "w");
    assert_eq!(store.run_ok("scan"), "k\tw");
}

#[test]
fn group_without_space_for_its_shard_is_reported_and_can_leave() {
    let mut store = start(&[1, 2]);

    // The nodes of group 2 restart with a quota that is too small for the keys.
    let mut restarted = Vec::new();
    for node in store.members(Gid(2)).0.into_keys() {
        let line = store.kill_for_restart(node) + " --quota 100000B";
        restarted.push(BackgroundProcess::start(&mut store.command(&line)));
    }
    for key in 0..8 {
        assert_ok(&store.run_with_stdin(&format!("put {key} -"), "v".repeat(60_000)));
    }

    store.run_ok(&format!("shard join --wait {}", join_flags(&store, 2)));
    let line = "shard move --shard 0 --group 2";
    store.run_ok(line);
    store.wait_for_status("the new owner of 1 of the shards has no space");
    store.wait_for_status("`synod shard move --shard 0 --group N`");
    store.run_ok("append k w");
    // The first progress line takes ten seconds.
    if simulator::is_soak() {
        let mut waiting = BackgroundProcess::start(&mut store.command(&format!("{line} --wait")));
        waiting.wait_for_output("group 2 has a node that is out of space");
    }

    store.run_ok("shard leave --group 2 --drain");
    assert_eq!(store.run_ok("get k"), "vw");
}

#[test]
fn manual_replaces_a_lost_group_which_cannot_join_again() {
    let mut manual = Manual::new();
    manual.run_session("shards", 9);
    for id in 11..=13 {
        manual.node(id).kill();
    }
    manual.run_session("lost group", 3);
    manual.run("shard leave --group 1 --lost");
    manual.wait_for_verdict("healthy");

    let lines = [11, 12, 13].map(|id| manual.node(id).line.clone());
    let _nodes = lines.map(|line| BackgroundProcess::start(&mut manual.command(&line)));
    let join = format!("shard join --group 1 --peers {}", manual.node(11).flag("--peers").unwrap());
    assert_fails(&manual.command(&join).output().unwrap(), EXIT_REFUSED, "declared lost");
}
