//! The `synod` binary on raft-rs and on redb, as real processes.

use std::{
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use process_cluster::{Processes, REPLICAS, Topology};
use protocol::{Gid, NodeId};
use serde_json::Value;
use simulator::{binary_path, scratch_dir};
use synod::Exit;
use tempfile::TempDir;

const RAFT: &str = "synod-raft";
const REDB: &str = "synod-redb";
const BOTH: &str = "synod-raft-redb";
/// Runs Synod's own parts in these tests, which set `CONSENSUS` to `paxos`.
const PAXOS: &str = "paxos-or-raft";

/// The time limit for any expected event.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The flags of `demo` and `chaos`. Other tests can keep a node from running for seconds.
const RUN_FLAGS: &str = "--clients 2 --seed 1 --max-outage 20s -o json";

/// Builds a command of `program`. The words of `line` are separated as in a shell.
fn command(program: &str, line: &str) -> Command {
    let mut command = Command::new(binary_path(program));
    command.args(shlex::split(line).unwrap()).current_dir(scratch_dir());
    command.env_clear().env("CONSENSUS", "paxos").env("TMPDIR", scratch_dir());
    command.env("SYNOD_TIMEOUT", format!("{}s", TIMEOUT.as_secs()));
    command
}

/// Runs a command that must succeed, and returns its standard output.
#[track_caller]
fn assert_ok(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {errors}{text}");
    text.trim_end().to_owned()
}

#[track_caller]
fn run_ok(program: &str, line: &str) -> String {
    assert_ok(&mut command(program, line))
}

#[track_caller]
fn run_json(program: &str, line: &str) -> Value {
    serde_json::from_str(&run_ok(program, line)).unwrap()
}

/// Asserts that a command exits with `exit`, and prints one line that contains `reason`.
#[track_caller]
fn assert_refuses(program: &str, line: &str, exit: Exit, reason: &str) {
    let output = command(program, line).output().unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(exit as i32), "{line}: {message}");
    assert!(message.contains(reason) && message.lines().count() == 1, "{line}: {message}");
}

#[track_caller]
fn wait_for_log(nodes: &Processes, node: NodeId, text: &str) {
    let started = Instant::now();
    while !nodes.log(node).contains(text) {
        assert!(started.elapsed() < TIMEOUT, "no {text:?} in:\n{}", nodes.log(node));
        thread::sleep(Duration::from_millis(50));
    }
}

/// The nodes of one program, in a temporary directory.
struct Cluster {
    program: &'static str,
    nodes: Processes,
    _dir: TempDir,
}

impl Cluster {
    /// Configures the nodes without starting them.
    fn new(program: &'static str, topology: Topology, replicas: u16) -> Self {
        let dir = TempDir::with_prefix_in("synod-test-", scratch_dir()).unwrap();
        let nodes = Processes::with_topology(topology, dir.path(), replicas).unwrap();
        let mut nodes = nodes.with_program(Path::new(&binary_path(program)));
        nodes.variables.push(("CONSENSUS", "paxos".to_owned()));
        // A restart then needs both the snapshot and the rest of the log.
        nodes.variables.push(("SYNOD_SNAPSHOT_SIZE", "64B".to_owned()));
        Self { program, nodes, _dir: dir }
    }

    fn start(program: &'static str, topology: Topology) -> Self {
        let mut cluster = Self::new(program, topology, REPLICAS);
        cluster.start_all();
        cluster
    }

    /// Starts a shardmaster and two groups of `layer`, with the key `a` in one group and `b` in the other.
    fn start_sharded(program: &'static str, layer: &'static str) -> Self {
        let mut cluster = Self::new(program, Topology::Sharded(vec![vec![1, 2]]), REPLICAS);
        cluster.nodes.shard_layer = layer;
        cluster.start_all();

        let peers = cluster.nodes.members(Gid(1));
        cluster.client(&format!("shard join --group 1 --peers {peers} --group 2 --peers {peers}"));
        cluster.client("shard move --key a --group 1 --wait");
        cluster.client("shard move --key b --group 2 --wait");
        cluster
    }

    fn start_all(&mut self) {
        self.nodes.start_all().unwrap();
        for node in self.nodes.running() {
            wait_for_log(&self.nodes, node, "now belongs to");
        }
    }

    /// Kills all nodes with SIGKILL, and starts them again.
    fn crash(&mut self) {
        for node in self.nodes.running() {
            self.nodes.check_alive(node).unwrap();
            self.nodes.kill(node).unwrap();
        }
        self.nodes.start_all().unwrap();
        self.client("status --wait 1m");
    }

    /// Runs a client command that must succeed, and returns its standard output.
    #[track_caller]
    fn client(&self, line: &str) -> String {
        let mut command = command(self.program, line);
        assert_ok(command.env("SYNOD_ADDR", self.nodes.client_addr()))
    }
}

fn kvpaxos_keeps_writes(program: &'static str) {
    let mut store = Cluster::start(program, Topology::Kv);
    store.client("put a 1");
    store.crash();
    store.client("append a 2");
    assert_eq!(store.client("get a"), "12");
}

fn lockmgr_keeps_tokens(program: &'static str) {
    let mut service = Cluster::start(program, Topology::Locks);
    let print_token = "lock with k -- /bin/sh -c 'echo $SYNOD_LOCK_TOKEN'";
    assert_eq!(service.client(print_token), "1");
    service.crash();
    assert_eq!(service.client(print_token), "2");
}

fn shardkv_keeps_moved_shards(program: &'static str) {
    let mut store = Cluster::start_sharded(program, "shardkv");
    store.client("put a 1");
    store.client("shard move --key a --group 2 --wait");
    store.crash();
    assert_eq!(store.client("get a"), "1");
}

fn txn2pc_keeps_transactions(program: &'static str) {
    let mut store = Cluster::start_sharded(program, "txn2pc");
    store.client("mset a 100 b 0");
    store.client("txn run 'add a -40' 'add b 40'");
    store.crash();
    assert_eq!(store.client("mget a b"), "a\t60\nb\t40");
}

#[test]
fn each_layer_on_raft_survives_a_crash_of_all_nodes() {
    kvpaxos_keeps_writes(RAFT);
    lockmgr_keeps_tokens(RAFT);
    shardkv_keeps_moved_shards(RAFT);
    txn2pc_keeps_transactions(RAFT);
}

#[test]
fn each_layer_on_redb_survives_a_crash_of_all_nodes() {
    kvpaxos_keeps_writes(REDB);
    lockmgr_keeps_tokens(REDB);
    shardkv_keeps_moved_shards(REDB);
    txn2pc_keeps_transactions(REDB);
}

/// The groups of `chaos` run the layer `datastore`.
#[test]
fn chaos_kills_leaders_and_moves_shards_on_both_parts() {
    let report = run_json(BOTH, &format!("chaos --duration 2s {RUN_FLAGS}"));
    assert_eq!(report["checks"]["serializable"], "pass", "{report}");
    assert!(report["kills"].as_u64() > Some(0) && report["moves"].as_u64() > Some(0), "{report}");
    assert!(report["repeat"].as_str().unwrap().starts_with("synod-raft-redb chaos"), "{report}");
}

#[test]
fn demo_runs_each_kind_of_store() {
    for (program, store) in [(RAFT, "kv"), (RAFT, "shard"), (REDB, "pb")] {
        let report = run_json(program, &format!("demo --store {store} --pause 50ms {RUN_FLAGS}"));
        assert_eq!(report["verdict"], "pass", "{report}");
        assert!(report["kills"].as_u64() > Some(0), "{report}");
    }
}

#[test]
fn bench_measures_nodes_on_other_parts() {
    for (program, workload) in [(RAFT, "txn --groups 2"), (REDB, "put")] {
        let line = format!("bench {workload} --clients 2 --warmup 0s --duration 1s -o json");
        let report = run_json(program, &line);
        assert!(report["errors"] == 0 && report["ops"].as_u64() > Some(0), "{report}");
    }
}

#[test]
fn commands_and_flags_that_need_our_own_parts_refuse() {
    let start = "runs on the consensus core raft: use `synod-raft serve`, or `synod start`";
    assert_refuses(RAFT, "start", Exit::Usage, start);
    assert_refuses(REDB, "start", Exit::Usage, "runs on the log redb");
    assert_refuses(REDB, "chaos --replace", Exit::Usage, "--replace needs Synod's own");

    let serve = "serve kvpaxos --id 1 --peers 1=127.0.0.1:0";
    for command in [serve, "chaos", "bench"] {
        let line = format!("{command} --leader-lease");
        assert_refuses(RAFT, &line, Exit::Usage, "--leader-lease needs Synod's own Paxos");
    }
    let line = format!("{serve} --quota 1GiB");
    assert_refuses(REDB, &line, Exit::Usage, "--quota needs Synod's own log");
}

#[test]
fn help_names_the_program_and_leaves_start_out() {
    let help = run_ok(RAFT, "--help");
    assert!(help.contains("Usage: synod-raft") && help.contains("  synod-raft demo"), "{help}");
    assert!(!help.contains("  start "), "{help}");
    assert!(run_ok(RAFT, "help serve kvpaxos").contains("  synod-raft serve kvpaxos --id 1"));
}

/// Runs one replica, and kills it. Returns its cluster, and the line that starts it again.
fn killed_replica(program: &'static str, topology: Topology, node: NodeId) -> (Cluster, String) {
    let mut cluster = Cluster::new(program, topology, 1);
    cluster.start_all();
    cluster.nodes.kill(node).unwrap();
    let data = cluster.nodes.data_dir(node);
    let line = format!("{} --data {data:?}", cluster.nodes.arguments(node));
    (cluster, line)
}

#[test]
fn directory_of_other_parts_is_refused() {
    let writers = [
        (PAXOS, "Synod's own parts"),
        (RAFT, "the consensus core raft"),
        (REDB, "the log redb"),
        (BOTH, "the consensus core raft and the log redb"),
    ];
    for (writer, parts) in writers {
        let (_store, single) = killed_replica(writer, Topology::Kv, NodeId(1));
        let (_groups, grouped) =
            killed_replica(writer, Topology::Sharded(vec![vec![1]]), NodeId(11));

        let reason = format!("was written with {parts}, but this node runs on");
        for reader in [PAXOS, RAFT, REDB, BOTH].into_iter().filter(|reader| *reader != writer) {
            assert_refuses(reader, &single, Exit::Environment, &reason);
            assert_refuses(reader, &grouped, Exit::Environment, &reason);
        }
    }
}

#[test]
fn node_on_another_log_is_created_only_once_and_only_by_bootstrap() {
    let (store, line) = killed_replica(REDB, Topology::Kv, NodeId(1));
    assert_refuses(REDB, &format!("{line} --bootstrap"), Exit::Environment, "already holds a node");

    let data = store.nodes.data_dir(NodeId(1));
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::create_dir(&data).unwrap();
    assert_refuses(REDB, &line, Exit::Environment, "holds no node yet");
}

#[test]
fn wal_checks_the_log_of_another_core_and_refuses_another_log() {
    let (raft, _) = killed_replica(RAFT, Topology::Kv, NodeId(1));
    let data = raft.nodes.data_dir(NodeId(1));
    assert!(run_ok(RAFT, &format!("wal verify {data:?}")).contains("node 1 on disk"));
    assert!(run_ok(RAFT, &format!("wal dump {data:?}")).contains("record 1: undecodable"));

    let (redb, _) = killed_replica(REDB, Topology::Kv, NodeId(1));
    let line = format!("wal verify {:?}", redb.nodes.data_dir(NodeId(1)));
    assert_refuses(REDB, &line, Exit::Environment, "was written with the log redb");
}

#[test]
fn replica_on_another_core_is_refused_by_its_group() {
    let Cluster { mut nodes, _dir, .. } = Cluster::new(RAFT, Topology::Kv, 2);
    nodes.start(NodeId(1)).unwrap();
    let mut nodes = nodes.with_program(Path::new(&binary_path(REDB)));
    nodes.start(NodeId(2)).unwrap();
    wait_for_log(&nodes, NodeId(2), "refused a connection");
    assert!(nodes.log(NodeId(2)).contains("kvpaxos-on-raft"));
}
