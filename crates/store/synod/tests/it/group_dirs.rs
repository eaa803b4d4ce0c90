//! `synod serve --groups`: a subdirectory for each replica, and the starts that a node refuses.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
};

use process_cluster::Topology;
use protocol::{Gid, NodeId};
use wal::{NodeStorage, RealDisk, directory::ClusterFile};

use crate::harness::{
    BackgroundProcess, EXIT_CHECK_FAILED, EXIT_ENVIRONMENT, EXIT_STORAGE, EXIT_USAGE, NODES,
    TestCluster, assert_fails, assert_ok, eventually, json_lines, wait_until,
};
use crate::sharded::start_two_groups;

/// A stopped node in the directory `data`, which is the only member of its groups.
struct Node {
    host: TestCluster,
}

impl Node {
    /// Creates a node whose groups 1 and 2 have records.
    fn with_two_groups() -> Self {
        let node = Self { host: TestCluster::unstarted(Topology::Kv) };
        node.run_until_used("1,2 --bootstrap", &[1, 2]);
        node
    }

    fn path(&self, name: &str) -> PathBuf {
        self.host.dir.path().join("data").join(name)
    }

    fn line(&self, groups: &str) -> String {
        let addr = self.host.addr(NODES[0]);
        format!(
            "serve shardkv --id 1 --peers 1={addr} --master 9=127.0.0.1:1 --data data --groups {groups}"
        )
    }

    /// Runs the node until the cluster file of each group in `used` notes a record, and kills it.
    fn run_until_used(&self, groups: &str, used: &[u32]) {
        let mut process = BackgroundProcess::start(&mut self.host.command(&self.line(groups)));
        process.wait_for_output("is listening on");
        for group in used {
            let dir = self.path(&format!("group-{group}"));
            wait_until("the log has a record", || read_cluster_file(&dir).is_used());
        }
    }

    /// Asserts that the node exits at its start. Fails in time if the node runs instead.
    #[track_caller]
    fn assert_refused(&self, groups: &str, message: &str) {
        let mut command = self.host.command(&self.line(groups));
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let has_exited = eventually(&mut || child.try_wait().unwrap().is_some());
        let _ = child.kill();
        let output = child.wait_with_output().unwrap();

        assert!(has_exited, "the node has started with --groups {groups}");
        assert_fails(&output, EXIT_ENVIRONMENT, message);
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.path(from), self.path(to)).unwrap();
    }

    /// Creates the subdirectory of a new group, as far as its identity file.
    fn init_subdirectory(&self, name: &str) {
        NodeStorage::init(&self.path(name), NodeId(1), &wal::Config::default()).unwrap();
    }

    /// Does to the replica's files what the replica does when its group removes it.
    fn note_removed(&self, group: u32) {
        let disk = RealDisk::open(&self.path(&format!("group-{group}"))).unwrap();
        let config = wal::Config::default();
        let storage = NodeStorage::open_group(Arc::new(disk), NodeId(1), Gid(group), config);
        storage.unwrap().cluster.note_removed().unwrap();
    }
}

fn read_cluster_file(dir: &Path) -> ClusterFile {
    ClusterFile::peek(Arc::new(RealDisk::read_only(dir))).unwrap().expect("a cluster file")
}

#[test]
fn groups_keep_their_keys_and_share_the_cluster_id_with_an_added_group() {
    let mut store = start_two_groups();
    store.run_ok("mset a 1 b 2 c 3 d 4 e 5 f 6");
    let nodes = [11, 12, 13].map(NodeId);
    let lines =
        nodes.map(|node| store.kill_for_restart(node).replace("--groups 1,2", "--groups 1,2,300"));

    let mut processes = lines.map(|line| BackgroundProcess::start(&mut store.command(&line)));
    for process in &mut processes {
        process.wait_for_output("is listening on");
    }
    store.run_ok(&format!("shard join --wait --group 300 --peers {}", store.members(Gid(1))));
    for (key, value) in ["a", "b", "c", "d", "e", "f"].into_iter().zip(1..) {
        assert_eq!(store.run_ok(&format!("get {key}")), value.to_string());
    }

    let data = store.data_dir(nodes[0]);
    let ids =
        ["group-1", "group-2", "group-300"].map(|name| read_cluster_file(&data.join(name)).id());
    assert!(ids[0].is_some() && ids.iter().all(|id| *id == ids[0]), "{ids:?}");
}

#[test]
fn restart_must_list_every_group_that_has_data() {
    let node = Node::with_two_groups();
    node.assert_refused("1", "also holds group 2");
    node.assert_refused("1,3", "also holds group 2");
    assert!(!node.path("group-3").exists());

    node.run_until_used("1,2,3", &[3]);
    node.assert_refused("1,2", "also holds group 3");
    node.rename("group-3", "saved");
    node.run_until_used("1,2", &[]);
}

#[test]
fn node_that_has_lost_a_replica_starts_only_without_that_group() {
    let node = Node::with_two_groups();
    node.rename("group-2/cluster", "saved");
    node.assert_refused("1,2", "must not vote in group 2");
    fs::remove_dir_all(node.path("group-2")).unwrap();
    node.assert_refused("1,2", "must not vote in group 2");
    assert_fails(&node.host.run("wal verify data"), EXIT_CHECK_FAILED, "group-2 is missing");

    // The list is written again for the new group, and must not forget the lost one.
    node.run_until_used("1,3", &[3]);
    fs::create_dir(node.path("group-2")).unwrap();
    node.assert_refused("1,2,3", "must not vote in group 2");
    assert_fails(
        &node.host.run("wal verify data"),
        EXIT_CHECK_FAILED,
        "group-2 is missing or empty",
    );
}

#[test]
fn damaged_replica_leads_to_a_start_with_the_other_groups() {
    let node = Node::with_two_groups();
    fs::write(node.path("group-2/cluster"), "damage").unwrap();

    let hint = "move the damaged group's subdirectory out of --data";
    assert_fails(&node.host.run(&node.line("1,2")), EXIT_STORAGE, hint);
    assert_fails(&node.host.run("wal verify data"), EXIT_CHECK_FAILED, hint);

    node.rename("group-2", "../saved");
    node.run_until_used("1", &[]);
}

#[test]
fn mistyped_only_group_leads_to_a_new_directory() {
    let node = Node { host: TestCluster::unstarted(Topology::Kv) };
    node.run_until_used("7 --bootstrap", &[7]);
    node.assert_refused("1", "also holds group 7");

    // Leaving the group out of --groups cannot help a node that has no other.
    node.rename("group-7", "../saved");
    for groups in ["1", "7"] {
        node.assert_refused(groups, "has ever joined the store, create all their nodes again");
    }
}

#[test]
fn verify_checks_a_linked_subdirectory_as_a_replica() {
    let node = Node::with_two_groups();
    node.rename("group-2", "../elsewhere");
    symlink(node.path("../elsewhere"), node.path("group-2")).unwrap();
    assert_ok(&node.host.run("wal verify data"));

    fs::remove_file(node.path("group-2/cluster")).unwrap();
    assert_fails(&node.host.run("wal verify data"), EXIT_CHECK_FAILED, "cluster is missing");
}

#[test]
fn exchanged_subdirectories_are_refused() {
    let node = Node::with_two_groups();
    node.note_removed(2);
    node.rename("group-2", "saved");
    node.rename("group-1", "group-2");
    node.rename("saved", "group-1");

    node.assert_refused("1,2", "belongs to group 2, not to group 1");
    let message = "another group: put each subdirectory back under its own name";
    assert_fails(&node.host.run("wal verify data"), EXIT_CHECK_FAILED, message);
}

#[test]
fn damaged_lost_or_older_list_is_refused() {
    let node = Node::with_two_groups();
    for damage in ["damage", ""] {
        fs::write(node.path("groups"), damage).unwrap();
        assert_fails(&node.host.run(&node.line("1,2")), EXIT_STORAGE, "not a list of groups");
    }

    fs::write(node.path("groups"), "1\n").unwrap();
    node.assert_refused("1", "group-2 is not listed in the file groups: write the id");
    assert_fails(&node.host.run("wal verify data"), EXIT_CHECK_FAILED, "group-2 is not listed");

    fs::remove_file(node.path("groups")).unwrap();
    node.assert_refused("1,2", "is not listed in the file groups: write the id");
    assert_fails(&node.host.run("wal verify data"), EXIT_CHECK_FAILED, "groups is missing");

    fs::write(node.path("groups"), "1\n2\n").unwrap();
    node.run_until_used("1,2", &[]);
}

#[test]
fn removed_replica_is_not_opened() {
    let node = Node::with_two_groups();
    node.note_removed(2);
    // A start that opened the replica would fail without this file.
    fs::remove_file(node.path("group-2/identity")).unwrap();
    for groups in ["1", "1,2"] {
        node.run_until_used(groups, &[]);
    }

    // A node without a replica has nothing to do.
    node.note_removed(1);
    assert_ok(&node.host.run(&node.line("1,2")));
}

#[test]
fn node_without_its_list_does_not_create_a_lost_group_anew() {
    let node = Node::with_two_groups();
    fs::remove_file(node.path("groups")).unwrap();
    fs::remove_file(node.path("service")).unwrap();
    fs::remove_dir_all(node.path("group-2")).unwrap();

    for groups in ["1,2", "1,2 --bootstrap", "2 --bootstrap"] {
        node.assert_refused(groups, "is not listed in the file groups");
        assert!(!node.path("group-2").exists(), "--groups {groups}");
    }
}

#[test]
fn wiped_node_does_not_start_as_a_new_one() {
    let node = Node::with_two_groups();
    for name in ["group-1", "group-2"] {
        fs::remove_dir_all(node.path(name)).unwrap();
        fs::create_dir(node.path(name)).unwrap();
    }
    node.assert_refused("3", "has lost the subdirectories of all its groups");
    node.assert_refused("1,2 --bootstrap", "already holds a node (groups)");

    fs::remove_file(node.path("groups")).unwrap();
    node.assert_refused("1,2", "holds no node yet");
}

#[test]
fn bootstrap_accepts_only_empty_subdirectories() {
    let node = Node { host: TestCluster::unstarted(Topology::Kv) };
    fs::create_dir_all(node.path("group-1")).unwrap();
    node.init_subdirectory("group-2");
    node.assert_refused("1 --bootstrap", "group-2 is not listed");

    fs::remove_dir_all(node.path("group-2")).unwrap();
    node.run_until_used("1 --bootstrap", &[]);
}

#[test]
fn interrupted_addition_of_a_group_is_repeated_with_the_same_line() {
    let node = Node::with_two_groups();
    node.init_subdirectory("group-3");
    node.assert_refused("1,2", "was interrupted, repeat that start");
    node.run_until_used("1,2,3", &[3]);
}

#[test]
fn unclaimed_node_that_has_lost_a_listed_replica_does_not_create_it_anew() {
    let node = Node::with_two_groups();
    fs::remove_file(node.path("service")).unwrap();
    fs::remove_dir_all(node.path("group-2")).unwrap();
    node.assert_refused("1,2 --bootstrap", "must not vote in group 2");
}

#[test]
fn shardmaster_may_use_a_subdirectory_of_its_name() {
    let node = Node::with_two_groups();
    fs::create_dir(node.path("shardmaster")).unwrap();

    let addr = node.host.addr(NODES[0]);
    let line =
        format!("serve shardmaster --id 9 --peers 9={addr} --data data/shardmaster --bootstrap");
    BackgroundProcess::start(&mut node.host.command(&line)).wait_for_output("is listening on");
}

#[test]
fn other_commands_recognize_the_directory() {
    let node = Node::with_two_groups();
    let host = &node.host;
    assert_eq!(json_lines(&host.run_ok("wal verify data -o json")).len(), 2);
    assert_fails(&host.run("wal dump data"), EXIT_USAGE, "data/group-1, data/group-2");
    assert!(!host.run_ok("wal dump data/group-2").contains("undecodable"));

    let other_node = node.line("1,2").replace("--id 1 --peers 1=", "--id 2 --peers 2=");
    let other_node_and_group = other_node.replace("--groups 1,2", "--groups 3");
    let in_subdirectory = node.line("1").replace("--data data", "--data data/group-1");
    for (line, message) in [
        (&*other_node, "belongs to node n1"),
        (&other_node_and_group, "belongs to node n1"),
        (&in_subdirectory, "belongs to a single replica"),
        ("serve kvpaxos --id 1 --data data/group-1", "belongs to `synod serve shardkv`"),
        ("start --listen 127.0.0.1:0 --data data", "belongs to `synod serve`"),
        ("node recover --data data --yes", "belongs to `synod serve`"),
    ] {
        assert_fails(&host.run(line), EXIT_ENVIRONMENT, message);
    }
}

/// In that format, the groups of a node shared one log in the data directory itself.
#[test]
fn directory_of_an_earlier_format_is_refused() {
    let host = TestCluster::unstarted(Topology::Kv);
    host.create_node(NODES[0]);
    let path = host.data_dir(NODES[0]).join("identity");
    let mut identity = fs::read(&path).unwrap();
    identity[8] = 3;
    fs::write(&path, identity).unwrap();

    let line = "serve shardkv --id 1 --master 9=127.0.0.1:1 --data node-1 --groups 1,2";
    assert_fails(&host.run(line), EXIT_ENVIRONMENT, "has format version 3");
}
