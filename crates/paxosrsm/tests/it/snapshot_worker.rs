//! The snapshot worker on a slow simulated disk.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use net::{Addr, MemoryNetwork};
use paxosrsm::{
    NodeAddrs, Server,
    conformance::CommandRecorder,
    single_node::SingleNodeEngine,
    state_machine::Raw,
    wal::storage::{NodeStorage, SnapshotExecutor},
};
use protocol::NodeId;
use tokio::time::Instant;

/// The time until a written snapshot is durable.
const SYNC_LATENCY: Duration = Duration::from_secs(40);

#[virtual_time::test]
async fn snapshot_is_reported_only_when_durable() {
    let syncs = Arc::new(AtomicU64::new(0));
    let executor = {
        let syncs = Arc::clone(&syncs);
        SnapshotExecutor::Task(Arc::new(move || {
            syncs.fetch_add(1, Relaxed);
            Box::pin(tokio::time::sleep(SYNC_LATENCY))
        }))
    };

    let me = NodeId(1);
    let storage = NodeStorage { snapshot_executor: executor, ..NodeStorage::in_memory(1) };
    let builder = Server::builder(me, NodeAddrs(BTreeMap::from([(me, Addr::any())])))
        .consensus(|me, _| SingleNodeEngine(me))
        .network(Arc::new(MemoryNetwork::new()))
        .storage(storage)
        .snapshot_bytes(100);
    let node = builder.start(CommandRecorder::default()).await.expect("the node starts");
    let client = node.client();

    let start = Instant::now();
    let status = async || client.status().await.remove(&me).unwrap().expect("a status");
    while syncs.load(Relaxed) == 0 {
        client.submit(Raw("an arbitrary record".into())).await.expect("the replica is running");
    }
    assert_eq!(status().await.snapshot.0, 0, "the snapshot is not durable yet");

    while status().await.snapshot.0 == 0 {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert!(start.elapsed() >= SYNC_LATENCY, "reported after only {:?}", start.elapsed());
    node.shutdown().await.expect("clean shutdown");
}
