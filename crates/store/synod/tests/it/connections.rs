//! Connection limits, log output (also when nothing reads it), and clients with wrong addresses.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    os::{fd::OwnedFd, unix::net::UnixStream},
    process::{Command, Stdio},
    time::Instant,
};

use net::{Connection, Network, TcpNetwork, handshake::client_handshake};
use paxosrsm::Service;
use process_cluster::Topology;
use protocol::NodeId;
use rustix::process::Signal;

use crate::harness::{
    BackgroundProcess, EXIT_ENVIRONMENT, NODES, TIMEOUT, TestCluster, assert_fails, assert_ok,
    program, run, signal, synod_path, tempdir, wait_until,
};

/// The limit of open files for the nodes of these tests.
const OPEN_FILES: usize = 64;

/// Builds the command for a node that may open [`OPEN_FILES`] files and takes frequent snapshots.
fn node_command(store: &TestCluster, node: NodeId) -> Command {
    let mut command = program("sh");
    let data = store.data_dir(node);
    command.args(["-c", &format!("ulimit -n {OPEN_FILES} && exec \"$0\" \"$@\""), synod_path()]);
    command.args(["serve", "kvpaxos"]);
    command.args(["--id", &node.0.to_string(), "--peers", &store.endpoints().to_string()]);
    command.args(["--snapshot-size", "1000B", "--data"]).arg(&data);
    command.args((!data.exists()).then_some("--bootstrap"));
    command
}

fn start_node(store: &TestCluster, node: NodeId) -> BackgroundProcess {
    let mut node = BackgroundProcess::start(&mut node_command(store, node));
    node.wait_for_output("is listening on");
    node
}

/// Opens more connections than the node has file descriptors. A third of them skip the handshake.
async fn idle_clients(store: &TestCluster, node: NodeId) -> Vec<Connection> {
    let hello = net::Identity::client().hello(kvpaxos::Store::NAME);
    let mut clients = Vec::new();
    for number in 0..3 * OPEN_FILES {
        let mut stream = TcpNetwork.connect(store.addr(node)).await.unwrap();
        if number % 3 != 0 {
            let handshake = tokio::time::timeout(TIMEOUT, client_handshake(&mut stream, &hello));
            handshake.await.expect("the node accepts connections").unwrap();
        }
        clients.push(stream);
    }
    clients
}

#[test]
fn node_warns_once_of_a_low_limit_of_open_files() {
    let dir = tempdir();
    let mut command = program("sh");
    command.args(["-c", "ulimit -n 256 && exec \"$0\" start --listen 127.0.0.1:0", synod_path()]);
    let mut node = BackgroundProcess::start(command.current_dir(&dir));
    node.wait_for_output("the store is ready");
    assert_eq!(node.output().matches("256 open files").count(), 1, "{}", node.output());
}

#[tokio::test]
async fn idle_clients_leave_files_for_the_log() {
    let store = TestCluster::unstarted(Topology::Kv);
    let [mut first, _second, third] = NODES.map(|node| start_node(&store, node));
    store.wait_for_status("3 of 3 nodes up");
    store.run_ok("put k v");
    // Every write now needs the first node.
    drop(third);
    let _idle = idle_clients(&store, NODES[0]).await;
    first.wait_for_output("too many connections");
    // This needs a new segment, and many snapshots.
    let script = format!("put k {}\n", "v".repeat(1 << 20)).repeat(34);
    assert_ok(&store.run_with_stdin("shell", script));
    first.wait_for_output("wrote a snapshot");
    assert!(!first.output().contains("Too many open files"), "{}", first.output());
    signal(first.child.id(), Signal::TERM);
    assert_eq!(first.wait_for_exit().0, 0);
}

#[tokio::test]
async fn idle_clients_lock_out_neither_replicas_nor_operators() {
    let store = TestCluster::unstarted(Topology::Kv);
    let [_first, second, third] = NODES.map(|node| start_node(&store, node));
    store.wait_for_status("3 of 3 nodes up");
    store.run_ok("append k a");
    drop((second, third));
    let mut idle = idle_clients(&store, NODES[0]).await;
    let _second = start_node(&store, NODES[1]);
    idle.extend(idle_clients(&store, NODES[1]).await);
    store.run_ok("append k b");
    assert_eq!(store.run_ok("get k"), "ab");
    store.wait_for_status("2 of 3 nodes up");
}

#[test]
fn unread_stderr_does_not_block_node() {
    let store = TestCluster::unstarted(Topology::Kv);
    let [(_first, first_log), (mut second, _second_log), _third] = NODES.map(|node| {
        let (reader, writer) = UnixStream::pair().unwrap();
        let mut command = node_command(&store, node);
        // The node exits when its `Child`, and so its standard input, is dropped.
        command.env("SYNOD_EXIT_WITH_PARENT", "1").stdin(Stdio::piped());
        (command.env("SYNOD_LOG", "trace").stderr(OwnedFd::from(writer)).spawn().unwrap(), reader)
    });
    // Each put logs several kilobytes at each node.
    assert_ok(&store.run_with_stdin("shell", "put k v\n".repeat(500)));
    signal(second.id(), Signal::TERM);
    wait_until("the node exits", || second.try_wait().unwrap().is_some());
    assert!(second.wait().unwrap().success());

    first_log.set_read_timeout(Some(TIMEOUT)).unwrap();
    let start = Instant::now();
    let mut lines = BufReader::new(first_log).lines().take_while(|_| start.elapsed() < TIMEOUT);
    assert!(lines.any(|line| line.unwrap().ends_with("log lines: standard error was not read")));
}

#[test]
fn default_log_reports_leaders_peers_and_refusals_with_timestamps() {
    let mut store = TestCluster::kv();
    let count = |store: &TestCluster, message: &str| {
        let logs = NODES.map(|node| store.log(node)).concat();
        let has_time =
            |line: &str| humantime::parse_rfc3339(line.split(' ').next().unwrap()).is_ok();
        logs.lines().filter(|line| line.contains(message) && has_time(line)).count()
    };
    let addr = store.addr(NODES[2]).clone();
    let connected = format!("connected to {addr}");

    TcpStream::connect(addr.as_str()).unwrap().write_all(b"GET / HTTP/1.1\r\n").unwrap();
    store.run_ok("put k v");
    for message in ["became the leader", "follows n", "refused a connection"] {
        wait_until(message, || count(&store, message) > 0);
    }

    // Followers do not call each other. Kill node 2, so that nodes 1 and 3 must connect.
    store.kill(NODES[1]).unwrap();
    wait_until("node 1 is connected", || store.log(NODES[0]).contains(&connected));

    store.kill(NODES[2]).unwrap();
    for message in [format!("lost the connection to {addr}"), format!("cannot connect to {addr}")] {
        wait_until(&message, || count(&store, &message) > 0);
    }

    let before = count(&store, &connected);
    store.start(NODES[2]).unwrap();
    wait_until("the peer is regained", || count(&store, &connected) > before);
}

#[test]
fn failed_connection_names_address_and_cause_and_fails_at_once_if_waiting_cannot_help() {
    let mut store = TestCluster::kv();
    store.run_ok("put k v");
    store.kill(NODES[1]).unwrap();
    let dead_node = store.addr(NODES[1]);
    for command in ["put k v", "txn run 'put k v'", "lock list", "backup never"] {
        for id in ["", "1="] {
            let start = Instant::now();
            // The resolver rejects this name without asking a name server.
            let output = run(&format!("{command} --addr {id}no..host:1"));
            assert_fails(&output, EXIT_ENVIRONMENT, "no..host:1 (unknown host");
            assert!(start.elapsed() < TIMEOUT, "{command} waited for an unknown host");
            let output = run(&format!("{command} --addr {id}{dead_node} --timeout 200ms"));
            assert_fails(&output, EXIT_ENVIRONMENT, &format!("{dead_node} (Connection refused"));
        }
    }
}
