//! The cluster version waits for the operator, and then reaches every directory and connection.
//!
//! All nodes run this build. `cargo xtask upgrade` does the same with nodes of the last release.

use std::{assert_matches, time::Duration};

use cluster::{
    AdminError, ClusterId, ClusterVersion,
    registry::{Build, Change, Command, NodeEntry, Registry},
    storage::{NODE_FILE, NodeFile, directory_name},
};
use datastore::{RestoreError, RestoreRefusal};
use net::{
    Identity, fetch_info,
    handshake::{Hello, VersionRange},
};
use protocol::{DiskId, NodeId};
use tokio::time::sleep;
use wal::directory::{DiskIdentity, write_atomically};

use crate::simulation::{Simulation, TIMEOUT, addr};

/// The wire versions of release 0.1.
const OLD: VersionRange = VersionRange { oldest: 1, newest: 1 };

/// Returns three nodes and a spare, of a cluster that has version 1.
async fn old_cluster() -> Simulation {
    let disk = DiskId(1);
    let address = addr(1).to_string();
    let founder = NodeEntry { disk, address: address.clone(), ..NodeEntry::default() };
    let registry = Registry::founded(ClusterId(1), 3, 3, founder);
    let cluster_version = ClusterVersion::V1;
    let file =
        NodeFile { id: NodeId(1), disk, address, replicas: [].into(), registry, cluster_version };

    let mut simulation = Simulation::new();
    write_atomically(&*simulation.volume(1).disk(""), NODE_FILE, &file.encode()).unwrap();
    for machine in 1..=3 {
        simulation.start(machine).await;
    }
    simulation.wait_for_layout(3, 1).await;
    simulation.start(4).await;
    simulation.wait_for_layout(4, 1).await;
    simulation
}

/// Checks that the node's file and each of its replicas have `version`.
#[track_caller]
fn assert_stored(simulation: &Simulation, machine: u16, version: ClusterVersion) {
    let volume = simulation.volume(machine);
    let file = NodeFile::read(&*volume.disk("")).unwrap();
    assert_eq!(file.cluster_version, version, "machine {machine}");
    for group in file.replicas {
        let identity = DiskIdentity::peek(&*volume.disk(&directory_name(group))).unwrap();
        assert_eq!(identity.version, version, "{group} on machine {machine}");
    }
}

/// Returns the services of machine 1 that accept a caller of release 0.1, which is a node if it has an id.
async fn open_to_old_caller(simulation: &Simulation, node: Option<NodeId>) -> Vec<&'static str> {
    let network = simulation.network("admin");
    let mut open = Vec::new();
    for service in ["node", "shards", "registry", "master", "lock"] {
        let hello = Hello { versions: OLD, ..Identity::caller(node).hello(service) };
        if fetch_info(&*network, &addr(1), &hello, TIMEOUT).await.is_ok() {
            open.push(service);
        }
    }
    open
}

#[virtual_time::test]
async fn new_cluster_has_the_newest_version() {
    let simulation = Simulation::with(4, 1).await;
    for machine in 1..=4 {
        assert_stored(&simulation, machine, ClusterVersion::NEWEST);
    }
    assert_eq!(simulation.status().await, "healthy: 4 of 4 nodes up, 1 more can fail");
}

#[virtual_time::test]
async fn version_waits_for_the_operator_and_then_reaches_every_node() {
    let mut simulation = old_cluster().await;
    let client = simulation.client().await;
    let refusal = client.store().has_unfinished_restore().await;
    assert_eq!(refusal, Err(RestoreError::Refused(RestoreRefusal::OldVersion)));
    let status = simulation.status().await;
    assert!(status.starts_with("healthy") && status.contains("ready for cluster version 2"));
    for machine in 1..=4 {
        assert_stored(&simulation, machine, ClusterVersion::V1);
    }
    assert_eq!(open_to_old_caller(&simulation, Some(NodeId(9))).await.len(), 5);

    simulation.kill(3).await;
    simulation.admin().await.finalize_upgrade().await.unwrap();
    for machine in [1, 2, 4] {
        assert_stored(&simulation, machine, ClusterVersion::V2);
    }
    assert_eq!(client.store().has_unfinished_restore().await, Ok(false));
    assert_eq!(open_to_old_caller(&simulation, Some(NodeId(9))).await, [""; 0]);
    assert_eq!(open_to_old_caller(&simulation, None).await.len(), 5);

    // A node that was down follows, and so does a new one.
    simulation.start(3).await;
    simulation.start(5).await;
    simulation.wait_for_layout(5, 1).await;
    for machine in [3, 5] {
        assert_stored(&simulation, machine, ClusterVersion::V2);
    }
    assert_eq!(simulation.status().await, "healthy: 5 of 5 nodes up, 1 more can fail");
    simulation.admin().await.finalize_upgrade().await.unwrap();
}

#[virtual_time::test]
async fn stopped_spare_of_the_old_release_holds_the_version_back() {
    let mut simulation = old_cluster().await;
    let spare = simulation.id(4).await;
    let registry = simulation.wait_for_layout(4, 1).await.registry;
    simulation.kill(4).await;

    let addrs = simulation.admin().await.first_set();
    let identity = Identity::caller(Some(spare));
    let connections =
        paxosrsm::client::Connections::with_identity(simulation.network("db1"), identity, addrs, 1);
    let old = Build { version: "0.1.0".into(), wire: OLD };
    let report = Command { version: registry.version, change: Change::Report(spare, old) };
    let as_spare = paxosrsm::Client::<Registry>::with_connections(connections, 1);
    as_spare.submit(report).await.unwrap().0.unwrap();
    sleep(Duration::from_secs(1)).await;

    let refusal = simulation.admin().await.finalize_upgrade().await;
    assert_matches!(refusal, Err(AdminError::NotUpgraded(nodes)) if nodes == [spare]);
    let status = simulation.status().await;
    assert!(status.contains(&format!("restart node {} with the new binary", spare.0)), "{status}");
    assert_stored(&simulation, 1, ClusterVersion::V1);

    simulation.start(4).await;
    simulation.admin().await.finalize_upgrade().await.unwrap();
    assert_stored(&simulation, 4, ClusterVersion::V2);
    assert_eq!(simulation.status().await, "healthy: 4 of 4 nodes up, 1 more can fail");
}
