//! Node 3 of another group, which runs the same service, has the address of this group's node 3.

use std::assert_matches;

use paxosrsm::{Error, NodeId, Server};

use super::service::{Group, Tally, members};

async fn start_other_group(group: &Group) -> Server<Tally> {
    let builder = Server::builder(NodeId(3), members([3])).network(group.network.clone());
    builder.storage(Group::new().storage(3)).start(Tally::default()).await.unwrap()
}

#[virtual_time::test]
async fn clients_that_know_their_cluster_write_only_there() {
    let mut group = Group::new();
    let mut servers = group.start_all::<Tally>().await;
    servers[&1].client().query(()).await.unwrap();
    let cluster = servers[&1].cluster().unwrap().to_string();
    servers.remove(&3).unwrap().shutdown().await.unwrap();
    let other = start_other_group(&group).await;
    // Each new client begins at a random node.
    for _ in 0..20 {
        servers.remove(&1).unwrap().shutdown().await.unwrap();
        servers.insert(1, group.start(1).await);
        servers[&1].client().submit(0).await.unwrap();
        group.client::<Tally>().with_cluster(cluster.parse().unwrap()).submit(0).await.unwrap();
    }
    assert_eq!(other.client().query(()).await, Ok(0));
    assert_eq!(servers[&2].client().query(()).await, Ok(40));
}

#[virtual_time::test]
async fn client_of_a_server_without_a_cluster_id_writes_nowhere() {
    let mut group = Group::new();
    let other = start_other_group(&group).await;
    let result = group.start::<Tally>(1).await.client().submit(0).await;
    assert_matches!(result, Err(Error::Unreachable(_)));
    assert_eq!(other.client().query(()).await, Ok(0));
}
