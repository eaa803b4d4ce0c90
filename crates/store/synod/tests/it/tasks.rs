//! `synod start` in the README, and the tasks of `docs/guides/operations.md`, with the commands they give.

use crate::manual::Manual;

fn start_store() -> Manual {
    let mut manual = Manual::new();
    manual.run_session("first nodes", 3);
    manual.wait_for_verdict("healthy");
    manual
}

/// Asserts that three machines hold the store, and that two of them have the data and accept a write.
#[track_caller]
fn assert_store_is_on(manual: &mut Manual, machines: [&str; 3]) {
    manual.wait_for_layout(&machines, 1);
    manual.wait_for_verdict("healthy");
    manual.node_on(machines[0]).kill();
    manual.run("put key value");
    assert_eq!(manual.run("get greeting"), "good morning");
}

#[test]
fn readme_starts_one_node() {
    let mut manual = Manual::new();
    // The default port may be in use on this machine.
    manual.variables = manual.with_free_addresses("SYNOD_LISTEN=db1:7001\nSYNOD_ADDR=db1:7001");
    manual.run_session("one node", 1);
    assert_eq!(manual.run("get greeting"), "hello");
}

#[test]
fn readme_starts_three_machines() {
    let mut manual = Manual::new();
    manual.variables = manual.with_free_addresses("SYNOD_ADDR=db1:7001");
    manual.run_session("three machines", 3);
    manual.run("put greeting 'good morning'");
    assert_store_is_on(&mut manual, ["db2", "db3", "db1"]);
}

#[test]
fn nodes_are_safe_to_restart_and_a_dead_one_is_replaced() {
    let mut manual = start_store();
    let restarts = manual.run_session("restart the nodes", 0);
    assert_eq!(restarts.matches("systemctl restart").count(), 3, "{restarts}");
    manual.lose_machine("db3");
    manual.run_session("replace a node", 1);
    assert_store_is_on(&mut manual, ["db1", "db2", "db4"]);
}

#[test]
#[ignore = "long"]
fn store_moves_to_new_machines() {
    let mut manual = start_store();
    manual.run_session("move the nodes", 3);
    for machine in ["db1", "db2", "db3"] {
        manual.node_on(machine).wait_for_exit();
    }
    assert_store_is_on(&mut manual, ["db4", "db5", "db6"]);
}

#[test]
#[ignore = "long"]
fn store_grows_to_two_groups_and_shrinks() {
    let mut manual = start_store();
    manual.run_session("add nodes", 3);
    manual.wait_for_layout(&["db1", "db2", "db3", "db4", "db5", "db6"], 2);
    // Enough keys that each group has some.
    manual.run(&format!("mset{}", (0..20).map(|key| format!(" k/{key} v")).collect::<String>()));
    manual.run_session("remove nodes", 0);
    for machine in ["db4", "db5", "db6"] {
        manual.node_on(machine).wait_for_exit();
    }
    assert_store_is_on(&mut manual, ["db1", "db2", "db3"]);
    assert_eq!(manual.run("scan --prefix k/").lines().count(), 20);
}

#[test]
fn first_nodes_recover_from_a_lost_majority() {
    let mut manual = start_store();
    manual.lose_machine("db1");
    // This write needs db3, which then has all earlier ones too.
    manual.run("put last write");
    manual.lose_machine("db2");
    manual.node_on("db3").kill();
    manual.run_session("recover a node", 3);
    assert_store_is_on(&mut manual, ["db3", "db1", "db2"]);
    assert_eq!(manual.run("get last"), "write");
}
