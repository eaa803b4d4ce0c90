//! Lost disks, older copies, and nodes of another cluster.

use std::{
    fs,
    time::{Duration, Instant},
};

use process_cluster::{Topology, free_addresses};
use protocol::{Gid, NodeId};
use viewservice::SERVICE_NODE;

use crate::harness::{
    BackgroundProcess, EXIT_ENVIRONMENT, EXIT_USAGE, NODES, TestCluster, assert_fails, assert_ok,
    command, exit_code, program, stderr, wait_until,
};

/// Restarts a node with a new, empty directory.
fn replace_disk(store: &mut TestCluster, node: NodeId) {
    store.kill(node).unwrap();
    fs::remove_dir_all(store.data_dir(node)).unwrap();
    store.start(node).unwrap();
}

/// Copies the directory of a stopped node.
fn copy_disk(store: &TestCluster, node: NodeId) {
    let dir = store.data_dir(node);
    let copy = dir.with_extension("copy");
    assert_ok(&program("cp").arg("-Rp").args([dir, copy]).output().unwrap());
}

/// Puts the result of [`copy_disk`] in place of the directory of a stopped node.
fn restore_disk(store: &TestCluster, node: NodeId) {
    let dir = store.data_dir(node);
    fs::remove_dir_all(&dir).and_then(|()| fs::rename(dir.with_extension("copy"), &dir)).unwrap();
}

#[track_caller]
fn assert_refused(store: &mut TestCluster, node: NodeId, hint: &str) {
    assert_eq!(store.wait_for_exit(node), Some(EXIT_ENVIRONMENT));
    assert!(store.log(node).contains(hint), "{}", store.log(node));
}

fn restart(store: &mut TestCluster, node: NodeId) {
    store.kill(node).and_then(|()| store.start(node)).unwrap();
}

#[test]
fn empty_disk_does_not_take_up_an_id_that_has_voted() {
    let mut store = TestCluster::kv();
    let [n1, n2, n3] = NODES;
    store.run_ok("put x 0");
    store.wait_for_status("3 of 3 nodes up");
    store.kill(n3).unwrap();
    store.run_ok("append x 1");
    store.kill(n1).unwrap();
    replace_disk(&mut store, n2);
    store.start(n3).unwrap();
    assert_refused(&mut store, n2, "synod start");
    assert_ne!(exit_code(&store.run("get x --timeout 300ms")), 0);
    store.start(n1).unwrap();
    assert_eq!(store.run_ok("get x"), "01");
}

#[test]
fn older_copy_of_a_directory_is_stopped() {
    let mut store = TestCluster::store();
    let [n1, n2, n3] = NODES;
    store.run_ok("put x 0");
    store.wait_for_status("healthy: 3 of 3 nodes up");
    store.kill(n2).unwrap();
    copy_disk(&store, n2);
    store.start(n2).unwrap();
    store.kill(n3).unwrap();
    store.run_ok("append x 1");
    // Node 2 has voted for that write. Either node 1 leads and has received the vote, or node 3
    // learns of it from its first probe.
    store.start(n3).unwrap();
    store.wait_for_status("healthy: 3 of 3 nodes up");
    store.kill(n2).unwrap();
    restore_disk(&store, n2);
    store.start(n2).unwrap();
    assert_refused(&mut store, n2, "is an older copy");
    assert_eq!(store.run_ok("get x"), "01");

    // The copy stays refused when no peer remembers its votes.
    store.kill(n1).unwrap();
    store.kill(n3).unwrap();
    store.start(n2).unwrap();
    assert_refused(&mut store, n2, "is an older copy");
}

#[test]
fn older_copy_is_stopped_after_a_restart_of_all_nodes() {
    let mut store = TestCluster::store();
    let [_, n2, _] = NODES;
    store.run_ok("put x 0");

    store.kill(n2).unwrap();
    copy_disk(&store, n2);
    store.start(n2).unwrap();
    store.wait_for_status("healthy: 3 of 3 nodes up");

    // Nodes log the votes that they know of once a second.
    let mut shell = BackgroundProcess::start(&mut store.command("shell -o table"));
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(3) {
        shell.send_input("put x 1\n");
        shell.wait_for_output("ok, version");
    }

    for node in NODES {
        store.kill(node).unwrap();
    }
    restore_disk(&store, n2);
    for node in NODES {
        store.start(node).unwrap();
    }
    assert_refused(&mut store, n2, "is an older copy");
    assert_eq!(store.run_ok("get x"), "1");
}

#[test]
fn copies_of_all_stopped_nodes_take_the_store_back() {
    let mut store = TestCluster::store();
    for (value, change) in [(1, copy_disk as fn(&TestCluster, NodeId)), (2, restore_disk)] {
        store.run_ok(&format!("put x {value}"));
        for node in NODES {
            store.kill(node).unwrap();
        }
        for node in NODES {
            change(&store, node);
        }
        for node in NODES {
            store.start(node).unwrap();
        }
        store.wait_for_status("healthy: 3 of 3 nodes up");
        assert_eq!(store.run_ok("get x"), "1");
    }
}

#[test]
fn shardmaster_group_and_lock_service_refuse_empty_disks() {
    let mut store = TestCluster::launch(Topology::Sharded(vec![vec![1, 2]]));
    store.run_ok(&format!("shard join --wait --group 1 --peers {}", store.members(Gid(1))));
    let mut locks = TestCluster::launch(Topology::Locks);
    locks.run_ok("lock with a -- true");
    let lose_disk = |store: &mut TestCluster, id| {
        replace_disk(store, NodeId(id));
        assert_refused(store, NodeId(id), "synod start");
        restart(store, NodeId(id + 1));
    };
    lose_disk(&mut store, 1);
    lose_disk(&mut store, 11);
    lose_disk(&mut locks, 1);
    store.run_ok("put k v");
    locks.run_ok("lock with a -- true");
}

#[test]
fn pair_refuses_empty_view_service_and_refills_empty_server() {
    let mut store = TestCluster::launch(Topology::PrimaryBackup { durable: true });
    store.run_ok("put k v");
    for node in NODES {
        wait_until("the server has registered", || store.log(node).contains(" in view"));
    }
    store.kill(SERVICE_NODE).unwrap();
    let dir = store.data_dir(SERVICE_NODE);
    let kept = store.dir.path().join("kept");
    fs::rename(&dir, &kept).unwrap();
    store.start(SERVICE_NODE).unwrap();
    assert_refused(&mut store, SERVICE_NODE, "servers of an older cluster");
    fs::remove_dir_all(&dir).and_then(|()| fs::rename(&kept, &dir)).unwrap();
    restart(&mut store, SERVICE_NODE);
    store.wait_for_status("either can fail");
    replace_disk(&mut store, NODES[0]);
    assert_eq!(store.run_ok("get k"), "v");
    let line = store.kill_for_restart(NODES[2]);
    BackgroundProcess::start(&mut command(&line)).wait_for_output(" in view");
}

#[test]
fn node_of_another_cluster_is_refused() {
    let [mut staging, mut production] = ["staging", "production"].map(|name| {
        let mut store = TestCluster::kv();
        store.run_ok(&format!("put bank {name}"));
        store.wait_for_status("3 of 3 nodes up");
        crate::snapshots::take_snapshot(&store, NODES[2]);
        store.kill(NODES[2]).unwrap();
        store
    });

    let mixed = format!("1={},2={}", staging.addr(NODES[0]), production.addr(NODES[1]));
    wait_until("a client notices both clusters", || {
        stderr(&staging.run(&format!("get bank --addr {mixed}"))).contains("of only one")
    });

    // Plant a snapshot of staging in a node of production, as that node's newest snapshot.
    for file in fs::read_dir(staging.data_dir(NODES[2])).unwrap().flatten() {
        if file.file_name().to_string_lossy().starts_with("snap-") {
            let name = wal::snapshots::file_name(5000);
            fs::copy(file.path(), production.data_dir(NODES[2]).join(name)).unwrap();
        }
    }

    // Start a node of staging with the peer addresses of production.
    let line = format!("serve kvpaxos --id 3 --data {:?}", staging.data_dir(NODES[2]));
    let (exit, log) = BackgroundProcess::start(&mut production.command(&line)).wait_for_exit();
    assert!(exit == EXIT_ENVIRONMENT && log.contains("another cluster or group"), "{log}");

    for (store, name) in [(&mut staging, "staging"), (&mut production, "production")] {
        store.start(NODES[2]).unwrap();
        store.kill(NODES[0]).unwrap();
        assert_eq!(store.run_ok("get bank"), name);
    }
    wait_until("the copied snapshot is refused", || {
        production.log(NODES[2]).contains("5000: it belongs to another cluster")
    });
}

#[test]
fn directory_pins_id_service_and_voters_but_not_addresses() {
    let mut store = TestCluster::kv();
    store.run_ok("put k v");
    for node in &NODES {
        store.kill(*node).unwrap();
    }

    for (line, message) in [
        ("serve kvpaxos --id 2", "belongs to node n1"),
        ("serve shardmaster --id 1", "belongs to `synod serve kvpaxos`"),
    ] {
        assert_fails(&store.run(&format!("{line} --data node-1")), EXIT_ENVIRONMENT, message);
    }

    // `--peers` does not change the voters, so the node forms no majority of its own.
    let alone = format!("1={}", store.addr(NODES[0]));
    let mut node = BackgroundProcess::start(&mut command(&format!(
        "serve kvpaxos --id 1 --data {:?} --peers {alone}",
        store.data_dir(NODES[0])
    )));
    node.wait_for_output("(voters n1 n2 n3)");
    assert_ne!(exit_code(&store.run(&format!("get k --timeout 300ms --addr {alone}"))), 0);
    drop(node);

    store.peers = free_addresses(1..=3).unwrap();
    store.start_all().unwrap();
    store.wait_for_status("3 of 3 nodes up");
    assert_eq!(store.run_ok("get k"), "v");
}

#[test]
fn node_does_not_listen_on_loopback_for_remote_peers() {
    let host = TestCluster::unstarted(Topology::Kv);
    for line in [
        "serve kvpaxos --id 1 --data a --peers 1=localhost:1,2=192.0.2.2:1",
        "serve shardkv --id 1 --data a --groups 1 --peers 1=localhost:1 --master 2=192.0.2.2:1",
        "serve pbservice --id 1 --view 192.0.2.2:1",
    ] {
        assert_fails(&host.run(line), EXIT_USAGE, "is a loopback address here");
    }
    // Behind address translation, a node cannot bind the address that its peers use.
    let listen = host.addr(NODES[0]);
    let line = format!(
        "serve kvpaxos --id 1 --data a --bootstrap --peers 1=192.0.2.1:1 --listen {listen}"
    );
    let _node = BackgroundProcess::start(&mut host.command(&line));
    host.run_ok(&format!("put k v --addr 1={listen}"));
}

#[test]
fn client_learns_the_group_from_one_address() {
    let store = TestCluster::kv();
    let seeds = format!("--addr 127.0.0.1:1,{}", store.addr(NODES[1]));
    store.run_ok(&format!("put k v {seeds}"));
    assert!(store.run_ok(&format!("status --wait 60s {seeds}")).contains("of 3 nodes up"));
    assert_fails(
        &store.run("get k --addr 127.0.0.1:1 --timeout 50ms"),
        EXIT_ENVIRONMENT,
        "127.0.0.1:1",
    );
}

#[test]
fn new_node_says_whom_it_waits_for_and_services_do_not_found_a_group_together() {
    let mut store = TestCluster::unstarted(Topology::Kv);
    for node in &NODES[..2] {
        store.start(*node).unwrap();
    }
    let cause = format!("waits for {} (Connection refused", store.addr(NODES[2]));
    wait_until("the node names the cause", || store.log(NODES[0]).contains(&cause));
    assert_fails(&store.run("get k --timeout 500ms"), EXIT_ENVIRONMENT, &cause);

    let mut other = BackgroundProcess::start(
        &mut store.command("serve shardmaster --id 3 --data m --bootstrap"),
    );
    other.wait_for_output("it starts as `synod serve kvpaxos");
    drop(other);
    store.start(NODES[2]).unwrap();
    store.run_ok("put k v");
}
