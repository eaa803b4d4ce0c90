//! `synod wal`: the logs and snapshots in a node's directory.

use std::{fs, os::unix::fs::FileExt};

use process_cluster::Topology;

use crate::harness::{
    EXIT_CHECK_FAILED, EXIT_ENVIRONMENT, EXIT_STORAGE, NODES, TestCluster, assert_fails,
    json_lines, stdout, wait_until,
};
use crate::sharded::start_two_groups_of;
use crate::snapshots::{install_snapshot, take_snapshot};

#[test]
fn dump_decodes_log_of_every_service() {
    let check = |cluster: TestCluster, command: &str| {
        cluster.run_ok(command);
        let mut dumps = String::new();
        for node in cluster.running() {
            // A node with groups has a log in the subdirectory of each group.
            for name in ["", "group-1", "group-2"] {
                let dir = cluster.data_dir(node).join(name);
                if dir.join("identity").exists() {
                    dumps += &cluster.run_ok(&format!("wal dump {dir:?} -o json"));
                }
            }
        }
        assert!(dumps.matches("colour").count() >= 2 && !dumps.contains("undecodable"), "{dumps}");

        // The first and the last node cover both roles of a store that has two.
        let nodes = cluster.running();
        for node in [nodes[0], nodes[nodes.len() - 1]] {
            cluster.run_ok(&format!("wal verify node-{}", node.0));
        }
    };

    check(TestCluster::kv(), "put colour green");
    check(
        crate::primary_backup::start_pb_store(crate::primary_backup::DURABLE),
        "put colour green",
    );
    check(TestCluster::launch(Topology::Locks), "lock with colour -- true");
    check(start_two_groups_of("shardkv"), "put colour green");
    check(start_two_groups_of("txn2pc"), "mset colour green shape round");

    let store = start_two_groups_of("datastore");
    store.run_ok("watch --count 0");
    check(store, "put colour green");
}

#[test]
fn tools_reject_missing_or_unrelated_files() {
    let host = TestCluster::unstarted(Topology::Kv);
    fs::write(host.dir.path().join("notes"), "text").unwrap();
    for command in ["wal dump", "wal verify"] {
        assert_fails(&host.run(&format!("{command} .")), EXIT_ENVIRONMENT, "holds no node");
        assert_fails(&host.run(&format!("{command} absent")), EXIT_ENVIRONMENT, "holds no node");
    }
    assert_fails(&host.run("check backup notes"), EXIT_ENVIRONMENT, "is not a backup");
    assert_fails(&host.run("check backup absent"), EXIT_ENVIRONMENT, "No such file");
}

#[test]
fn verify_distinguishes_corruption_from_torn_tail() {
    let mut store = TestCluster::kv();
    let data = store.data_dir(NODES[0]);
    let verify = format!("wal verify {data:?}");
    let dump = format!("wal dump {data:?} -o json");
    wait_until("the log has several synced batches", || {
        store.run_ok("put k v");
        store.run_json(&verify)["durable"].as_u64() > Some(5)
    });
    // The last frame is torn below, so it must not be a vote on which an acknowledged put depends.
    wait_until("the idle log has written its mark", || {
        store.run_ok(&dump).lines().last().is_some_and(|frame| frame.contains("durable up to"))
    });
    for node in &NODES {
        store.kill(*node).unwrap();
    }
    let records = json_lines(&store.run_ok(&dump));
    let name = records[1]["file"].as_str().unwrap();
    let last = records.last().unwrap();
    let intact = fs::read(data.join(name)).unwrap();
    let file = fs::File::options().write(true).open(data.join(name)).unwrap();
    // Damage to an early record is corruption, because later records prove that it was durable.
    file.write_all_at(b"damage", records[1]["offset"].as_u64().unwrap()).unwrap();
    assert_fails(&store.run(&verify), EXIT_CHECK_FAILED, "do not start it from an older copy");
    let output = store.run_with_closed_stdout(&format!("{verify} -o json"), "");
    assert_fails(&output, EXIT_CHECK_FAILED, "is corrupt");
    assert_fails(&store.run(&dump), EXIT_CHECK_FAILED, name);
    let output = store.run(&format!("{verify} -o json"));
    assert_fails(&output, EXIT_CHECK_FAILED, "is corrupt");
    assert_eq!(json_lines(&stdout(&output))[0]["verdict"], "corrupt");
    let serve = format!("{} --data {data:?}", store.arguments(NODES[0]));
    assert_fails(&store.run(&serve), EXIT_STORAGE, "run `synod wal verify`");

    // Damage to the last record is only a torn tail.
    file.write_all_at(&intact, 0).unwrap();
    file.write_all_at(b"torn", last["offset"].as_u64().unwrap()).unwrap();
    assert!(store.run_ok(&verify).contains("torn tail"));
    store.start(NODES[0]).unwrap();
    store.start(NODES[1]).unwrap();
    assert_eq!(store.run_ok("get k"), "v");
}

#[test]
fn verify_fails_if_newest_snapshot_is_corrupt() {
    let store = TestCluster::kv();
    store.run_ok("put k v");
    let path = take_snapshot(&store, NODES[0]);
    let report = store.run_json("wal verify node-1");
    assert_eq!(report["snapshots"][0]["state"], "intact");
    fs::write(&path, "damage").unwrap();
    let name = path.file_name().unwrap().to_str().unwrap();
    assert_fails(&store.run("wal verify node-1"), EXIT_CHECK_FAILED, name);
}

#[test]
fn verify_finds_corrupt_foreign_and_missing_files() {
    let mut store = TestCluster::kv();
    let other = TestCluster::kv();
    other.run_ok("put k v");
    let foreign_snapshot = fs::read(take_snapshot(&other, NODES[0])).unwrap();
    let foreign_cluster = fs::read(other.data_dir(NODES[0]).join("cluster")).unwrap();
    let snapshot = install_snapshot(&mut store, NODES[0]);
    let snapshot = snapshot.file_name().unwrap().to_str().unwrap();
    // A later vote is durable only after the record that the log continues from the snapshot.
    store.kill(NODES[1]).unwrap();
    store.run_ok("put k v");
    store.kill(NODES[0]).unwrap();
    let data = store.data_dir(NODES[0]);

    let mut missed = Vec::new();
    for (file, contents, message) in [
        ("cluster", Some(b"damage".to_vec()), "checksum mismatch"),
        ("cluster", Some(foreign_cluster), "another disk"),
        ("cluster", None, "cluster is missing"),
        ("service", Some(b"damage".to_vec()), "service is corrupt"),
        (snapshot, Some(foreign_snapshot), "another cluster"),
        (snapshot, None, "snapshot is missing"),
    ] {
        let path = data.join(file);
        let intact = fs::read(&path).unwrap();
        contents.map_or_else(|| fs::remove_file(&path), |bytes| fs::write(&path, bytes)).unwrap();
        let output = store.run("wal verify node-1 -o json");
        if json_lines(&stdout(&output))[0]["location"]["file"] == file {
            assert_fails(&output, EXIT_CHECK_FAILED, message);
        } else {
            missed.push(message);
        }
        fs::write(&path, intact).unwrap();
    }
    assert!(missed.is_empty(), "{missed:?}");
    store.run_ok("wal verify node-1");
}
