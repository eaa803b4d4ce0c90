//! A sharded store whose replicas are all replaced, while nothing else restarts.

use std::{cell::Cell, fs::read_to_string, process::Command};

use bytes::Bytes;
use paxosrsm::Members;
use protocol::{Gid, NodeId};
use testbed::{Connections, Topology, cluster};
use tokio::sync::watch::Receiver;
use txn2pc::{Client, MiniTransaction, Op};

use crate::{
    harness::{BackgroundProcess, NODES, TIMEOUT, TestCluster, assert_ok, command, wait_until},
    sharded::join_flags,
};

/// The number of transactions that must commit after each replacement.
const TXNS_PER_STEP: usize = 20;

/// Starts groups 1 and 2 on three nodes each, with four shards.
fn start() -> TestCluster {
    let store = TestCluster::launch(Topology::Sharded(vec![vec![1], vec![2]]));
    store.run_ok("cluster init --shards 4");
    let [first, second] = [1, 2].map(|gid| join_flags(&store, gid));
    store.run_ok(&format!("cluster join --wait {first} {second}"));
    store
}

/// Returns a client, and what it knows of the shardmaster.
fn connect(store: &TestCluster) -> (Client, Receiver<Members>) {
    let Connections::Shard(connections) = cluster::connect(store, 1) else { unreachable!() };
    let master = connections.master().watch_members().unwrap();
    let mut client = shardkv::Client::new(connections, 1);
    client.timeout = TIMEOUT;
    (Client::from_store(client, 1), master)
}

/// Runs a command while the clients go on.
async fn run_ok(mut command: Command) {
    assert_ok(&tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap());
}

/// Destroys the node `old` of group `gid`, and replaces it.
async fn replace(store: &mut TestCluster, gid: Gid, old: NodeId) {
    store.destroy(old).unwrap();
    let new = store.start_joiner(old).unwrap();
    let group = if gid.is_some() { format!("--group {}", gid.0) } else { String::new() };
    let line = format!("member replace {} {}={} {group}", old.0, new.0, store.addr(new));
    run_ok(store.command(&line)).await;
}

#[tokio::test]
async fn one_client_outlives_all_replicas_of_group_and_shardmaster() {
    let mut store = start();
    let ((client, watch), (idle_client, idle_watch)) = (connect(&store), connect(&store));
    let watches = [watch, idle_watch];
    let map = client.store().latest_map().await.unwrap();
    // One key in each group. The first one's shard moves.
    let keys = [1, 2].map(|gid| {
        let mut keys = (0..).map(|number| Bytes::from(format!("k{number}")));
        keys.find(|key| map.owner(map.shard_of(key)) == Gid(gid)).unwrap()
    });
    let move_to = |gid| format!("cluster move --shard {} --group {gid}", map.shard_of(&keys[0]).0);
    let (committed, is_done) = (Cell::new(0), Cell::new(false));
    let transactions = async {
        while !is_done.get() {
            let ops = keys.iter().map(|key| (key.clone(), Op::Append("x".into()))).collect();
            client.txn(MiniTransaction { compares: Vec::new(), ops }).await.unwrap();
            committed.set(committed.get() + 1);
        }
    };
    let operator = async {
        let group = store.members(Gid(1)).0.into_keys().map(|node| (Gid(1), node));
        let masters = NODES.map(|node| (Gid::NONE, node));
        for (step, (gid, old)) in masters.into_iter().chain(group).enumerate() {
            // The shard leaves group 1 and returns. Nobody waits for it.
            run_ok(store.command(&move_to(2 - step % 2))).await;
            replace(&mut store, gid, old).await;
            let goal = committed.get() + TXNS_PER_STEP;
            let has_progressed = async || (committed.get() >= goal).then_some(());
            cluster::wait_for("more transactions", has_progressed).await.unwrap();
            // A client that sends nothing to the shardmaster still hears of its members.
            let members = store.endpoints().0;
            let is_known =
                |watch: &Receiver<Members>| watch.borrow().addrs.keys().eq(members.keys());
            let have_heard = async || watches.iter().all(is_known).then_some(());
            cluster::wait_for("the clients to know the shardmaster", have_heard).await.unwrap();
        }
        run_ok(store.command(&format!("{} --wait", move_to(1)))).await;
        run_ok(store.command(&format!("{} --wait", move_to(2)))).await;
        is_done.set(true);
    };
    tokio::join!(transactions, operator);
    for client in [client, idle_client] {
        for key in &keys {
            let (value, _) = client.store().get(key.clone()).await.unwrap().unwrap();
            assert_eq!(value.len(), committed.get(), "each transaction is applied once");
        }
    }
}

#[tokio::test]
async fn group_restarts_after_all_replicas_of_shardmaster_are_replaced() {
    let mut store = start();
    let old_flags = format!("--master {}", store.endpoints());
    let nodes = Vec::from_iter(store.members(Gid(2)).0.into_keys());
    for old in NODES {
        replace(&mut store, Gid::NONE, old).await;
    }
    for node in &nodes {
        let settings = || read_to_string(store.data_dir(*node).join("settings.toml")).unwrap();
        let master = format!("\"{}\"", store.endpoints());
        wait_until("the node notes the shardmaster", || settings().contains(&master));
    }
    for flags in ["", &old_flags] {
        let _nodes = Vec::from_iter(nodes.iter().map(|&node| {
            store.kill(node).unwrap();
            let line = format!("serve shardkv --data {} {flags}", store.data_dir(node).display());
            BackgroundProcess::start(&mut command(&line))
        }));
        // The group must fetch a configuration, and report it.
        for gid in [1, 2] {
            store.run_ok(&format!("cluster move --shard 0 --group {gid} --wait"));
        }
    }
}
