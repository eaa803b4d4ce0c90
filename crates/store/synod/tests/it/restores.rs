//! Services that are put back from a cold copy of their directories, and so count their ids again.

use std::{fs, path::PathBuf, process::Command};

use process_cluster::Topology;
use protocol::{Gid, NodeId};

use crate::{
    harness::{
        BackgroundProcess, EXIT_REFUSED, NODES, TestCluster, assert_fails, stderr, wait_until,
    },
    primary_backup::{DURABLE, start_pb_store},
    sharded::start_two_groups,
};

/// Stops all of `nodes`, passes each directory and the path of its copy to `action`, and restarts.
fn while_stopped(store: &mut TestCluster, nodes: &[NodeId], action: fn(PathBuf, PathBuf)) {
    for node in nodes {
        store.kill(*node).unwrap();
    }
    for node in nodes {
        action(store.data_dir(*node), store.data_dir(*node).with_extension("copy"));
    }
    for node in nodes {
        store.start(*node).unwrap();
    }
}

fn take_copy(store: &mut TestCluster, nodes: &[NodeId]) {
    while_stopped(store, nodes, |dir, copy| {
        assert!(Command::new("cp").arg("-a").args([dir, copy]).status().unwrap().success());
    });
}

fn restore_copy(store: &mut TestCluster, nodes: &[NodeId]) {
    while_stopped(store, nodes, |dir, copy| {
        fs::remove_dir_all(&dir).and_then(|()| fs::rename(copy, dir)).unwrap();
    });
}

/// Two shells get the same session number, one before the restore and one after it. Each then
/// sends its second write.
fn assert_sessions_stay_apart(mut store: TestCluster) {
    let nodes = store.running();
    let write = |shell: &mut BackgroundProcess, value: &str| {
        shell.send_input(&format!("put k {value}\nget k\n"));
        shell.wait_for_output("value-");
        assert!(shell.output().contains(value), "{value} was lost: {}", shell.output());
    };
    take_copy(&mut store, &nodes);
    let mut old = BackgroundProcess::start(&mut store.command("shell"));
    write(&mut old, "value-1");
    restore_copy(&mut store, &nodes);
    let mut new = BackgroundProcess::start(&mut store.command("shell"));
    write(&mut new, "value-2");
    write(&mut new, "value-3");
    // A read replaces the broken connections, so that the write's outcome is certain.
    old.send_input("get k\n");
    old.wait_for_output("value-3");
    write(&mut old, "value-4");
}

#[test]
fn client_that_outlives_restore_of_group_does_not_share_a_session() {
    assert_sessions_stay_apart(TestCluster::kv());
}

#[test]
fn client_that_outlives_restore_of_primary_and_backup_does_not_share_a_session() {
    assert_sessions_stay_apart(start_pb_store(DURABLE));
}

#[test]
fn holder_that_outlives_restore_does_not_release_lock_of_another() {
    let mut service = TestCluster::launch(Topology::Locks);
    let hold = |service: &TestCluster| {
        let line = "lock with k --lease 30m -- sh -c 'echo started; read line'";
        let mut holder = BackgroundProcess::start(&mut service.command(line));
        holder.wait_for_output("started");
        holder
    };
    take_copy(&mut service, &NODES);
    let mut old = hold(&service);
    restore_copy(&mut service, &NODES);
    let _new = hold(&service);
    old.send_input("\n");
    old.wait_for_exit();
    assert_eq!(service.run("lock with k --wait 0s -- true").status.code(), Some(EXIT_REFUSED));
}

#[test]
fn writes_after_restore_of_shardmaster_are_not_taken_for_retries() {
    let mut store = start_two_groups();
    take_copy(&mut store, &NODES);
    store.run_ok("put k old");
    store.run_ok("txn run 'add a 1' 'add b 1' 'add c 1' 'add d 1'");
    restore_copy(&mut store, &NODES);
    store.run_ok("put k new");
    store.run_ok("txn run 'add a 1' 'add b 1' 'add c 1' 'add d 1'");
    assert_eq!(["k", "a", "d"].map(|key| store.run_ok(&format!("get {key}"))), ["new", "2", "2"]);
}

#[test]
fn writes_after_restore_of_shardmaster_subdirectories_are_not_taken_for_retries() {
    let mut store = TestCluster::store();
    take_copy(&mut store, &NODES);
    for _ in 0..5 {
        store.run_ok("append k o");
    }
    while_stopped(&mut store, &NODES, |dir, copy| {
        let [dir, copy] = [dir, copy].map(|path| path.join("shardmaster"));
        fs::remove_dir_all(&dir).and_then(|()| fs::rename(copy, dir)).unwrap();
    });
    for _ in 0..5 {
        store.run_ok("append k n");
    }
    assert_eq!(store.run_ok("get k"), "ooooonnnnn");
}

#[test]
fn client_that_outlives_restore_of_all_nodes_does_not_share_a_session() {
    assert_sessions_stay_apart(TestCluster::store());
}

#[test]
fn shardmaster_that_lacks_a_configuration_does_not_issue_its_number_again() {
    let mut store = start_two_groups();
    let owner = Gid(store.run_json("shard config")["shards"][0].as_u64().unwrap() as u32);
    take_copy(&mut store, &NODES);
    store.run_ok(&format!("shard move --wait --shard 0 --group {}", 3 - owner.0));
    restore_copy(&mut store, &NODES);
    // This change is refused in any case. Its reason tells when a group has reported.
    wait_until("the shardmaster knows that it is a copy", || {
        stderr(&store.run("shard leave --group 9")).contains("old copy")
    });
    assert_fails(&store.run("shard leave --group 1 --drain"), EXIT_REFUSED, "old copy");
}
