//! The real stores on different combinations of consensus, storage and network.

use std::sync::Arc;

use layer_suites::{Parts, TestCluster, check_stores};
use net::TcpNetwork;
use paxosrsm::single_node::SingleNodeEngine;
use protocol::NodeId;
use simulator::b;

use crate::consensus::multi_paxos;

#[test]
fn stores_work_on_single_nodes() {
    check_stores(Parts::default().consensus(|me, _| SingleNodeEngine(me)).replicas(1));
}

#[test]
fn stores_work_on_paxos_and_simulated_disks() {
    check_stores(Parts::default().consensus(multi_paxos));
}

#[test]
fn stores_work_on_paxos_with_files_and_tcp() {
    let parts = Parts::default().consensus(multi_paxos).in_files();
    check_stores(parts.network(Arc::new(TcpNetwork)));
}

#[tokio::test]
async fn node_that_lost_only_its_log_does_not_start() {
    let mut cluster = TestCluster::kv(Parts::default()).await;
    cluster.stop(NodeId(3)).await;
    cluster.kv_client(1).put(b("k"), b("v")).await.unwrap();
    cluster.stop_all().await;
    cluster.parts = cluster.parts.without_logs();
    let error = cluster.try_start(NodeId(2)).await.unwrap_err();
    assert!(error.to_string().contains("must not vote"), "{error}");
}
