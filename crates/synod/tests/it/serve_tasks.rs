//! The changes of members in `docs/serve.md`, with the commands that it gives.

use serde_json::json;

use crate::{
    harness::{EXIT_REFUSED, assert_fails, json_lines},
    manual::Manual,
};

fn start_cluster() -> Manual {
    let mut manual = Manual::new();
    manual.run_session("cluster", 3);
    manual
}

/// Asserts that the group that `flags` select has exactly these voters, and no learners.
#[track_caller]
fn assert_voters(manual: &Manual, flags: &str, voters: &[u16]) {
    let summary = json_lines(&manual.run(&format!("member list {flags} -o json"))).pop().unwrap();
    assert_eq!((&summary["voters"], &summary["learners"]), (&json!(voters), &json!([])));
}

/// Kills nodes, and asserts that the others have the data and accept a write.
#[track_caller]
fn assert_survives_loss_of(manual: &mut Manual, nodes: &[u16]) {
    manual.wait_for_verdict("healthy");
    nodes.iter().for_each(|id| manual.node(*id).kill());
    manual.run("put key value");
    assert_eq!(manual.run("get greeting"), "good morning");
}

#[test]
fn dead_node_is_replaced() {
    let mut manual = start_cluster();
    manual.lose_disk(3);
    let output = manual.run_session("replace", 1);
    assert!(output.contains("removed node 3 (membership 2)\npromoted node 4"), "{output}");
    assert_voters(&manual, "", &[1, 2, 4]);
    assert_survives_loss_of(&mut manual, &[1]);
}

#[test]
fn dead_nodes_of_sharded_store_are_replaced() {
    let mut manual = Manual::new();
    manual.run_session("shards", 9);
    [3, 13].into_iter().for_each(|id| manual.lose_disk(id));
    manual.run_session("replace in shards", 2);
    let mut with_id_of_group_2 = manual.command("member add 21=127.0.0.1:1 --group 1 --timeout 5s");
    assert_fails(&with_id_of_group_2.output().unwrap(), EXIT_REFUSED, "an id of its own");
    assert_voters(&manual, "", &[1, 2, 4]);
    assert_voters(&manual, "--group 1", &[11, 12, 14]);
    assert_survives_loss_of(&mut manual, &[1, 11]);
    manual.wait_for_verdict("degraded");
}

#[test]
fn group_moves_to_new_machines() {
    let mut manual = start_cluster();
    manual.run_session("new machines", 3);
    (1..=3).for_each(|id| manual.node(id).wait_for_exit());
    assert_voters(&manual, "", &[4, 5, 6]);
    assert_survives_loss_of(&mut manual, &[4]);
}

#[test]
fn nodes_move_with_their_directories() {
    let mut manual = start_cluster();
    manual.node(2).kill();
    manual.run_session("new address", 1);
    assert_survives_loss_of(&mut manual, &[1]);
    [2, 3].into_iter().for_each(|id| manual.node(id).kill());
    manual.run_session("new addresses", 3);
    let listed = json_lines(&manual.run("member list -o json")).pop().unwrap();
    let exported = format!("SYNOD_PEERS={}", listed["peers"].as_str().unwrap());
    assert!(manual.variables.lines().any(|line| line == exported), "{listed}");
    assert_survives_loss_of(&mut manual, &[3]);
}

#[test]
fn grown_group_survives_two_failures() {
    let mut manual = start_cluster();
    manual.run_session("grow", 2);
    assert_voters(&manual, "", &[1, 2, 3, 4, 5]);
    assert_survives_loss_of(&mut manual, &[1, 2]);
}

#[test]
fn shrunk_group_needs_only_two_nodes() {
    let mut manual = start_cluster();
    manual.run_session("grow", 2);
    manual.run_session("shrink", 0);
    [1, 2].into_iter().for_each(|id| manual.node(id).wait_for_exit());
    assert_voters(&manual, "", &[3, 4, 5]);
    assert_survives_loss_of(&mut manual, &[3]);
}
