//! Clients and scripts that try to take a real gateway's memory and time.

use std::{fs, net::SocketAddr, time::Duration};

use datastore::MAX_VALUE;
use tokio::{io::AsyncWriteExt, task::JoinSet, time::timeout};

use super::{
    announced,
    client::{Redis, encode},
};
use crate::{
    harness::{BackgroundProcess, TestCluster, lacks_linux},
    monitoring::get,
};

/// The growth that is allowed, in MiB: the connections' budget, and as much for what runs.
const MAX_GROWTH_MIB: usize = 512;
/// The time in which the next client that reads nothing must be closed.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(120);

/// Sends `request` again and again and reads nothing, until the connection is closed.
async fn flood(addr: SocketAddr, login: String, request: Vec<u8>) {
    let mut redis = Redis::connect(addr).await;
    redis.call(&login).await;
    let requests = request.repeat(1 + (64 << 10) / request.len());
    while redis.0.write_all(&requests).await.is_ok() {}
}

#[tokio::test]
#[ignore = "long"]
async fn timing_another_user_is_served_within_bounded_memory() {
    if lacks_linux("/proc") {
        return;
    }
    let store = TestCluster::store();
    let [hostile, user] = ["hostile", "user"].map(|name| {
        let text = store.run_ok(&format!("user add {name} --users users --role write --scripts"));
        let password = text.split(|c: char| !c.is_ascii_hexdigit()).find(|word| word.len() == 32);
        format!("auth {name} {}", password.unwrap())
    });
    let line = "serve gateway --users users --redis 127.0.0.1:0 --http 127.0.0.1:0";
    let mut gateway = BackgroundProcess::start(&mut store.command(line));
    gateway.wait_for_output("is listening on");
    let log = gateway.output();
    let status = format!("/proc/{}/status", gateway.child.id());
    let (_, url) = log.split_once("http://").unwrap();
    let http = url.split(['/', '\n', ' ']).next().unwrap();
    let peak_mib = || {
        let text = fs::read_to_string(&status).unwrap();
        let (_, rest) = text.split_once("VmHWM:").unwrap();
        let kib = rest.split_whitespace().next().unwrap();
        kib.parse::<usize>().unwrap() >> 10
    };
    let mut redis = Redis::connect(announced(&log)).await;
    redis.pipeline(&[&user, &format!("set big {}", "v".repeat(MAX_VALUE))]).await;
    let before = peak_mib();

    // Each reply is one byte of another value of 1 MB.
    let slices = ["setrange k 1000000 x", "getrange k 0 0"].repeat(600);
    redis.pipeline(&[&["multi"], &slices[..], &["exec"]].concat()).await;

    let mut scripts = JoinSet::new();
    let mut deaf = JoinSet::new();
    for _ in 0..16 {
        let flood = |args: &[&str]| flood(announced(&log), hostile.clone(), encode(args));
        scripts.spawn(flood(&["eval", "local s = ('x'):rep(1e6) while true do end", "0"]));
        deaf.spawn(flood(&["get", "big"]));
        deaf.spawn(flood(&["echo", &"v".repeat(MAX_VALUE)]));
    }
    for _ in 0..4 {
        timeout(EVICTION_TIMEOUT, deaf.join_next()).await.expect("an eviction").unwrap().unwrap();
        let mut redis = Redis::connect(announced(&log)).await;
        let replies = redis.pipeline(&[&user, "get a", "eval 'return 1' 0"]).await;
        assert_eq!(replies, ["+OK", "$-1", ":1"]);
        assert_eq!(get(http, "/health").code, 200);
    }
    assert!(peak_mib() - before < MAX_GROWTH_MIB, "from {before} to {} MiB", peak_mib());
    gateway.wait_for_output("the memory for connections is used up");
}
