//! What a client learns from `--addr`, and what it says if the wrong thing runs there.

use std::{net::TcpStream, time::Instant};

use process_cluster::{Topology, free_addresses};
use protocol::{Gid, NodeId};

use crate::{
    bench::assert_bench_ok,
    harness::{
        BackgroundProcess, EXIT_ENVIRONMENT, EXIT_NOT_FOUND, EXIT_USAGE, NODES, TIMEOUT,
        TestCluster, assert_fails, assert_not_serving, assert_ok, command, lacks_linux, run,
        tempdir,
    },
    sharded::{join_flags, start_two_groups},
};

#[test]
fn one_address_reaches_each_kind_and_a_wrong_kind_is_named() {
    let one_group = TestCluster::kv();
    let sharded = start_two_groups();
    let locks = TestCluster::launch(Topology::Locks);
    let pair = TestCluster::launch(Topology::PrimaryBackup { durable: false });
    let [kv, master, lock, pb] =
        [&one_group, &sharded, &locks, &pair].map(|store| store.addr(NODES[0]));
    let shard = sharded.addr(NodeId(11));
    let view = pair.addr(viewservice::SERVICE_NODE);

    for addr in [kv, master, view] {
        assert_ok(&run(&format!("put k {addr} --addr {addr}")));
        assert_eq!(assert_ok(&run(&format!("get k --addr {addr}"))), addr.as_str());
    }
    for line in ["lock list", "status --wait 1m"] {
        assert_ok(&run(&format!("{line} --addr {lock}")));
    }
    assert_bench_ok(&format!("txn --clients 2 --keys 10 --addr {master}"), run);

    for (line, addr, cause) in [
        ("get k", lock, "this is a lock service"),
        ("get k", shard, "this is a shard node: give the shardmaster's address"),
        ("status", shard, "this is a shard node: give the shardmaster's address"),
        ("get k", pb, "this is a pb server: give the view service"),
        ("lock list", kv, "give the address of a lock service"),
        ("txn run 'get k'", kv, "`synod serve kvpaxos` does not support transactions"),
        ("shard groups", view, "only a sharded store has groups"),
    ] {
        assert_fails(&run(&format!("{line} --addr {addr}")), EXIT_USAGE, cause);
    }
}

#[test]
fn missing_group_and_wrong_group_id_are_named_at_once() {
    let store = TestCluster::launch(Topology::Sharded(vec![vec![1]]));
    store.run_ok("shard groups");
    let start = Instant::now();
    let peers = store.members(Gid(1));
    for line in ["put k v", "get k", "scan", "txn run 'get k'"] {
        assert_fails(&store.run(line), EXIT_ENVIRONMENT, "no group has joined");
    }
    assert_not_serving(&store.run("status"), "no group has joined");
    let output = store.run(&format!("shard join --group 2 --peers {peers}"));
    assert_fails(&output, EXIT_NOT_FOUND, "that group has another id");
    assert!(start.elapsed() < TIMEOUT, "a command waited for its timeout");
    store.run_ok(&format!("shard join {}", join_flags(&store, 1)));
    store.run_ok("put k v");
}

#[test]
fn unreachable_default_address_says_how_to_start_a_store() {
    if TcpStream::connect("127.0.0.1:7001").is_ok() {
        return simulator::report_skipped("something listens at the default address");
    }
    let run = |line: &str| command(line).env_remove("SYNOD_ADDR").output().unwrap();
    let hint = "run `synod start`, or pass --addr";
    for line in ["get k", "shard groups", "lock list", "backup never"] {
        assert_fails(&run(&format!("{line} --timeout 50ms")), EXIT_ENVIRONMENT, hint);
    }
    assert_not_serving(&run("status"), hint);
}

#[test]
fn missing_ports_have_their_defaults_and_the_log_names_them() {
    if lacks_linux("a loopback host other than 127.0.0.1") {
        return;
    }
    // The node has a loopback host of its own, so no other test can take its ports.
    let addrs = free_addresses([1]).unwrap();
    let (host, _) = addrs.0[&NodeId(1)].as_str().split_once(':').unwrap();
    if [7001, 6379, 8080].iter().any(|port| TcpStream::connect((host, *port)).is_ok()) {
        return simulator::report_skipped("something listens on a default port of all hosts");
    }

    let dir = tempdir();
    let flags =
        ["listen", "advertise", "join", "redis", "http"].map(|flag| format!("--{flag} {host}"));
    let line = format!("start {}", flags.join(" "));
    let mut node = BackgroundProcess::start(command(&line).current_dir(&dir));
    let data = dir.path().canonicalize().unwrap().join("synod-data");
    for text in [
        format!("synod {}, with its data in {}\n", env!("CARGO_PKG_VERSION"), data.display()),
        format!("Redis is at redis://{host}:6379\n"),
        format!("the console is at http://{host}:8080/\n"),
        format!("is listening on {host}:7001\n"),
    ] {
        node.wait_for_output(&text);
    }
    assert_ok(&run(&format!("put k v --addr {host}")));
    assert_eq!(assert_ok(&run(&format!("get k --addr 1={host}"))), "v");
}

#[test]
fn advertised_host_gets_the_port_on_which_the_node_listens() {
    let dir = tempdir();
    let addrs = free_addresses([1]).unwrap();
    let addr = addrs.0[&NodeId(1)].as_str();
    let (host, _) = addr.split_once(':').unwrap();
    let line = format!("start --listen {addr} --advertise {host}");
    let mut node = BackgroundProcess::start(command(&line).current_dir(&dir));
    node.wait_for_output("the store is ready");
    assert!(assert_ok(&run(&format!("node list --addr {addr}"))).contains(addr));
}

/// A certificate would not be valid for the IP address.
#[test]
fn log_names_the_console_by_the_name_that_the_node_was_given() {
    let dir = tempdir();
    for flags in ["--listen localhost:0", "--listen 127.0.0.1:0 --http localhost:0"] {
        let mut start = command(&format!("start {flags} --data 'data {flags}'"));
        let mut node = BackgroundProcess::start(start.env_remove("SYNOD_HTTP").current_dir(&dir));
        node.wait_for_output("is listening on");
        assert!(node.output().contains("the console is at http://localhost:"), "{}", node.output());
    }
}
