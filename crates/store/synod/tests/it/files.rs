//! The files of a running node: who may read them, and what happens when they change.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use process_cluster::Topology;

use crate::harness::{EXIT_ENVIRONMENT, EXIT_STORAGE, NODES, TestCluster, assert_fails};

/// Returns the files and directories below `dir`, at any depth.
pub(crate) fn paths_below(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| paths_below(&path).into_iter().chain([path])).collect()
}

#[test]
fn second_start_is_refused_after_a_search_for_stale_lock_files() {
    for (topology, line) in
        [(Topology::Kv, "serve kvpaxos --id 1"), (Topology::Start(3), "start --listen 127.0.0.1:0")]
    {
        let mut store = TestCluster::launch(topology);
        store.run_ok("put k v");

        for node in NODES {
            let dir = store.data_dir(node);
            for path in paths_below(&dir) {
                if path.is_file() && path.file_name().unwrap().to_string_lossy().contains("lock") {
                    fs::remove_file(path).unwrap();
                }
            }
            let second = store.run(&format!("{line} --data {dir:?}"));
            assert_fails(&second, EXIT_ENVIRONMENT, "in use by another process");
        }

        store.run_ok("append k w");
        for node in NODES {
            store.kill(node).unwrap();
        }
        store.start_all().unwrap();
        assert_eq!(store.run_ok("get k"), "vw");
    }
}

#[test]
fn idle_node_of_any_service_stops_when_its_directory_is_moved() {
    let sharded = Topology::Sharded(vec![vec![1]]);
    let pb = Topology::PrimaryBackup { durable: true };
    for topology in [Topology::Kv, Topology::Locks, sharded, pb, Topology::Start(3)] {
        let mut store = TestCluster::launch(topology);
        for node in store.running() {
            let dir = store.data_dir(node);
            fs::rename(&dir, dir.with_extension("moved")).unwrap();
            assert_eq!(store.wait_for_exit(node), Some(EXIT_STORAGE));
            let log = store.log(node);
            assert!(log.contains("was removed or replaced"), "{log}");
            assert!(!log.contains("nothing acknowledged is lost"), "{log}");
        }
    }
}

#[track_caller]
fn assert_private(path: &Path) {
    let mode = fs::metadata(path).unwrap().permissions().mode();
    assert_eq!(mode & 0o077, 0, "{} has the mode {mode:o}", path.display());
}

#[test]
fn data_is_readable_by_its_owner_alone() {
    let mut store = TestCluster::kv();
    store.run_ok("put password secret");
    crate::snapshots::take_snapshot(&store, NODES[0]);
    store.kill(NODES[0]).unwrap();
    let mut cluster = TestCluster::one_node();
    cluster.run_ok("put password secret");
    cluster.kill(NODES[0]).unwrap();
    for dir in [store.data_dir(NODES[0]), cluster.data_dir(NODES[0])] {
        assert_private(&dir);
        for path in &paths_below(&dir) {
            assert_private(path);
        }
    }
}
