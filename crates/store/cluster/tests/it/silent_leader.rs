//! How long clients wait when the leader's packets are dropped.

use std::time::Duration;

use cluster::registry::{FIRST_SET, GroupId};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::simulation::Simulation;

/// A new client calls a random replica, so most of these requests are forwarded to the silent leader.
#[virtual_time::test]
async fn requests_at_any_replica_wait_for_at_most_one_timeout() {
    let simulation = Simulation::with(3, 1).await;
    let connections =
        simulation.client().await.store().shardkv().environment().connections().unwrap().clone();
    let mut clients = Vec::new();
    for seed in 0..24 {
        // A call over an open connection waits for its whole timeout.
        shardkv::Client::new(connections.clone(), seed).get("k".into()).await.unwrap();
        let client = shardkv::Client::new(connections.clone(), seed);
        client.close_request(client.open_request().await.unwrap());
        let is_writer = seed % 2 == 0;
        clients.push((client, is_writer));
    }

    let view = simulation.wait_for_layout(3, 1).await;
    let leader = view.leader(GroupId::Shards(FIRST_SET)).unwrap().node;
    simulation.isolate(view.registry.nodes[&leader].address.trim_end_matches(":7001"));

    let started = Instant::now();
    let waits = join_all(clients.iter().map(async |(client, is_writer)| {
        if *is_writer {
            client.append("k".into(), "x".into()).await.unwrap();
        } else {
            client.get("k".into()).await.unwrap();
        }
        started.elapsed()
    }))
    .await;
    assert!(waits.iter().all(|wait| *wait < Duration::from_millis(1500)), "{waits:?}");

    let (client, _) = &clients[0];
    let (value, _) = client.get("k".into()).await.unwrap().unwrap();
    assert_eq!(value.len(), 12, "each append is applied once");
}
