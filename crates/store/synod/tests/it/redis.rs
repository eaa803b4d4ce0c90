//! The Redis port of real nodes: its defaults, its memory, and its guarantees under kills.

#[path = "../../../gateway/tests/it/redis_client.rs"]
pub(crate) mod client;
mod faults;
mod hostile;

use std::{
    fs,
    net::{SocketAddr, TcpListener},
};

use datastore::MAX_VALUE;
use process_cluster::{Topology, free_addresses};
use protocol::NodeId;
use rustix::process::{Resource, getrlimit};

use crate::harness::{
    BackgroundProcess, EXIT_ENVIRONMENT, EXIT_USAGE, NODES, TestCluster, assert_fails, assert_ok,
    command, lacks_linux, program, wait_until,
};
use client::Redis;

/// Returns the address that a process has announced last for Redis.
pub(crate) fn announced(log: &str) -> SocketAddr {
    let (_, rest) = log.rsplit_once("Redis is at ").expect(log);
    let (_scheme, addr) = rest.lines().next().unwrap().split_once("://").unwrap();
    addr.parse().unwrap()
}

/// Starts `synod serve gateway` for the cluster at `addrs`.
fn start_gateway(addrs: &str) -> (BackgroundProcess, SocketAddr) {
    let line = format!("serve gateway --addr {addrs} --redis 127.0.0.1:0 --http off");
    let mut process = BackgroundProcess::start(&mut command(&line));
    process.wait_for_output("is listening on");
    let addr = announced(&process.output());
    (process, addr)
}

#[tokio::test]
async fn every_node_serves_the_keys_of_the_command_line() {
    let store = TestCluster::store();
    store.run_ok("put n 1");
    for (node, expected) in NODES.into_iter().zip([":2", ":3", ":4"]) {
        let mut redis = Redis::connect(announced(&store.log(node))).await;
        assert_eq!(redis.call("incr n").await, expected);
    }
    assert_eq!(store.run_ok("get n"), "4");
    let port = announced(&store.log(NodeId(1))).port().to_string();
    match program("redis-cli").args(["-p", &port, "get", "n"]).output() {
        Ok(output) => assert_eq!(assert_ok(&output), "4"),
        Err(_) => simulator::report_skipped("`redis-cli` is not installed"),
    }
}

#[test]
fn default_ports_follow_the_node_and_must_be_free() {
    if lacks_linux("a loopback host other than 127.0.0.1") {
        return;
    }
    let host = TestCluster::unstarted(Topology::Start(1));
    // The node has a loopback host of its own, so no other test can take its ports.
    let listen: SocketAddr = free_addresses([1]).unwrap().0[&NodeId(1)].as_str().parse().unwrap();
    let [taken, http] =
        [listen.port() - 622, listen.port() + 1079].map(|port| SocketAddr::new(listen.ip(), port));
    let start = format!("start --listen {listen}");
    let _listener = TcpListener::bind(taken).unwrap();
    assert_fails(&host.run(&format!("{start} --redis {taken}")), EXIT_ENVIRONMENT, "in use");
    assert_fails(&host.run(&format!("{start} --redis 0.0.0.0:0")), EXIT_USAGE, "--insecure");
    assert_fails(&host.run(&format!("{start} --users none")), EXIT_USAGE, "own port");
    let with_users = format!("{start} --users none --insecure");
    assert_fails(&host.run(&with_users), EXIT_ENVIRONMENT, "users file");
    assert!(!host.dir.path().join("synod-data").exists());

    let mut command = host.command(&start);
    let command =
        command.env_remove("SYNOD_JOIN").env_remove("SYNOD_REDIS").env_remove("SYNOD_HTTP");
    assert_fails(&command.output().unwrap(), EXIT_ENVIRONMENT, "give --redis a free address");

    let other_program = TcpListener::bind(http).unwrap();
    command.args(["--redis", "off"]);
    assert_fails(&command.output().unwrap(), EXIT_ENVIRONMENT, "give --http a free address");
    assert!(!host.dir.path().join("synod-data").exists());

    drop(other_program);
    let mut node = BackgroundProcess::start(command);
    node.wait_for_output(&format!("http://{http}"));
}

/// Clients of `localhost` try `[::1]` first, and the node could bind 127.0.0.1 beside that.
#[test]
fn default_port_is_taken_if_another_program_has_it_at_the_other_address_of_localhost() {
    let Ok(other_program) = TcpListener::bind("[::1]:0") else {
        return simulator::report_skipped("IPv6 is not available");
    };
    let port = other_program.local_addr().unwrap().port() + 622;
    let host = TestCluster::unstarted(Topology::Start(1));
    let mut start = host.command(&format!("start --listen 127.0.0.1:{port}"));
    let output = start.env_remove("SYNOD_JOIN").env_remove("SYNOD_REDIS").output().unwrap();
    assert_fails(&output, EXIT_ENVIRONMENT, "give --redis a free address");
}

#[tokio::test]
#[ignore = "long"]
async fn idle_deaf_and_oversized_clients_cost_little_memory() {
    if lacks_linux("/proc") {
        return;
    }
    let store = TestCluster::store();
    let (gateway, addr) = start_gateway(&store.client_addr());
    let status = format!("/proc/{}/status", gateway.child.id());
    let resident_mib = || {
        let text = fs::read_to_string(&status).unwrap();
        let (_, rest) = text.split_once("RssAnon:").unwrap();
        let kib = rest.split_whitespace().next().unwrap();
        kib.parse::<f64>().unwrap() / 1024.0
    };
    let mut redis = Redis::connect(addr).await;
    redis.call("get a").await;

    let before = resident_mib();
    let mut idle = Vec::new();
    let limit = getrlimit(Resource::Nofile);
    for _ in 0..1000.min(limit.maximum.unwrap_or(u64::MAX) / 20).max(16) {
        idle.push(Redis::connect(addr).await);
        assert_eq!(idle.last_mut().unwrap().call("get a").await, "$-1");
    }
    let idle_cost = resident_mib() - before;

    redis.pipeline(&[&format!("set big {}", "v".repeat(MAX_VALUE)), "get big"]).await;
    // The allocator keeps freed memory, so several clients show what one of them costs.
    let before = resident_mib();
    for deaf in &mut idle[..16] {
        deaf.send(format!("incr deaf\r\n{}", "get big\r\n".repeat(200)).as_bytes()).await;
    }
    wait_until("the deaf clients are served", || store.run("get deaf").stdout == b"16\n");
    for _ in 0..200 {
        redis.call("get big").await;
    }
    let deaf_cost = (resident_mib() - before) / 16.0;

    let before = resident_mib();
    redis.send(format!("*2\r\n$4\r\necho\r\n${}\r\n", 512 << 20).as_bytes()).await;
    for _ in 0..511 {
        redis.send(&[b'x'; 1 << 20]).await;
    }
    let oversized_cost = resident_mib() - before;
    redis.send(&[&[b'x'; 1 << 20][..], b"\r\n"].concat()).await;
    assert!(redis.reply().await.unwrap().starts_with("-ERR a command may have"));

    let costs = format!(
        "MiB: {} idle {idle_cost:.1}, deaf {deaf_cost:.1}, oversized {oversized_cost:.1}",
        idle.len()
    );
    println!("{costs}");
    assert!(idle_cost < 32.0 && deaf_cost < 4.0 && oversized_cost < 4.0, "{costs}");
}
