//! The client of each service can be given a cluster id, and then uses no other cluster.

use std::{sync::Arc, time::Duration};

use layer_suites::{Layer, Parts, Service, TestCluster};
use lockmgr::{LockerOptions, Policy, Session};
use net::{Addr, Identity, MemoryNetwork, fetch_info, handshake::INFO_SERVICE};
use protocol::{ClusterId, NodeId};

const WAIT: Duration = Duration::from_secs(10);

/// Asserts that a request succeeds without an id and with that of the node at `addr`, but not with another.
async fn check(cluster: &TestCluster, addr: &Addr, succeeds: impl AsyncFn(Identity) -> bool) {
    assert!(succeeds(Identity::client()).await);
    let hello = Identity::client().hello(INFO_SERVICE);
    let info = fetch_info(&*cluster.network("client"), addr, &hello, WAIT).await.unwrap();
    let own = info.cluster.unwrap();
    assert!(!succeeds(Identity::client_of(ClusterId(!own.0))).await);
    assert!(succeeds(Identity::client_of(own)).await);
}

#[virtual_time::test]
async fn lock_client_uses_only_its_cluster() {
    let service = Service::Locks(Policy::default());
    let cluster = TestCluster::group(Parts::default().in_memory(), service).await;
    let opens_session = async |identity| {
        let network = cluster.network("client");
        let addrs = cluster.addrs();
        let connections = lockmgr::Connections::with_identity(network, identity, addrs, 1);
        Session::open(connections, LockerOptions::session(WAIT), WAIT, 1).await.is_ok()
    };
    check(&cluster, &cluster.addrs()[&NodeId(1)], opens_session).await;
}

#[virtual_time::test]
async fn sharded_client_uses_only_its_cluster() {
    let cluster =
        TestCluster::sharded_on(Parts::default().in_memory(), Layer::Shardkv, &[&[1]]).await;
    cluster.join(1).await;
    let writes = async |identity| {
        let network = cluster.network("client");
        let addrs = cluster.addrs();
        let connections = shardkv::Connections::with_identity(network, identity, addrs, 1);
        shardkv::Client::new(connections, 1).put("key".into(), "value".into()).await.is_ok()
    };
    check(&cluster, &cluster.addrs()[&NodeId(1)], writes).await;
}

#[virtual_time::test]
async fn primary_backup_and_view_clients_use_only_their_cluster() {
    let cluster = TestCluster::pair(Arc::new(MemoryNetwork::new())).await;
    let writes = async |identity| {
        let network = cluster.network("client");
        let addr = cluster.view_addr();
        let connections = pbservice::Connections::with_identity(network, identity, addr, 1);
        pbservice::Client::new(connections, 1).put("key".into(), "value".into()).await.is_ok()
    };
    check(&cluster, &cluster.view_addr(), writes).await;
    let reads_view = async |identity| {
        let network = cluster.network("client");
        let addr = cluster.view_addr();
        viewservice::ViewClient::with_identity(network, identity, addr).status().await.is_ok()
    };
    check(&cluster, &cluster.view_addr(), reads_view).await;
}
