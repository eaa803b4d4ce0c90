//! The snapshot worker on a slow simulated disk.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use net::{Addr, MemoryNetwork};
use paxosrsm::{
    Config, NetworkConfig, SingleNodeEngine,
    conformance::CommandRecorder,
    message::{ReplicaStatus, Reply, Request},
    storage::{NodeStorage, SnapshotExecutor},
};
use protocol::NodeId;
use tokio::time::Instant;

/// The time until a written snapshot is durable.
const SYNC_LATENCY: Duration = Duration::from_secs(40);

#[tokio::test(start_paused = true)]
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
    let network_config = NetworkConfig {
        network: Arc::new(MemoryNetwork::new()),
        parent: None,
        listen: None,
        me,
        addrs: BTreeMap::from([(me, Addr::any())]),
        peer_service: paxosrsm::server::SERVICE,
        seed: 1,
    };
    let config = Config { me, snapshot_bytes: 100 };
    let node = paxosrsm::server::open(
        SingleNodeEngine(me),
        config,
        storage,
        network_config,
        CommandRecorder::default(),
        |server, _| server,
    )
    .await
    .expect("the node starts");
    let start = Instant::now();
    let status = async || -> ReplicaStatus {
        match node.handle.request(None, Request::Status).await {
            Ok(Reply::Status(status)) => status.replica,
            other => panic!("{other:?}"),
        }
    };
    while syncs.load(Relaxed) == 0 {
        let command = Bytes::from_static(b"an arbitrary record");
        node.handle.request(None, Request::command(command)).await.expect("the replica is running");
    }
    assert_eq!(status().await.snapshot.0, 0, "the snapshot is not durable yet");
    while status().await.snapshot.0 == 0 {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert!(start.elapsed() >= SYNC_LATENCY, "reported after only {:?}", start.elapsed());
    node.shutdown().await.expect("clean shutdown");
}
