//! A primary/backup store: its commands, and its nodes under SIGKILL.

use std::{
    fs,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use net::Network;
use process_cluster::Topology;
use protocol::NodeId;
use rustix::process::Signal;
use serde_json::json;
use tokio::task::spawn_blocking;
use viewservice::{
    Incarnation, MAX_SERVERS, Member, MemberAddr, Reply, Request, RequestError, SERVICE_NODE,
    ServerStatus, Status, View, ViewRole,
    server::{LIMITS, SERVICE},
};

use crate::{
    commands::check_limits,
    harness::{
        BackgroundProcess, EXIT_ENVIRONMENT, EXIT_USAGE, NODES, TestCluster, assert_fails,
        assert_not_serving, command, json_lines, program, run, signal, wait_until,
    },
};

const NODE_1: NodeId = NodeId(1);
const NODE_2: NodeId = NodeId(2);
const NODE_3: NodeId = NodeId(3);
// The arguments of `start_pb_store`.
pub(crate) const DURABLE: bool = true;
pub(crate) const IN_MEMORY: bool = false;

/// Starts a view service and servers 1 and 2, and waits until one is the backup of the other.
pub(crate) fn start_pb_store(durable: bool) -> TestCluster {
    let mut store = TestCluster::unstarted(Topology::PrimaryBackup { durable });
    store.start(SERVICE_NODE).unwrap();
    store.start(NODE_1).unwrap();
    store.wait_for_status("node 1 is primary");
    store.start(NODE_2).unwrap();
    store.wait_for_status("healthy");
    store
}

fn view_number(store: &TestCluster) -> u64 {
    store.status()["view"]["number"].as_u64().unwrap()
}

/// Runs `scenario` on a new store (view 2, node 1 as primary) until it returns `Some`.
///
/// On a busy machine a server can miss its pings and be replaced. A scenario returns `None` if it
/// sees such a view change. Its assertions must hold in every attempt.
fn retry_on_spurious_view_change(attempts: u32, scenario: fn(TestCluster) -> Option<()>) {
    let attempt =
        |store| wait_for_view(&store, 2, NODE_1, "healthy").and_then(|()| scenario(store));
    assert!(
        (0..attempts).any(|_| attempt(start_pb_store(IN_MEMORY)).is_some()),
        "every attempt had a spurious view change"
    );
}

/// Waits until the given view's status summary contains `message`. Returns `None` if another view
/// forms.
fn wait_for_view(store: &TestCluster, number: u64, primary: NodeId, message: &str) -> Option<()> {
    let mut is_expected = false;
    wait_until(message, || {
        let status = store.status();
        let view = &status["view"];
        let summary = status["summary"].as_str().unwrap();
        is_expected = view["number"] == number && view["primary"]["member"]["node"] == primary.0;
        if is_expected {
            summary.contains(message)
        } else {
            view["number"].as_u64() >= Some(number)
        }
    });
    is_expected.then_some(())
}

#[test]
fn pb_store_supports_only_basic_commands() {
    let store = start_pb_store(IN_MEMORY);
    assert_eq!(store.run_ok("put a 1"), "");
    assert_eq!(store.run_ok("append a 2 -o table"), "ok");
    assert_eq!(store.run_json("get a"), json!({"key": "a", "value": "12"}));
    assert_eq!(store.run_ok("delete a -o table"), "ok, deleted");
    assert_eq!(store.run_ok("status --wait 1m").lines().count(), 3);
    wait_until("the servers report their roles", || {
        let status = json_lines(&store.run_ok("status --wait 1m -o json"));
        ["PairedPrimary", "Backup"]
            .iter()
            .all(|role| status.iter().any(|node| node["server"]["role"] == *role))
    });
    store.wait_for_status("\tpaired\t");
    check_limits(&store, pbservice::MAX_VALUE);
    let expiry = ["put k v --ttl 1h", "expire k 1h", "ttl k"];
    let others = ["cas k v --if-absent", "mget k", "mset k v", "scan", "watch", "backup f"];
    for line in expiry.into_iter().chain(others) {
        assert_fails(&store.run(line), EXIT_USAGE, "`synod serve pbservice` does not support");
    }
}

#[test]
fn in_memory_data_survives_one_crash_but_not_two() {
    retry_on_spurious_view_change(5, |mut store| {
        for (killed, survivor, next_view) in [(NODE_1, NODE_2, 3), (NODE_2, NODE_1, 5)] {
            store.run_ok("append k a");
            store.kill(killed).unwrap();
            let client = BackgroundProcess::start(&mut store.command("append k b"));
            wait_for_view(&store, next_view, survivor, "must not fail: it has no backup")?;
            assert_eq!(client.wait_for_exit(), (0, String::new()));
            store.start(killed).unwrap();
            wait_for_view(&store, next_view + 1, survivor, "healthy")?;
        }
        assert_eq!(store.run_ok("get k"), "abab");

        store.kill(NODE_1).unwrap();
        store.kill(NODE_2).unwrap();
        for node in &NODES {
            store.start(*node).unwrap();
        }
        store.wait_for_status("came back empty");
        assert_fails(&store.run("get k --timeout 1s"), EXIT_ENVIRONMENT, "not applied");
        store.wait_for_status("not serving: view ");
        assert_eq!(store.status()["healthy"], false);
        Some(())
    });
}

#[test]
fn durable_store_survives_crash_of_all_nodes() {
    let mut store = start_pb_store(DURABLE);
    let rounds = if simulator::is_soak() { 3 } else { 1 };
    for round in 0..rounds {
        store.run_ok(&format!("append k {round}"));
        store.kill(NODE_1).unwrap();
        store.kill(NODE_2).unwrap();
        store.wait_for_status("not serving: view ");
        let before = view_number(&store);

        if round == rounds / 2 {
            store.kill(SERVICE_NODE).unwrap();
            store.start(SERVICE_NODE).unwrap();
        }

        // An empty server registers first and must not become primary.
        store.start(NODE_3).unwrap();
        // The log spans all rounds, so look only at the output since the latest start.
        wait_until("server 3 has registered", || {
            store
                .log(NODE_3)
                .split("is listening on")
                .nth(round + 1)
                .is_some_and(|log| log.contains("Idle"))
        });
        store.wait_for_status("not serving: view ");
        assert_fails(&store.run("get k --timeout 1s"), EXIT_ENVIRONMENT, "not applied");
        assert_eq!(view_number(&store), before);

        // Server 3 must still be empty in the next round.
        if round + 1 < rounds {
            store.kill(NODE_3).unwrap();
        }
        store.start(NODE_1).unwrap();
        store.start(NODE_2).unwrap();
        assert_eq!(store.run_ok("get k"), "012"[..=round]);
        store.wait_for_status("healthy");
    }
}

#[test]
fn view_survives_view_service_restart() {
    retry_on_spurious_view_change(5, |mut store| {
        let mut client = BackgroundProcess::start(&mut store.command("shell --timeout 10s"));
        // After a spurious view change, the client needs the view service and times out.
        let mut write = |value: u32| {
            client.send_input(&format!("put k v{value}\nget k\n"));
            let is_done = || client.output().ends_with(&format!("v{value}\n"));
            wait_until("the client has a result", || {
                is_done() || client.output().contains("synod:")
            });
            is_done().then_some(())
        };
        write(0)?;

        for downtime in [200, 1500] {
            store.kill(SERVICE_NODE).unwrap();
            assert_not_serving(
                &store.run(&format!("status --timeout {downtime}ms")),
                "cannot reach",
            );
            write(downtime)?;
            store.start(SERVICE_NODE).unwrap();
            wait_until("both servers have pinged", || {
                let status = store.status();
                (0..2).all(|server| !status["servers"][server]["reported_view"].is_null())
            });
            wait_for_view(&store, 2, NODE_1, "healthy")?;
        }
        Some(())
    });
}

/// All processes restart, so only the log of node 2 shows that it has replaced node 1.
#[test]
fn view_service_with_old_directory_stops_store_until_current_one_is_back() {
    let mut store = start_pb_store(DURABLE);
    let dir = store.data_dir(SERVICE_NODE);
    let [old, current] = ["old", "current"].map(|name| store.dir.path().join(name));
    store.kill(SERVICE_NODE).unwrap();
    assert!(program("cp").arg("-r").args([&dir, &old]).status().unwrap().success());
    store.start(SERVICE_NODE).unwrap();
    store.wait_for_status("healthy");
    store.kill(NODE_1).unwrap();
    store.run_ok("put k new");
    for node in &[NODE_2, SERVICE_NODE] {
        store.kill(*node).unwrap();
    }

    fs::rename(&dir, &current).and_then(|()| fs::rename(&old, &dir)).unwrap();
    for node in &[SERVICE_NODE, NODE_2] {
        store.start(*node).unwrap();
    }
    store.wait_for_status("not serving: the view service runs from an old copy");
    store.start(NODE_1).unwrap();
    assert_fails(&store.run("put k lost --timeout 500ms"), EXIT_ENVIRONMENT, "not applied");
    let log = store.data_dir(NODE_1).with_extension("log");
    wait_until("node 1 says why it cannot register", || {
        fs::read_to_string(&log).unwrap().contains("has not registered: the view service runs")
    });

    for node in store.running() {
        store.kill(node).unwrap();
    }
    fs::rename(&dir, &old).and_then(|()| fs::rename(&current, &dir)).unwrap();
    store.start_all().unwrap();
    assert_eq!(store.run_ok("get k"), "new");
}

#[test]
fn duplicate_server_waits_until_original_hangs() {
    // More attempts than usual: a ping that is only 50 ms late frees the id.
    retry_on_spurious_view_change(20, |mut store| {
        let original = store.pid(NODE_2).unwrap();
        let duplicate =
            BackgroundProcess::start(&mut store.command("serve pbservice --id 2 --in-memory"));
        let has_printed = |message| duplicate.output().contains(message);
        wait_until("the duplicate has tried to register", || {
            has_printed("this id is alive") || has_printed("server 2 is")
        });
        if has_printed("server 2 is") || view_number(&store) != 2 {
            return None;
        }

        signal(original, Signal::STOP);
        wait_for_view(&store, 3, NODE_1, "healthy")?;
        wait_until("the duplicate has replaced the original", || {
            has_printed("is Backup") || has_printed("is PairedPrimary")
        });

        signal(original, Signal::CONT);
        assert_eq!(store.wait_for_exit(NODE_2), Some(EXIT_ENVIRONMENT));
        assert!(store.log(NODE_2).contains("a newer server with --id 2"));

        store.run_ok("put k v");
        signal(duplicate.child.id(), Signal::TERM);
        assert_eq!(duplicate.wait_for_exit().0, 0);
        Some(())
    });
}

/// Starts a view service that lists servers 1 to `count` and registers no other. It fails the first
/// three requests for its status.
async fn fake_view_service(count: usize) -> net::RunningNode {
    let last_incarnation = Incarnation(1);
    let servers = (1..).map(NodeId).take(count).map(|node| {
        let server = MemberAddr {
            member: Member { node, incarnation: last_incarnation },
            addr: "h:1".into(),
        };
        ServerStatus {
            server,
            since_last_ping: Duration::ZERO,
            reported_view: None,
            role: ViewRole::Idle,
        }
    });
    let status = Status {
        view: View::default(),
        is_adopted: true,
        is_acknowledged: true,
        view_age: Duration::ZERO,
        last_incarnation,
        servers: servers.collect(),
        outage: None,
    };

    let status_requests = AtomicU32::new(0);
    let service = net::RpcService::from_fn(LIMITS, move |_, request: Request| {
        let is_ready = matches!(request, Request::Status)
            && status_requests.fetch_add(1, Ordering::Relaxed) >= 3;
        let refusal = Reply::Join(Err(RequestError::NodeIdInUse));
        std::future::ready(Ok(if is_ready { Reply::Status(status.clone()) } else { refusal }))
    });

    let listener = net::TcpNetwork.listen(&"127.0.0.1:0".into()).await.unwrap();
    net::Server::new(net::Identity::fixed(protocol::ClusterId(1), SERVICE_NODE))
        .mount(SERVICE, service)
        .start(listener)
}

#[tokio::test]
async fn unregistered_server_reports_reason() {
    // The new server has the id `MAX_SERVERS + 1`, which is taken only in the last case.
    let check = async |count, reason: &'static str| {
        let service = fake_view_service(count).await;
        let line =
            format!("serve pbservice --in-memory --id {} --view {}", MAX_SERVERS + 1, service.addr);
        let mut server = BackgroundProcess::start(&mut command(&line));
        let reasons = ["has not registered: cannot reach the view service", reason];
        let wait_for_reasons = move || {
            for text in reasons {
                server.wait_for_output(text);
            }
        };
        spawn_blocking(wait_for_reasons).await.unwrap();
    };

    tokio::join!(
        check(MAX_SERVERS - 1, "has not registered: the view service has not replied yet"),
        check(
            MAX_SERVERS,
            "has not registered: the limit of 64 servers is reached; stop an idle one"
        ),
        check(MAX_SERVERS + 1, "has not registered: another server with this id is alive at h:1"),
    );
}

#[tokio::test]
async fn status_retries_view_service_until_timeout() {
    let service = fake_view_service(0).await;
    let line = format!("status --addr {}", service.addr);
    // While this thread is blocked, the service hangs.
    assert_not_serving(&run(&format!("{line} --timeout 100ms")), "cannot reach");
    let output = spawn_blocking(move || run(&line)).await.unwrap();
    assert_not_serving(&output, "not serving: no server has registered yet");
}
