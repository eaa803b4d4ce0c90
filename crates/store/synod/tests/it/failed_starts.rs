//! A start that fails leaves no new node, and its error names the cause.

use std::{
    collections::BTreeMap,
    fs,
    net::TcpListener,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    sync::Arc,
};

use process_cluster::Topology;
use protocol::{Gid, NodeId};
use wal::{NodeStorage, RealDisk};

use crate::files::paths_below;
use crate::harness::{
    BackgroundProcess, EXIT_ENVIRONMENT, EXIT_STORAGE, EXIT_USAGE, NODES, TestCluster,
    assert_fails, program, synod_path,
};

/// Each service, up to the address on which it listens.
const SERVICES: [&str; 6] = [
    "serve kvpaxos --id 1 --peers 1=",
    "serve shardmaster --id 1 --peers 1=",
    "serve lockmgr --id 1 --peers 1=",
    "serve shardkv --groups 1 --master 9=127.0.0.1:1 --id 1 --peers 1=",
    "serve viewservice --listen ",
    "serve pbservice --id 1 --view 127.0.0.1:1 --durable --listen ",
];

/// Returns the checksum of each file below `dir`.
fn checksums(dir: &Path) -> BTreeMap<PathBuf, u32> {
    let paths = paths_below(dir).into_iter().filter(|path| path.is_file());
    paths.map(|path| (path.clone(), crc32c::crc32c(&fs::read(path).unwrap()))).collect()
}

fn start_and_kill(host: &TestCluster, line: &str) {
    BackgroundProcess::start(&mut host.command(line)).wait_for_output("is listening on");
}

#[test]
fn busy_port_leaves_no_directory_and_changes_no_file() {
    let host = TestCluster::unstarted(Topology::Kv);
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let busy = taken.local_addr().unwrap();
    let free = host.addr(NODES[0]);
    let parent = host.dir.path().join("new");
    for service in SERVICES {
        let fail = |flags| host.run(&format!("{service}{busy} --data new/node {flags}"));
        assert_fails(&fail("--bootstrap"), EXIT_ENVIRONMENT, "cannot listen");
        assert!(!parent.exists(), "{service}");
        start_and_kill(&host, &format!("{service}{free} --data new/node --bootstrap"));
        let before = checksums(&parent.join("node"));
        let output = fail("");
        assert_fails(&output, EXIT_ENVIRONMENT, "cannot listen");
        assert_eq!(checksums(&parent.join("node")), before, "{service}");
        fs::remove_dir_all(&parent).unwrap();
    }
}

/// The last file that a first start has written when it is killed.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Written {
    FirstSegment,
    Identity,
    ClusterFile,
    ListOfGroups,
}

/// Leaves in `data` what a first start of `service` has `written`.
fn leave_first_start(data: &Path, service: &str, written: Written) {
    let has_groups = service.contains("--groups");
    let dir = if has_groups { data.join("group-1") } else { data.to_owned() };
    let id = if service.contains("--id") { NodeId(1) } else { viewservice::SERVICE_NODE };

    NodeStorage::init(&dir, id, &wal::Config::default()).unwrap();
    if written == Written::FirstSegment {
        fs::rename(dir.join("identity"), dir.join("identity.tmp")).unwrap();
    }
    if written >= Written::ClusterFile {
        let disk = Arc::new(RealDisk::open(&dir).unwrap());
        let group = if has_groups { Gid(1) } else { Gid::NONE };
        NodeStorage::open_group(disk, id, group, wal::Config::default()).unwrap();
    }
    if written == Written::ListOfGroups && has_groups {
        fs::write(data.join("groups"), "1\n").unwrap();
    }
}

#[test]
fn interrupted_first_start_is_repeated_with_the_same_line() {
    use Written::{ClusterFile, FirstSegment, Identity, ListOfGroups};
    let host = TestCluster::unstarted(Topology::Kv);
    let data = host.dir.path().join("data");
    for service in SERVICES {
        let line = format!("{service}{} --data data --bootstrap", host.addr(NODES[0]));
        for written in [FirstSegment, Identity, ClusterFile, ListOfGroups] {
            leave_first_start(&data, service, written);
            start_and_kill(&host, &line);
            assert_fails(&host.run(&line), EXIT_ENVIRONMENT, "start it without --bootstrap");
            fs::remove_dir_all(&data).unwrap();
        }
    }
}

#[test]
fn bootstrap_erases_nothing_of_a_node_that_has_lost_files() {
    let host = TestCluster::unstarted(Topology::Kv);
    let addr = host.addr(NODES[0]);
    let line = format!("serve kvpaxos --id 1 --peers 1={addr} --data data --bootstrap");
    let remove = |name| fs::remove_file(host.dir.path().join("data").join(name)).unwrap();
    let run_with_node = |command: &str| {
        let mut node = BackgroundProcess::start(&mut host.command(&line));
        node.wait_for_output("is listening on");
        host.run_ok(&format!("{command} --addr {addr}"))
    };

    run_with_node("put k v");
    remove("service");
    assert_eq!(run_with_node("get k"), "v");

    for name in ["service", "identity", "cluster"] {
        remove(name);
    }
    assert_fails(&host.run(&line), EXIT_ENVIRONMENT, "but no identity");
}

#[test]
fn mistaken_restart_of_a_cluster_node_changes_no_file() {
    let mut store = TestCluster::store();
    let [_, other, node] = NODES;
    store.run_ok("put k v");
    store.kill(node).unwrap();
    let dir = store.data_dir(node);
    let own = store.addr(node);
    let busy = store.addr(other);

    let before = checksums(&dir);
    for (flags, exit, message) in [
        (format!("--listen {busy}"), EXIT_ENVIRONMENT, "cannot listen"),
        (
            format!("--listen {own} --replicas 5 --advertise 127.0.0.1:1"),
            EXIT_USAGE,
            "--replicas 3",
        ),
    ] {
        assert_fails(&store.run(&format!("start --data {dir:?} {flags}")), exit, message);
        assert_eq!(checksums(&dir), before, "{flags}");
    }

    assert_fails(
        &store.run(&format!("start --data new --listen {busy}")),
        EXIT_ENVIRONMENT,
        "cannot listen",
    );
    assert!(!store.dir.path().join("new").exists());

    store.start(node).unwrap();
    store.kill(other).unwrap();
    store.run_ok("put k w");
}

#[test]
fn late_failure_removes_the_new_node_and_claims_no_existing_one() {
    let host = TestCluster::unstarted(Topology::Kv);
    // The server checks this address after its log has been opened.
    let line = format!(
        "serve pbservice --id 1 --view 127.0.0.1:1 --durable --advertise {}:1",
        "a".repeat(300)
    );
    let fail = |flags| assert_fails(&host.run(&format!("{line} {flags}")), EXIT_USAGE, "limit");
    fail("--bootstrap --data new/node");
    assert!(!host.dir.path().join("new").exists());

    let unrelated = host.dir.path().join("node-1/wal-notes");
    fs::create_dir(host.data_dir(NODES[0])).and_then(|()| fs::write(&unrelated, "text")).unwrap();
    fail("--bootstrap --data node-1");
    assert!(unrelated.exists());
    host.create_node(NODES[0]);
    fail("--data node-1");
    let mut store = host;
    store.start_all().unwrap();
    store.run_ok("put k v");
}

#[test]
fn failed_write_of_the_first_log_leaves_no_directory() {
    let host = TestCluster::unstarted(Topology::Kv);
    let line = "serve kvpaxos --id 1 --peers 1=127.0.0.1:0 --bootstrap";
    let script = format!("trap '' XFSZ; ulimit -f 8; exec \"$0\" {line} --data new/node");
    let output = program("sh").args(["-c", &script, synod_path()]).current_dir(&host.dir).output();
    assert_fails(&output.unwrap(), EXIT_STORAGE, "File too large");
    assert!(!host.dir.path().join("new").exists());
}

#[test]
fn members_can_be_corrected_until_the_group_is_founded() {
    let mut store = TestCluster::unstarted(Topology::Kv);
    let mistaken = format!("{},4=127.0.0.1:1", store.peers);
    start_and_kill(
        &store,
        &format!("serve kvpaxos --id 1 --data node-1 --bootstrap --peers {mistaken}"),
    );
    store.start_all().unwrap();
    store.run_ok("put k v");
}

#[test]
fn error_names_what_is_wrong_with_the_directory() {
    let host = TestCluster::unstarted(Topology::Kv);
    let path = |name| host.dir.path().join(name);
    fs::write(path("file"), "text").unwrap();
    symlink("unmounted", path("link")).unwrap();
    symlink("loop", path("loop")).unwrap();

    for line in [
        "serve kvpaxos --id 1 --data",
        "serve kvpaxos --id 1 --bootstrap --data",
        "wal verify",
        "chaos --dir",
    ] {
        for (dir, cause) in [
            ("file", "file is a file, not a directory"),
            ("file/node", "file is a file, not a directory"),
            ("link/node", "link is a symbolic link whose target is missing"),
            ("loop", "Too many levels of symbolic links"),
        ] {
            assert_fails(&host.run(&format!("{line} {dir}")), EXIT_ENVIRONMENT, cause);
        }
    }

    assert_fails(
        &host.run("serve kvpaxos --id 1 --data absent/node"),
        EXIT_ENVIRONMENT,
        "does not exist",
    );
    assert_fails(&host.run("serve kvpaxos --data absent/node --bootstrap"), EXIT_USAGE, "--id");
}

#[test]
fn error_names_a_read_only_file_system() {
    let host = TestCluster::unstarted(Topology::Kv);
    host.create_node(NODES[0]);
    for flags in ["--data node-1", "--data node-1/new --bootstrap"] {
        let script = format!(
            "mount --bind -o ro node-1 node-1 && echo mounted && \
             exec \"$0\" serve kvpaxos --id 1 --peers 1=127.0.0.1:0 {flags}"
        );
        let mut command = program("unshare");
        let output =
            command.args(["-m", "sh", "-c", &script, synod_path()]).current_dir(&host.dir).output();
        let Some(output) = output.ok().filter(|output| !output.stdout.is_empty()) else {
            return simulator::report_skipped("mounting a file system is refused");
        };
        assert_fails(&output, EXIT_ENVIRONMENT, "cannot write in node-1 (Read-only file system");
    }
}
