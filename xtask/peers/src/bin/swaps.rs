//! Puts of `kvpaxos` on Synod's own parts, on raft-rs, or with its logs on redb.
//!
//! All nodes and clients share one thread of this process, with real files and TCP.

use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use peers::{duration, flag};
use protocol::Rng;
use serde_json::Value;
use swaps::{raft::RaftEngine, redb_log::RedbLog};
use testbed::measure;
use testkit::{Parts, TestCluster};
use wal::NodeStorage;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const KEYS: u64 = 10_000;
const VALUE: Bytes = Bytes::from_static(&[b'v'; 256]);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let parts = Parts::default().log_config(wal::Config::default());
    let parts = parts.in_files().network(Arc::new(net::TcpNetwork));
    let parts = match &flag::<String>("--side")?[..] {
        "synod" => parts,
        "raft" => parts.consensus(RaftEngine::new),
        "redb" => parts.storage(|disk, node, groups| {
            NodeStorage::open_custom(disk, node, groups, RedbLog::open)
        }),
        _ => bail!("--side takes synod, raft or redb"),
    };
    let report = tokio::task::LocalSet::new().run_until(measure_puts(parts)).await?;
    ensure!(report["errors"] == 0, "a request failed: {}", report["first_error"]);
    println!("{report}");
    Ok(())
}

fn random_key(rng: &mut Rng) -> Bytes {
    format!("key-{:08}", rng.below(KEYS)).into()
}

async fn measure_puts(parts: Parts) -> Result<Value> {
    let cluster = TestCluster::kv(parts).await;
    cluster.kv_leader().await;
    let connections = cluster.kv_connections("clients");
    let clients = (0..flag("--clients")?).map(|seed| {
        let (mut client, mut rng) =
            (kvpaxos::Client::new(connections.clone(), seed), Rng::new(seed));
        async move || Ok(client.put(random_key(&mut rng), VALUE).await.map(|_| "put")?)
    });
    Ok(measure(clients.collect(), (duration("--warmup")?, duration("--duration")?), &[]).await?)
}
