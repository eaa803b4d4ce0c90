//! `synod wal` and `synod snapshot`.

use std::{fs, os::unix::fs::FileExt};

use protocol::NodeId;
use synod::processes::Topology;

use crate::tool::{Cluster, NODES, objects, refused, stdout, until};

#[test]
fn dump_decodes_the_log_of_each_running_service() {
    let check = |cluster: Cluster, command: &str| {
        cluster.ok(command);
        let dump = |node| cluster.ok(&format!("wal dump {:?} -o json", cluster.data(node)));
        let all: String = cluster.running().into_iter().map(dump).collect();
        assert!(all.matches("colour").count() >= 2 && !all.contains("not understood"), "{all}");
    };
    check(Cluster::kv(), "put colour green");
    check(crate::pair::pair(true), "put colour green");
    check(Cluster::launch(Topology::Locks), "lock with colour -- true");
    check(crate::sharded::two_groups(), "put colour green");
}

#[test]
fn tools_refuse_what_is_no_log_and_no_snapshot() {
    let host = Cluster::plan(Topology::Kv, 1);
    fs::write(host.dir.path().join("letter"), "text").unwrap();
    for command in ["wal dump", "wal verify", "snapshot save s --from"] {
        refused(&host.run(&format!("{command} .")), 6, "holds no node");
        refused(&host.run(&format!("{command} absent")), 6, "holds no node");
    }
    refused(&host.run("snapshot info letter"), 6, "is no saved snapshot");
    refused(&host.run("snapshot info absent"), 6, "No such file");
    refused(&crate::tool::run("snapshot save s"), 2, "--peers");
}

#[test]
fn verify_tells_a_corrupt_log_from_a_torn_one() {
    let mut store = Cluster::kv();
    let data = store.data(NODES[0]);
    let (verify, dump) = (format!("wal verify {data:?}"), format!("wal dump {data:?} -o json"));
    until("the log has several synced batches", || {
        store.ok("put k v");
        store.json(&verify)["durable"].as_u64() > Some(5)
    });
    NODES.iter().for_each(|node| store.kill(*node).unwrap());
    let records = objects(&store.ok(&dump));
    let (name, last) = (records[1]["file"].as_str().unwrap(), records.last().unwrap());
    let intact = fs::read(data.join(name)).unwrap();
    let file = fs::File::options().write(true).open(data.join(name)).unwrap();
    file.write_all_at(b"damage", records[1]["offset"].as_u64().unwrap()).unwrap();
    refused(&store.run(&verify), 1, "is corrupt");
    refused(&store.run(&dump), 1, name);
    let output = store.run(&format!("{verify} -o json"));
    refused(&output, 1, "is corrupt");
    assert_eq!(objects(&stdout(&output))[0]["verdict"], "corrupt");

    file.write_all_at(&intact, 0).unwrap();
    file.write_all_at(b"torn", last["offset"].as_u64().unwrap()).unwrap();
    assert!(store.ok(&verify).contains("torn tail"));
    store.start(NODES[0]).and_then(|()| store.start(NODES[1])).unwrap();
    assert_eq!(store.ok("get k"), "v");
}

#[test]
fn saved_store_is_restored_as_a_new_cluster() {
    let old = Cluster::kv();
    // The snapshot needs two pieces.
    let part = "x".repeat(100_000);
    (0..7).for_each(|_| drop(old.ok(&format!("append large {part}"))));
    old.ok("put k v");
    assert_eq!(old.json("snapshot save saved")["keys"], 2);
    refused(&old.run("snapshot save saved"), 4, "--force");
    old.ok("put later 1");
    old.ok("snapshot save other --node 2");
    assert!(old.ok("snapshot info other").contains("3 keys"));
    let from = old.data(NodeId(2));
    assert_eq!(
        old.json(&format!("wal verify {from:?}"))["streams"][0]["snapshots"][0]["state"],
        "sound"
    );
    until("--from applies the log behind the snapshot", || {
        old.ok("put last 1");
        old.json(&format!("snapshot save other --force --from {from:?}"))["keys"] == 4
    });

    let intact = fs::read(old.dir.path().join("saved")).unwrap();
    let mut flipped = intact.clone();
    flipped[500_000] ^= 4;
    for (bytes, why) in [(&intact[..1000], "its end is missing"), (&flipped, "do not match")] {
        fs::write(old.dir.path().join("damaged"), bytes).unwrap();
        refused(&old.run("snapshot restore damaged --id 1 --data never"), 7, why);
        assert!(!old.dir.path().join("never").exists());
    }

    let derive = |file: &str, id: u16| -> i64 {
        let made = old.json(&format!("snapshot restore {file} --id {id} --data derived/{id}"));
        made["cluster"].as_str().unwrap().parse().expect("it fits into a settings file")
    };
    let derived = derive("saved", 1);
    assert!(derived == derive("saved", 2) && derived != derive("other", 3));

    let mut new = Cluster::plan(Topology::Kv, 77);
    for node in NODES {
        let flags = format!("--id {} --data {:?}", node.0, new.data(node));
        let restore = |cluster| format!("snapshot restore saved {flags} --cluster {cluster}");
        refused(&old.run(&restore(1)), 4, "must never meet");
        old.ok(&restore(77));
        refused(&old.run(&restore(77)), 4, "is not empty");
        refused(&old.run(&format!("kv {flags}")), 6, "belongs");
    }
    new.start_all().unwrap();
    assert_eq!(new.ok("get large --cluster 77"), part.repeat(7));
    refused(&new.run("get later --cluster 77"), 3, "no key");
    new.ok("append k w --cluster 77");
    assert_eq!([old.ok("get k"), new.ok("get k --cluster 77")], ["v", "vw"]);
    until("a client of the old cluster is refused", || {
        crate::tool::stderr(&new.run("get k --timeout 300")).contains("cluster 77")
    });

    // The snapshot is saved even if the log is unreadable.
    new.kill(NODES[0]).unwrap();
    let from = new.data(NODES[0]);
    for file in fs::read_dir(&from).unwrap().flatten() {
        if file.file_name().to_string_lossy().starts_with("wal-") {
            fs::write(file.path(), "").unwrap();
        }
    }
    assert_eq!(new.json(&format!("snapshot save rescued --from {from:?}"))["keys"], 2);
}
