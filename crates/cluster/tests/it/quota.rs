//! What counts toward the quota besides the keys gives way to them.

use cluster::{Client, Config, KeyRange, Node};
use txn2pc::Op;

use crate::simulation::Simulation;

const QUOTA_BYTES: usize = 200_000;
const VALUE: &[u8] = &[7; QUOTA_BYTES / 20];

async fn start() -> (Simulation, Client) {
    let mut simulation = Simulation::new(0).await;
    for machine in 1..=3 {
        let config = Config { quota_bytes: QUOTA_BYTES as u64, ..simulation.config(machine) };
        simulation.nodes.insert(machine, Node::start(config).await.unwrap());
    }
    simulation.wait_for_layout(3, 1).await;
    let client = simulation.client().await;
    (simulation, client)
}

#[tokio::test(start_paused = true)]
async fn change_history_does_not_fill_the_quota() {
    let (_simulation, client) = start().await;
    let mut watch = client.watch(KeyRange::prefix("k"), None).await.unwrap();
    for _ in 0..60 {
        let version = client.put("k", VALUE).await.expect("the store has one key");
        assert_eq!(watch.next().await.unwrap().version, version, "a current watch goes on");
    }
}

#[tokio::test(start_paused = true)]
async fn values_kept_for_retries_do_not_fill_the_quota() {
    let (_simulation, client) = start().await;
    for number in 0..60 {
        let key = bytes::Bytes::from(number.to_string());
        client.put(key.clone(), VALUE).await.expect("the store has no keys");
        let ops = vec![Op::Get, Op::Delete];
        client.transactions().update(key, Vec::new(), ops).await.unwrap().unwrap();
    }
}
