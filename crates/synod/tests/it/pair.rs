//! A primary/backup store: its commands, and its nodes under SIGKILL.

use protocol::NodeId;
use rustix::process::Signal;
use serde_json::json;
use synod::processes::Topology;
use viewservice::SERVICE_NODE;

use crate::{
    commands::check_limits,
    tool::{Background, Cluster, NODES, objects, refused, signal, until},
};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);

/// Starts a view service, server 1 as primary and server 2 as backup.
pub(crate) fn pair(durable: bool) -> Cluster {
    let mut store = Cluster::plan(Topology::Pair { durable }, 1);
    store.start(SERVICE_NODE).and_then(|()| store.start(ONE)).unwrap();
    store.await_status("node 1 is primary");
    store.start(TWO).unwrap();
    store.await_status("healthy: node 1 is primary, node 2 is backup");
    store
}

fn view(store: &Cluster) -> u64 {
    store.json("status")["view"]["number"].as_u64().unwrap()
}

#[test]
fn pair_has_the_basic_commands_and_refuses_the_others() {
    let store = pair(false);
    assert_eq!(store.ok("put a 1"), "");
    assert_eq!(store.ok("append a 2 -o table"), "ok");
    assert_eq!(store.json("get a"), json!({"key": "a", "value": "12"}));
    assert_eq!(store.ok("delete a -o table"), "ok, deleted");
    assert_eq!(store.ok("status").lines().count(), 4);
    let status = objects(&store.ok("status -o json"));
    assert_eq!([0, 1].map(|node| &status[node]["server"]["duty"]), ["Paired", "Backup"]);
    check_limits(&store, pbservice::MAX_VALUE);
    for line in ["cas k v --absent", "mget k", "mset k v", "scan-all", "load f", "snapshot save f"]
    {
        refused(&store.run(line), 2, "a primary/backup store has no");
    }
}

#[test]
fn data_in_memory_survives_either_server_but_not_both() {
    let mut store = pair(false);
    let before = view(&store);
    for (killed, survivor) in [(ONE, 2), (TWO, 1)] {
        store.ok("append k a");
        store.kill(killed).unwrap();
        store.ok("append k b");
        store.await_status("must not fail: it has no backup");
        store.start(killed).unwrap();
        store.await_status(&format!("healthy: node {survivor} is primary"));
    }
    assert_eq!((&store.ok("get k")[..], view(&store)), ("abab", before + 4));
    store.kill(ONE).and_then(|()| store.kill(TWO)).unwrap();
    NODES.iter().for_each(|node| store.start(*node).unwrap());
    store.await_status("stuck: view ");
    refused(&store.run("get k --timeout 1000"), 6, "it did not happen");
    assert_eq!(store.json("status")["healthy"], false);
}

#[test]
fn durable_pair_survives_the_crash_of_all_nodes() {
    let mut store = pair(true);
    store.ok("append k a");
    let before = view(&store);
    [SERVICE_NODE, ONE, TWO].iter().for_each(|node| store.kill(*node).unwrap());
    // An empty server is there first and must not become primary.
    store.start(SERVICE_NODE).and_then(|()| store.start(NODES[2])).unwrap();
    store.await_status("stuck: view ");
    refused(&store.run("get k --timeout 1000"), 6, "it did not happen");
    assert_eq!(view(&store), before);
    store.start(ONE).and_then(|()| store.start(TWO)).unwrap();
    assert_eq!(store.ok("get k"), "a");
    store.await_status("healthy");
}

#[test]
fn restart_of_the_view_service_keeps_the_view() {
    let mut store = pair(false);
    let before = view(&store);
    let mut client = Background::start(&mut store.command("shell"));
    client.types("put k first\nget k\n");
    client.shows("first\n");
    for downtime in [200, 1500] {
        store.kill(SERVICE_NODE).unwrap();
        refused(&store.run(&format!("status --timeout {downtime}")), 6, "cannot reach the view");
        client.types(&format!("put k {downtime}\nget k\n"));
        client.shows(&format!("{downtime}\n"));
        store.start(SERVICE_NODE).unwrap();
        until("both servers have pinged", || {
            let status = store.json("status");
            (0..2).all(|server| !status["servers"][server]["pinged"].is_null())
        });
        assert_eq!(view(&store), before, "after {downtime} ms");
    }
}

#[test]
fn second_server_with_the_same_id_waits_until_the_first_hangs() {
    let mut store = pair(false);
    let (before, first) = (view(&store), store.id(TWO).unwrap());
    let mut lost = Background::start(&mut store.command("pb --id 2 --view 127.0.0.1:1"));
    let mut second = Background::start(&mut store.command("pb --id 2"));
    lost.shows("server 2 waits: cannot reach the view service");
    second.shows("server 2 waits: another server with this id is alive");
    assert_eq!(view(&store), before);
    signal(first, Signal::STOP);
    second.shows("server 2 is Backup");
    signal(first, Signal::CONT);
    assert_eq!(store.await_exit(TWO), Some(6));
    assert!(store.log(TWO).contains("a newer server with --id 2"));
    store.ok("put k v");
    signal(second.child.id(), Signal::TERM);
    assert_eq!(second.ends().0, 0);
}
