//! `synod wal` and `synod snapshot`.

use std::{fs, os::unix::fs::FileExt};

use protocol::NodeId;
use testbed::Topology;

use crate::harness::{
    EXIT_CHECK_FAILED, EXIT_ENVIRONMENT, EXIT_NOT_FOUND, EXIT_REFUSED, EXIT_STORAGE, NODES,
    TestCluster, assert_fails, json_lines, stdout, wait_until,
};

#[test]
fn dump_decodes_log_of_every_service() {
    let check = |cluster: TestCluster, command: &str| {
        cluster.run_ok(command);
        let dump = |node| cluster.run_ok(&format!("wal dump {:?} -o json", cluster.data_dir(node)));
        let dumps: String = cluster.running().into_iter().map(dump).collect();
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
    check(crate::sharded::start_two_groups(), "put colour green");
}

#[test]
fn tools_reject_missing_or_unrelated_files() {
    let host = TestCluster::unstarted(Topology::Kv);
    fs::write(host.dir.path().join("notes"), "text").unwrap();
    for command in ["wal dump", "wal verify", "snapshot save s --from"] {
        assert_fails(&host.run(&format!("{command} .")), EXIT_ENVIRONMENT, "holds no node");
        assert_fails(&host.run(&format!("{command} absent")), EXIT_ENVIRONMENT, "holds no node");
    }
    assert_fails(&host.run("snapshot info notes"), EXIT_ENVIRONMENT, "is not a snapshot file");
    assert_fails(&host.run("snapshot info absent"), EXIT_ENVIRONMENT, "No such file");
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
    NODES.iter().for_each(|node| store.kill(*node).unwrap());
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

    // Damage to the last record is only a torn tail.
    file.write_all_at(&intact, 0).unwrap();
    file.write_all_at(b"torn", last["offset"].as_u64().unwrap()).unwrap();
    assert!(store.run_ok(&verify).contains("torn tail"));
    store.start(NODES[0]).unwrap();
    store.start(NODES[1]).unwrap();
    assert_eq!(store.run_ok("get k"), "v");
}

#[test]
fn saved_store_is_restored_as_new_cluster() {
    let old = TestCluster::kv();
    // Large enough for the snapshot to need two chunks.
    let part = "x".repeat(100_000);
    (0..7).for_each(|_| drop(old.run_ok(&format!("append large {part}"))));
    old.run_ok("put k v");
    assert_eq!(old.run_json("snapshot save saved")["keys"], 2);
    assert_fails(&old.run("snapshot save saved"), EXIT_REFUSED, "--force");
    let lost_version: u64 = old.run_ok("put later 1").parse().unwrap();
    old.run_ok("snapshot save other --node 2");
    assert!(old.run_ok("snapshot info other").contains("3 keys"));
    let from = old.data_dir(NodeId(2));
    assert_eq!(
        old.run_json(&format!("wal verify {from:?}"))["streams"][0]["snapshots"][0]["state"],
        "intact"
    );
    wait_until("--from replays the log after the snapshot", || {
        old.run_ok("put last 1");
        old.run_json(&format!("snapshot save other --force --from {from:?}"))["keys"] == 4
    });

    let intact = fs::read(old.dir.path().join("saved")).unwrap();
    let mut flipped = intact.clone();
    flipped[500_000] ^= 4;
    for (bytes, message) in [(&intact[..1000], "its end is missing"), (&flipped, "do not match")] {
        fs::write(old.dir.path().join("damaged"), bytes).unwrap();
        assert_fails(
            &old.run("snapshot restore damaged --id 1 --data never"),
            EXIT_STORAGE,
            message,
        );
        assert!(!old.dir.path().join("never").exists());
    }

    let mut new = TestCluster::unstarted(Topology::Kv);
    for node in NODES {
        let flags = format!("--id {} --data {:?}", node.0, new.data_dir(node));
        let restore = format!("snapshot restore saved {flags}");
        old.run_ok(&restore);
        assert_fails(&old.run(&restore), EXIT_REFUSED, "is not empty");
    }
    new.start_all().unwrap();
    assert_eq!(new.run_ok("get large"), part.repeat(7));
    assert_fails(&new.run("get later"), EXIT_NOT_FOUND, "key not found");
    assert!(new.run_ok("append k w").parse::<u64>().unwrap() > lost_version);
    assert_eq!([old.run_ok("get k"), new.run_ok("get k")], ["v", "vw"]);

    // The snapshot is saved even if the log is unreadable.
    new.kill(NODES[0]).unwrap();
    let from = new.data_dir(NODES[0]);
    for file in fs::read_dir(&from).unwrap().flatten() {
        if file.file_name().to_string_lossy().starts_with("wal-") {
            fs::write(file.path(), "").unwrap();
        }
    }
    assert_eq!(new.run_json(&format!("snapshot save rescued --from {from:?}"))["keys"], 2);
}

#[test]
fn verify_fails_if_newest_snapshot_is_corrupt() {
    let store = TestCluster::kv();
    store.run_ok("put k v");
    let index = store.run_json("snapshot save saved --node 1")["slot"].as_u64().unwrap();
    let name = wal::SnapshotId { stream: wal::StreamId(0), index }.file_name();
    fs::write(store.data_dir(NODES[0]).join(&name), "damage").unwrap();
    assert_fails(&store.run("wal verify node-1"), EXIT_CHECK_FAILED, &name);
}

#[test]
fn verify_finds_corrupt_foreign_and_missing_files() {
    let old = TestCluster::kv();
    old.run_ok("put k v");
    let index = old.run_json("snapshot save saved --node 1")["slot"].as_u64().unwrap();
    let snapshot = wal::SnapshotId { stream: wal::StreamId(0), index }.file_name();
    // The log of a restored node continues from its snapshot.
    let mut new = TestCluster::unstarted(Topology::Kv);
    let data = new.data_dir(NODES[0]);
    old.run_ok(&format!("snapshot restore saved --id 1 --data {data:?}"));
    new.run_ok("wal verify node-1");
    new.start(NODES[0]).unwrap();
    wait_until("the node listens", || new.log(NODES[0]).contains("is listening on"));
    new.kill(NODES[0]).unwrap();

    let foreign = |file: &str| Some(fs::read(old.data_dir(NODES[0]).join(file)).unwrap());
    let mut missed = Vec::new();
    for (file, contents, message) in [
        ("cluster", Some(b"damage".to_vec()), "checksum mismatch"),
        ("cluster", foreign("cluster"), "another disk"),
        ("cluster", None, "cluster is missing"),
        ("settings.toml", Some(b"damage".to_vec()), "settings.toml is corrupt"),
        (&snapshot, foreign(&snapshot), "another cluster"),
        (&snapshot, None, "snapshot is missing"),
    ] {
        let path = data.join(file);
        let intact = fs::read(&path).unwrap();
        contents.map_or_else(|| fs::remove_file(&path), |bytes| fs::write(&path, bytes)).unwrap();
        let output = new.run("wal verify node-1 -o json");
        if json_lines(&stdout(&output))[0]["location"]["file"] == file {
            assert_fails(&output, EXIT_CHECK_FAILED, message);
        } else {
            missed.push(message);
        }
        fs::write(&path, intact).unwrap();
    }
    assert!(missed.is_empty(), "{missed:?}");
    new.run_ok("wal verify node-1");
}
