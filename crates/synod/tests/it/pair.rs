//! A primary/backup store: its commands, and its nodes under SIGKILL.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use net::Network;
use protocol::NodeId;
use rustix::process::Signal;
use serde_json::json;
use synod::processes::Topology;
use tokio::task::spawn_blocking;
use viewservice::{
    Incarnation, MAX_SERVERS, Member, Refused, Reply, Request, Role, SERVICE_NODE, Server,
    ServerStatus, Status, View,
    server::{BOUNDS, SERVICE},
};

use crate::{
    commands::check_limits,
    tool::{Background, Cluster, NODES, command, objects, ok, refused, run, signal, until},
};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

/// Starts a view service and servers 1 and 2, and waits until one is the backup of the other.
pub(crate) fn pair(durable: bool) -> Cluster {
    let mut store = Cluster::plan(Topology::Pair { durable }, 1);
    store.start(SERVICE_NODE).and_then(|()| store.start(ONE)).unwrap();
    store.await_status("node 1 is primary");
    store.start(TWO).unwrap();
    store.await_status("healthy");
    store
}

fn view(store: &Cluster) -> u64 {
    store.json("status")["view"]["number"].as_u64().unwrap()
}

/// Runs a scenario on new pairs in view 2, with server 1 as primary, until it returns `Some`.
///
/// On a busy machine a server can miss its pings, and is then rightly replaced. So a scenario
/// returns `None` if it sees a view change that it did not cause. Its assertions hold in every run.
fn without_extra_views(attempts: u32, scenario: fn(Cluster) -> Option<()>) {
    let attempt = |store| await_view(&store, 2, ONE, "healthy").and_then(|()| scenario(store));
    assert!((0..attempts).any(|_| attempt(pair(false)).is_some()), "every run had an extra view");
}

/// Waits until the status of this view contains `words`. Returns `None` if another view forms.
fn await_view(store: &Cluster, number: u64, primary: NodeId, words: &str) -> Option<()> {
    let mut is_expected = false;
    until(words, || {
        let status = store.json("status");
        let (view, summary) = (&status["view"], status["summary"].as_str().unwrap());
        is_expected = view["number"] == number && view["primary"]["member"]["node"] == primary.0;
        if is_expected { summary.contains(words) } else { view["number"].as_u64() >= Some(number) }
    });
    is_expected.then_some(())
}

#[test]
fn pair_has_the_basic_commands_and_refuses_the_others() {
    let store = pair(false);
    assert_eq!(store.ok("put a 1"), "");
    assert_eq!(store.ok("append a 2 -o table"), "ok");
    assert_eq!(store.json("get a"), json!({"key": "a", "value": "12"}));
    assert_eq!(store.ok("delete a -o table"), "ok, deleted");
    assert_eq!(store.ok("status").lines().count(), 4);
    until("the servers report their duties", || {
        let status = objects(&store.ok("status -o json"));
        ["Paired", "Backup"]
            .iter()
            .all(|duty| status.iter().any(|it| it["server"]["duty"] == *duty))
    });
    check_limits(&store, pbservice::MAX_VALUE);
    for line in ["cas k v --absent", "mget k", "mset k v", "scan-all", "load f", "snapshot save f"]
    {
        refused(&store.run(line), 2, "a primary/backup store has no");
    }
}

#[test]
fn data_in_memory_survives_either_server_but_not_both() {
    without_extra_views(5, |mut store| {
        for (killed, survivor, next) in [(ONE, TWO, 3), (TWO, ONE, 5)] {
            store.ok("append k a");
            store.kill(killed).unwrap();
            let client = Background::start(&mut store.command("append k b"));
            await_view(&store, next, survivor, "must not fail: it has no backup")?;
            assert_eq!(client.ends(), (0, String::new()));
            store.start(killed).unwrap();
            await_view(&store, next + 1, survivor, "healthy")?;
        }
        assert_eq!(store.ok("get k"), "abab");
        store.kill(ONE).and_then(|()| store.kill(TWO)).unwrap();
        NODES.iter().for_each(|node| store.start(*node).unwrap());
        store.await_status("came back empty");
        refused(&store.run("get k --timeout 1000"), 6, "it did not happen");
        store.await_status("stuck: view ");
        assert_eq!(store.json("status")["healthy"], false);
        Some(())
    });
}

#[test]
fn durable_pair_survives_the_crash_of_all_nodes() {
    let mut store = pair(true);
    let rounds = if sim::is_soak() { 3 } else { 1 };
    for round in 0..rounds {
        store.ok(&format!("append k {round}"));
        store.kill(ONE).and_then(|()| store.kill(TWO)).unwrap();
        store.await_status("stuck: view ");
        let before = view(&store);
        if round == rounds / 2 {
            store.kill(SERVICE_NODE).and_then(|()| store.start(SERVICE_NODE)).unwrap();
        }
        // An empty server is there first and must not become primary.
        store.start(THREE).unwrap();
        until("server 3 has registered", || {
            store.log(THREE).split("serves on").nth(round + 1).is_some_and(|it| it.contains("Idle"))
        });
        store.await_status("stuck: view ");
        refused(&store.run("get k --timeout 1000"), 6, "it did not happen");
        assert_eq!(view(&store), before);
        // It must still be empty in the next round.
        if round + 1 < rounds {
            store.kill(THREE).unwrap();
        }
        store.start(ONE).and_then(|()| store.start(TWO)).unwrap();
        assert_eq!(store.ok("get k"), "012"[..=round]);
        store.await_status("healthy");
    }
}

#[test]
fn restart_of_the_view_service_keeps_the_view() {
    without_extra_views(5, |mut store| {
        let mut client = Background::start(&mut store.command("shell --timeout 10000"));
        // After an extra view change, the client needs the view service and gives up.
        let mut write = |value: u32| {
            client.types(&format!("put k v{value}\nget k\n"));
            let is_done = || client.output().ends_with(&format!("v{value}\n"));
            until("the client has a result", || is_done() || client.output().contains("synod:"));
            is_done().then_some(())
        };
        write(0)?;
        for downtime in [200, 1500] {
            store.kill(SERVICE_NODE).unwrap();
            refused(
                &store.run(&format!("status --timeout {downtime}")),
                6,
                "cannot reach the view",
            );
            write(downtime)?;
            store.start(SERVICE_NODE).unwrap();
            until("both servers have pinged", || {
                let status = store.json("status");
                (0..2).all(|server| !status["servers"][server]["pinged"].is_null())
            });
            await_view(&store, 2, ONE, "healthy")?;
        }
        Some(())
    });
}

#[test]
fn second_server_with_the_same_id_waits_until_the_first_hangs() {
    // A ping that is 50 ms late already frees the id.
    without_extra_views(20, |mut store| {
        let first = store.id(TWO).unwrap();
        let second = Background::start(&mut store.command("pb --id 2"));
        let says = |words| second.output().contains(words);
        until("it has tried to register", || says("this id is alive") || says("server 2 is"));
        (!says("server 2 is") && view(&store) == 2).then_some(())?;
        signal(first, Signal::STOP);
        await_view(&store, 3, ONE, "healthy")?;
        until("it has replaced the first", || says("is Backup") || says("is Paired"));
        signal(first, Signal::CONT);
        assert_eq!(store.await_exit(TWO), Some(6));
        assert!(store.log(TWO).contains("a newer server with --id 2"));
        store.ok("put k v");
        signal(second.child.id(), Signal::TERM);
        assert_eq!(second.ends().0, 0);
        Some(())
    });
}

/// Starts a view service that lists servers 1 to `count` and registers no other. It fails the first
/// three requests for its status.
async fn fake_view_service(count: usize) -> net::Running {
    let (since, issued) = (Duration::ZERO, Incarnation(1));
    let servers = (1..).map(NodeId).take(count).map(|node| {
        let server = Server { member: Member { node, incarnation: issued }, addr: "h:1".into() };
        ServerStatus { server, silent: since, pinged: None, role: Role::Idle }
    });
    let (view, servers, asked) = (View::default(), servers.collect(), AtomicU32::new(0));
    let status =
        Status { view, adopted: true, acknowledged: true, since, issued, servers, stuck: None };
    let mount = net::Mount::calls(BOUNDS, move |_, request: Request| {
        let is_ready =
            matches!(request, Request::Status) && asked.fetch_add(1, Ordering::Relaxed) >= 3;
        let refusal = Reply::Joined(Err(Refused::Taken));
        std::future::ready(Ok(if is_ready { Reply::Status(status.clone()) } else { refusal }))
    });
    let listener = net::Tcp.listen(&"127.0.0.1:0".into()).await.unwrap();
    net::Server::new(1, SERVICE_NODE).mount(SERVICE, mount).start(listener)
}

#[tokio::test]
async fn unregistered_server_reports_the_reason() {
    let check = async |count, reason: &'static str| {
        let service = fake_view_service(count).await;
        let line = format!("pb --id {} --view {}", MAX_SERVERS + 1, service.addr);
        let mut server = Background::start(&mut command(&line));
        let reasons = ["waits: cannot reach the view service", reason];
        spawn_blocking(move || reasons.iter().for_each(|it| server.shows(it))).await.unwrap();
    };
    tokio::join!(
        check(MAX_SERVERS - 1, "waits: the view service has not replied yet"),
        check(MAX_SERVERS, "waits: 64 servers are known, and no more may be; stop an idle one"),
        check(MAX_SERVERS + 1, "waits: another server with this id is alive at h:1"),
    );
}

#[tokio::test]
async fn status_retries_the_view_service_until_its_timeout() {
    let service = fake_view_service(0).await;
    let line = format!("status --store pb --view {}", service.addr);
    // While this thread is blocked, the service hangs.
    refused(&run(&format!("{line} --timeout 100")), 6, "cannot reach the view service");
    let output = spawn_blocking(move || run(&line)).await.unwrap();
    assert!(ok(&output).starts_with("not serving: no server has registered yet"));
}
