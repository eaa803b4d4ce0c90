//! Which cluster version a node has: the newest in a new group, and otherwise its group's.

use paxosrsm::{ClusterVersion, NodeId, Server};
use wal::directory::DiskIdentity;

use crate::service::{Group, Tally};

/// Returns the version that the directory of node `id` has.
fn stored(group: &Group, id: u16) -> ClusterVersion {
    DiskIdentity::peek(&group.disks[&id]).unwrap().version
}

async fn start_at(group: &mut Group, id: u16, version: ClusterVersion) -> Server<Tally> {
    group.builder(id).cluster_version(version).start(Tally::default()).await.unwrap()
}

/// Adds node 4 to the group, and returns the version of its directory.
async fn version_of_new_member(group: &mut Group) -> ClusterVersion {
    let _server = group.start::<Tally>(4).await;
    group.client::<Tally>().add_voter(NodeId(4), "n4").await.unwrap();
    stored(group, 4)
}

#[virtual_time::test]
async fn new_group_and_its_later_members_have_the_newest_version() {
    let mut group = Group::new();
    let _servers = group.start_all::<Tally>().await;
    assert_eq!([1, 2, 3].map(|id| stored(&group, id)), [ClusterVersion::NEWEST; 3]);
    assert_eq!(version_of_new_member(&mut group).await, ClusterVersion::NEWEST);
}

#[virtual_time::test]
async fn existing_group_keeps_its_version_until_the_option_raises_it() {
    let mut group = Group::new();
    let mut servers = Vec::new();
    for id in 1..=3 {
        servers.push(start_at(&mut group, id, ClusterVersion::V1).await);
    }
    assert_eq!(group.client::<Tally>().submit(7).await.unwrap(), 1);

    servers.remove(0).shutdown().await.unwrap();
    let restarted = group.start::<Tally>(1).await;
    assert_eq!(stored(&group, 1), ClusterVersion::V1);
    assert_eq!(version_of_new_member(&mut group).await, ClusterVersion::V1);

    restarted.shutdown().await.unwrap();
    let raised = start_at(&mut group, 1, ClusterVersion::V2).await;
    assert_eq!(raised.client().submit(7).await.unwrap(), 2);
    raised.shutdown().await.unwrap();
    let lowered = start_at(&mut group, 1, ClusterVersion::V1).await;
    assert_eq!(stored(&group, 1), ClusterVersion::V2);
    assert_eq!(lowered.into_node().identity.version(), ClusterVersion::V2);
}

#[virtual_time::test]
async fn unknown_version_is_refused() {
    let mut group = Group::new();
    let builder = group.builder(1).cluster_version(ClusterVersion(99));
    let error = builder.start(Tally::default()).await.err().unwrap().to_string();
    assert!(error.contains("does not know cluster version 99: choose 1 to 2"), "{error}");
    assert_eq!(stored(&group, 1), ClusterVersion::V1);
}

#[virtual_time::test]
async fn founder_that_has_begun_under_the_older_release_keeps_its_version() {
    let mut group = Group::new();
    let waiting = start_at(&mut group, 1, ClusterVersion::V1).await;
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    waiting.shutdown().await.unwrap();

    let _restarted = group.start::<Tally>(1).await;
    assert_eq!(stored(&group, 1), ClusterVersion::V1);
}
