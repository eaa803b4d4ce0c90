//! Nodes that reach their memory limit.

mod large_values;

use std::{
    io::Write,
    net::TcpStream,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use process_cluster::Topology;

use crate::{
    harness::{
        BackgroundProcess, EXIT_ENVIRONMENT, EXIT_REFUSED, EXIT_USAGE, NODES, TIMEOUT, TestCluster,
        assert_fails, assert_ok, command, exit_code, lacks_linux, run, stderr, stdout, tempdir,
        wait_until,
    },
    redis::{announced, client::encode},
};

/// Returns the amount in the line `name` of a process's status.
fn kib(pid: u32, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let (_, rest) = status.split_once(name).unwrap();
    rest.split_whitespace().next().unwrap().parse().unwrap()
}

fn assert_peaks_below_limit(store: &TestCluster) {
    for pid in store.pids() {
        // The system drops the pages of the program's file before it kills a process.
        let peak = kib(pid, "VmHWM:") - kib(pid, "RssFile:");
        println!("a node has taken {} MiB", peak >> 10);
        assert!(peak < 256 << 10, "a node has taken {peak} KiB");
    }
}

#[test]
#[ignore = "long"]
fn full_nodes_stay_within_their_memory_restart_and_delete() {
    if lacks_linux("/proc") {
        return;
    }
    let mut store = TestCluster::unstarted(Topology::Start(3));
    store.variables.push(("SYNOD_MEMORY", "256MiB".into()));
    let mut store = store.started();
    let value = "v".repeat(500_000);
    let put = |key: &u32| store.run_with_stdin(&format!("put {key} - --timeout 1m"), &value);
    let keys = (0..300).find(|key| stderr(&put(key)).contains("out of space"));
    assert!(keys > Some(150), "the store was full after {keys:?} values");
    assert_peaks_below_limit(&store);

    for node in &NODES {
        store.kill(*node).unwrap();
    }
    store.start_all().unwrap();
    store.wait_for_status("out of space");
    let status = stdout(&store.run("status"));
    assert!(
        status.contains("of 85.3 MiB, resident") && status.contains("too much data"),
        "{status}"
    );
    assert_eq!(store.run_ok("get 150"), value);
    wait_until("writes are refused", || exit_code(&store.run("put k v")) == EXIT_REFUSED);
    for key in 0..10 {
        store.run_ok(&format!("delete {key}"));
    }
    wait_until("writes are accepted", || exit_code(&store.run("put k v")) == 0);
    assert_peaks_below_limit(&store);
}

#[tokio::test]
#[ignore = "long"]
async fn delete_by_prefix_frees_a_node_whose_reserve_the_sessions_of_clients_have_used_up() {
    const KEYS: usize = 300_000;
    /// Most of so few keys are in different shards, so each leaves a session that is larger than the key.
    const KEYS_PER_CLIENT: usize = 100;
    let mut store = TestCluster::unstarted(Topology::Start(1));
    store.variables.push(("SYNOD_MEMORY", "256MiB".into()));
    let store = store.started();
    let keys: Vec<String> = (0..KEYS).map(|number| format!("small/{number}")).collect();
    assert_ok(&store.run_with_stdin("load -", &(keys.join("\tv\n") + "\tv\n")));
    let connect =
        async || cluster::Client::connect(store.client_addr()).await.unwrap().with_timeout(TIMEOUT);

    let writer = connect().await;
    let value: &str = "v".repeat(500_000).leak();
    let mut values = 0;
    for keys in keys.chunks(KEYS_PER_CLIENT) {
        // The node stays full, even if only its resident memory has made it refuse a value.
        while writer.put(format!("large/{values}"), value).await.is_ok() {
            values += 1;
        }
        let client = connect().await;
        let deletes = join_all(keys.iter().map(|key| client.delete(key.clone()))).await;
        if deletes.iter().all(Result::is_err) {
            break;
        }
    }
    let hint = "expire within 30 minutes; `synod delete --prefix`";
    assert_fails(&store.run("delete large/0"), EXIT_REFUSED, hint);

    store.run_ok("delete --prefix large/");
    wait_until("writes are accepted", || exit_code(&store.run("put k v")) == 0);
}

#[test]
fn timing_idle_node_soon_returns_the_memory_of_a_burst_of_requests() {
    const CLIENTS: u64 = 100;
    const REQUEST_KIB: u64 = 900;
    if lacks_linux("/proc") {
        return;
    }
    let dir = tempdir();
    let mut start = command("start --listen 127.0.0.1:0 --redis 127.0.0.1:0 --memory 4GiB");
    let mut node = BackgroundProcess::start(start.current_dir(&dir));
    node.wait_for_output("the store is ready");
    let addr = announced(&node.output());
    let resident_kib = || kib(node.child.id(), "RssAnon:");
    let idle_kib = resident_kib();

    // No request is completed, so the node holds them all at once, and stores nothing.
    let request = encode(&["set", "key", &"v".repeat(1 << 20)]);
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        let mut client = TcpStream::connect(addr).unwrap();
        client.write_all(&request[..(REQUEST_KIB << 10) as usize]).unwrap();
        clients.push(client);
    }
    let burst_kib = CLIENTS * REQUEST_KIB;
    wait_until("the node holds the requests", || resident_kib() > idle_kib + burst_kib * 3 / 4);

    // By itself, the allocator would keep the memory for half a minute or longer.
    drop(clients);
    let start = Instant::now();
    wait_until("the memory is returned", || resident_kib() < idle_kib + burst_kib / 2);
    assert!(start.elapsed() < Duration::from_secs(10), "it has taken {:?}", start.elapsed());
}

#[test]
fn too_little_memory_is_refused() {
    assert_fails(&run("start --memory 100MiB"), EXIT_USAGE, "raise --memory");
}

#[test]
fn snapshot_that_is_larger_than_the_memory_is_refused_before_it_is_read() {
    let dir = tempdir();
    let replica = dir.path().join("group-1");
    std::fs::create_dir(&replica).unwrap();
    let snapshot = std::fs::File::create(replica.join("snap-00000000000000000017")).unwrap();
    snapshot.set_len(300 << 20).unwrap();
    let output =
        run(&format!("start --listen 127.0.0.1:0 --memory 256MiB --data {:?}", dir.path()));
    for part in ["300.0 MiB of snapshots", "the memory limit is 256.0 MiB", "raise --memory"] {
        assert_fails(&output, EXIT_ENVIRONMENT, part);
    }
}

#[test]
#[ignore = "long"]
fn node_stops_with_a_sentence_if_its_log_does_not_fit_and_loses_nothing() {
    let mut store = TestCluster::unstarted(Topology::Start(1));
    store.variables.push(("SYNOD_SNAPSHOT_SIZE", "1GiB".into()));
    let mut store = store.started();
    let value = "v".repeat(100_000);
    let lines: String = (0..2400).map(|key| format!("{key}\t{value}\n")).collect();
    assert_ok(&store.run_with_stdin("load -", lines));
    store.kill(NODES[0]).unwrap();
    store.variables.push(("SYNOD_MEMORY", "256MiB".into()));
    store.start(NODES[0]).unwrap();
    assert_eq!(store.wait_for_exit(NODES[0]), Some(EXIT_ENVIRONMENT));
    assert!(store.log(NODES[0]).contains("the data does not fit"));
    store.variables.pop();
    store.start(NODES[0]).unwrap();
    assert_eq!(store.run_ok("scan --count-only"), "2400");
}
