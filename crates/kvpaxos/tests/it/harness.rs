//! The clusters of the end-to-end tests.

use layer_suites::{Parts, TestCluster};
use paxosrsm::{MultiPaxos, paxos::Tuning, server::ReplicaHandle};

/// The handle of a server, for requests that bypass the network.
pub(crate) type Handle = ReplicaHandle<MultiPaxos>;

/// Starts a cluster that keeps its logs in memory.
pub(crate) async fn in_memory() -> TestCluster {
    TestCluster::kv(Parts::default().in_memory()).await
}

/// Starts a cluster on disk that takes a snapshot after at least `snapshot_bytes` of commands.
pub(crate) async fn on_disk(snapshot_bytes: u64) -> TestCluster {
    let parts = Parts::default().consensus(|me, members| {
        let tuning = Tuning { trailing_slots: 0, ..Tuning::default() };
        MultiPaxos::new(me, members).tuning(tuning)
    });
    TestCluster::kv(parts.in_files().snapshot_bytes(snapshot_bytes)).await
}
