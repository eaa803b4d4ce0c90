//! Nodes on disks that fill up, hang or are lost.

use std::{
    fs,
    io::{BufRead, BufReader},
    os::unix::{fs::symlink, process::CommandExt},
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use process_cluster::Topology;
use protocol::NodeId;

use crate::files::paths_below;
use crate::harness::{
    EXIT_NOT_FOUND, EXIT_REFUSED, NODES, TestCluster, assert_fails, assert_ok, exit_code, stderr,
    wait_until,
};

/// A file system in a private mount namespace, which disappears even if the test is killed.
struct Mount {
    /// The shell that keeps the namespace alive until its standard input closes.
    holder: Child,
    path: PathBuf,
}

impl Mount {
    /// Gives `node` the file system that the shell command `mount` mounts at `$0`.
    fn for_node(store: &TestCluster, node: NodeId, mount: &str) -> Option<Self> {
        let point = store.data_dir(node).with_extension("mount");
        fs::create_dir(&point).unwrap();
        let script = format!("{mount} || exit; echo mounted; read end; fsfreeze -u $0");
        let mut command = Command::new("unshare");
        command.args(["-m", "sh", "-c", &script]).arg(&point).process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mounted = command.spawn().ok().and_then(|holder| {
            let path = format!("/proc/{}/root{}", holder.id(), point.display()).into();
            let mut mount = Self { holder, path };
            BufReader::new(mount.holder.stdout.take()?).lines().next().map(|_| mount)
        });
        let Some(mount) = mounted else {
            simulator::report_skipped("mounting a file system is refused");
            return None;
        };
        symlink(&mount.path, store.data_dir(node)).unwrap();
        Some(mount)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // Waiting closes the holder's standard input.
        let _ = self.holder.wait();
    }
}

fn restart_all(store: &mut TestCluster) {
    for node in &NODES {
        store.kill(*node).unwrap();
    }
    store.start_all().unwrap();
}

/// Puts values of `bytes` under the keys 0, 1, ... until one is refused, and returns that key.
fn fill(store: &TestCluster, bytes: usize) -> usize {
    let put = |key| store.run_with_stdin(&format!("put {key} -"), "v".repeat(bytes));
    let mut outputs = (0..100).map(|key| (key, put(key)));
    let (key, output) = outputs.find(|(_, output)| exit_code(output) != 0).unwrap();
    wait_until("writes are refused", || stderr(&put(key)).contains("out of space"));
    assert!(key > 1, "{}", stderr(&output));
    key
}

fn delete_until_writable(store: &TestCluster, keys: usize) {
    for key in 0..keys {
        store.run_ok(&format!("delete {key}"));
    }
    wait_until("writes are accepted", || exit_code(&store.run("put k v")) == 0);
}

#[test]
fn restarts_take_no_disk_space() {
    let mut store = TestCluster::store();
    for _ in 0..2 {
        store.run_ok("append k x");
        restart_all(&mut store);
    }
    assert_eq!(store.run_ok("get k"), "xx");
    for node in NODES {
        store.kill(node).unwrap();
        let files = paths_below(&store.data_dir(node));
        let bytes: u64 = files.iter().map(|file| file.metadata().unwrap().len()).sum();
        // Each of the four logs has two segments of 1 MiB.
        assert!(bytes < 9 << 20, "{node} uses {bytes} bytes");
    }
}

#[test]
fn nodes_on_full_disks_refuse_writes_restart_and_delete() {
    let store = TestCluster::unstarted(Topology::Start(3));
    let mount = |node: &_| Mount::for_node(&store, *node, "mount -t tmpfs -o size=92m none $0");
    let Some(_mounts) = store.peers.0.keys().map(mount).collect::<Option<Vec<_>>>() else { return };
    let mut store = store.started();
    let keys = fill(&store, 300_000);
    restart_all(&mut store);
    assert_eq!(store.run_ok("get 0").len(), 300_000);
    delete_until_writable(&store, keys);
    assert!(NODES.iter().all(|node| store.exit_status(*node).is_none()));
}

#[test]
#[ignore = "long"]
fn group_at_its_quota_aborts_transactions_and_accepts_deletes() {
    let mut store = TestCluster::unstarted(Topology::Start(6));
    store.variables.push(("SYNOD_QUOTA", "100000B".into()));
    let store = store.started();
    let keys = fill(&store, 40_000);
    // One of these keys is in the full group, and some are in the other.
    let mset = format!("mset {keys} v a v b v c v d v e v f v");
    assert_fails(&store.run(&mset), EXIT_REFUSED, "out of space");
    for key in ["a", "b", "c", "d", "e", "f"] {
        assert_eq!(exit_code(&store.run(&format!("get {key}"))), EXIT_NOT_FOUND);
    }
    // Nodes 1 to 3 hold group 1.
    let refusal = stderr(&store.run(&mset));
    let full = if (1..=3).any(|id| refusal.contains(&format!("node {id} is"))) { 1 } else { 2 };
    let owners = store.run_json("shard config")["shards"].clone();
    let shard = owners.as_array().unwrap().iter().position(|owner| *owner != full).unwrap();
    let moved = store.run(&format!("shard move --shard {shard} --group {full}"));
    assert_fails(&moved, EXIT_REFUSED, "out of space");
    delete_until_writable(&store, keys);
    wait_until("both groups accept writes", || exit_code(&store.run(&mset)) == 0);
}

#[test]
fn hung_disk_does_not_count_as_healthy() {
    let store = TestCluster::unstarted(Topology::Start(3));
    let script = "truncate -s 150M $0.img && mkfs.ext4 -q $0.img && mount -o loop $0.img $0";
    let (node, addr) = store.peers.0.clone().pop_last().unwrap();
    let Some(mount) = Mount::for_node(&store, node, script) else { return };
    let store = store.started();
    let node = NODES.into_iter().find(|node| *store.addr(*node) == addr).unwrap();
    store.wait_for_status("healthy");
    assert_ok(&Command::new("fsfreeze").arg("-f").arg(&mount.path).output().unwrap());
    store.run_ok("put k v");
    store.wait_for_status(&format!("the disk of node {} hangs", node.0));
    wait_until("the node logs it", || store.log(node).contains("the disk is slow"));
    store.wait_for_status("degraded");
    assert_ok(&Command::new("fsfreeze").arg("-u").arg(&mount.path).output().unwrap());
    store.wait_for_status("healthy");
}

#[test]
fn pair_that_lost_its_view_service_is_exported_to_new_store() {
    let mut old = TestCluster::launch(Topology::PrimaryBackup { durable: true });
    let store = TestCluster::launch(Topology::PrimaryBackup { durable: true });
    old.run_ok("put k v");

    let service = viewservice::SERVICE_NODE;
    old.kill(service).unwrap();
    fs::remove_dir_all(old.data_dir(service)).unwrap();
    old.start(service).unwrap();
    old.wait_for_exit(service);
    assert!(old.log(service).contains("synod wal export"), "{}", old.log(service));

    for node in NODES {
        old.kill(node).unwrap();
    }
    // Find the highest `view N {nPRIMARY#...` in the servers' output, as the help advises.
    let logs = NODES.map(|node| old.log(node)).concat();
    let views = logs.split("view ").filter_map(|text| {
        let (number, members) = text.split_once(" {n")?;
        Some((number.parse::<u64>().ok()?, members.split_once('#')?.0))
    });
    let (_, primary) = views.max().expect("the servers print their views");

    let copy = old.run_ok(&format!("wal export node-{primary}"));
    assert_ok(&store.run_with_stdin("load - --format json", copy));
    assert_eq!(store.run_ok("get k"), "v");
    assert_fails(&store.run("wal export node-0"), EXIT_NOT_FOUND, "no complete copy");
}
