//! Whom a node admits before it has a cluster id, how it learns one, and the check of addresses.

use std::{assert_matches, collections::BTreeMap, sync::Arc, time::Duration};

use net::{
    Addr, ConnectionLimits, Identity, IdentityError, MemoryNetwork, Network, Parent, RunningNode,
    Server, check_addresses, fetch_info,
    handshake::{ConnectionRefusal, HandshakeError, Hello, INFO_SERVICE},
    learn_cluster,
};
use protocol::{ClusterId, ClusterVersion, NodeId};
use tokio::time::timeout;

use crate::echo_service::{self, Request, SERVER};

/// A virtual time within which every exchange completes.
const LONG: Duration = Duration::from_secs(60);
const OWN: ClusterId = ClusterId(7);
const OTHER: ClusterId = ClusterId(8);
const ME: NodeId = NodeId(9);

fn addr(node: NodeId) -> Addr {
    format!("{node}:1").into()
}

fn addrs(ids: &[u16]) -> BTreeMap<NodeId, Addr> {
    ids.iter().map(|id| (NodeId(*id), addr(NodeId(*id)))).collect()
}

async fn serve(network: &dyn Network, identity: &Identity) -> RunningNode {
    let echo = echo_service::service(ConnectionLimits::CLIENT);
    let server = Server::new(identity.clone()).mount("peer", echo.clone().for_peers());
    let listener = network.listen(&addr(identity.node().unwrap())).await.unwrap();
    server.mount("echo", echo).start(listener)
}

async fn refusal(network: &dyn Network, hello: Hello) -> Option<ConnectionRefusal> {
    match fetch_info(network, &addr(ME), &hello, LONG).await.err()? {
        HandshakeError::Refused(refusal) => Some(refusal),
        error => panic!("{error}"),
    }
}

#[virtual_time::test]
async fn without_a_cluster_id_only_a_founder_admits_and_only_peers() {
    let peer = Identity::fixed(OTHER, SERVER);
    for (node, is_founder) in [(Identity::founder(ME), true), (Identity::server(None, ME), false)] {
        let network = MemoryNetwork::new();
        let _server = serve(&network, &node).await;
        assert_eq!(refusal(&network, peer.hello("peer")).await.is_none(), is_founder);
        for hello in [peer.hello("echo"), Identity::client().hello("echo")] {
            let refusal = refusal(&network, hello).await;
            assert_matches!(refusal, Some(ConnectionRefusal::NotFounded { .. }));
        }
        node.set_cluster(OWN);
        for (hello, expected) in [
            (peer.hello("peer"), Some(ConnectionRefusal::WrongCluster { expected: OWN })),
            (Identity::founder(SERVER).hello("peer"), None),
            (Identity::client().hello("peer"), Some(ConnectionRefusal::NotAMember)),
            (Identity::client().hello("echo"), None),
        ] {
            assert_eq!(refusal(&network, hello).await, expected);
        }
    }
}

#[virtual_time::test]
async fn without_a_cluster_id_only_a_founder_calls_and_it_takes_no_id() {
    let network = Arc::new(MemoryNetwork::new());
    let _server = serve(&*network, &Identity::fixed(OTHER, SERVER)).await;
    for (node, is_founder) in [(Identity::founder(ME), true), (Identity::server(None, ME), false)] {
        let peers = echo_service::peers_with(network.clone(), &addr(SERVER), node.clone());
        assert_eq!(echo_service::call(&peers, Request::WhoAmI).await.is_ok(), is_founder);
        assert_eq!(node.cluster(), None);
    }
}

#[virtual_time::test]
async fn node_says_why_it_waits_until_the_nodes_of_its_parent_agree() {
    let network = MemoryNetwork::new();
    let node = Identity::server(None, ME);
    let _server = serve(&network, &node).await;
    let parent = Parent { service: "echo", addrs: addrs(&[1, 2, 3]) };
    let _own = serve(&network, &Identity::fixed(OWN, NodeId(1))).await;
    let other = serve(&network, &Identity::fixed(OTHER, NodeId(2))).await;
    assert!(timeout(LONG, learn_cluster(&network, &node, &parent)).await.is_err());
    let text = refusal(&network, Identity::client().hello("echo")).await.unwrap().to_string();
    assert!(text.contains("waits for the echo service at n1:1 (its nodes disagree)"), "{text}");
    other.shutdown().await.unwrap();
    assert_eq!(
        timeout(LONG, learn_cluster(&network, &node, &parent)).await,
        Ok((OWN, ClusterVersion::V1))
    );
}

#[virtual_time::test]
async fn new_node_learns_the_highest_version_of_its_parent() {
    let network = MemoryNetwork::new();
    let _first = serve(&network, &Identity::fixed(OWN, NodeId(1))).await;
    let second = serve(&network, &Identity::fixed(OWN, NodeId(2))).await;
    second.identity.raise_version(ClusterVersion::V2);

    let parent = Parent { service: "echo", addrs: addrs(&[1, 2]) };
    let learned = learn_cluster(&network, &Identity::server(None, ME), &parent).await;
    assert_eq!(learned, (OWN, ClusterVersion::V2));
}

/// Connecting takes two round trips of 3 s each.
#[virtual_time::test]
async fn cluster_id_is_learned_although_connecting_takes_seconds() {
    let faults = net::FaultInjector::new();
    let network = faults.wrap(Arc::new(MemoryNetwork::new()), "all");
    faults.delay("all", "all", Duration::from_millis(1500));
    let _parent = serve(&network, &Identity::fixed(OWN, NodeId(1))).await;
    let parent = Parent { service: INFO_SERVICE, addrs: addrs(&[1]) };
    let node = Identity::server(None, ME);
    assert_eq!(
        timeout(LONG, learn_cluster(&network, &node, &parent)).await,
        Ok((OWN, ClusterVersion::V1))
    );
}

#[virtual_time::test]
async fn node_stops_only_if_most_peers_or_parents_are_foreign_and_none_is_its_own() {
    let network = MemoryNetwork::new();
    let mut servers = Vec::new();
    for (id, cluster) in [(1, OTHER), (2, OTHER), (3, OWN)] {
        servers.push(serve(&network, &Identity::fixed(cluster, NodeId(id))).await);
    }
    let foreign = Err(IdentityError::Foreign(addr(NodeId(1))));
    for (ids, expected) in
        [([1, 2, 4], Some(foreign)), ([1, 2, 3], Some(Ok(()))), ([1, 4, 5], None)]
    {
        for (peers, parents) in [(&ids[..], &[][..]), (&[], &ids)] {
            let node = Identity::fixed(OWN, ME);
            node.set_members(addrs(peers));
            let parent = Parent { service: "echo", addrs: addrs(parents) };
            let result = timeout(LONG, check_addresses(&network, &node, Some(parent))).await.ok();
            let result = result.map(|result| result.map_err(|error| error.downcast().unwrap()));
            assert_eq!(result, expected);
        }
    }
}

#[virtual_time::test]
async fn handshake_fits_any_number_of_members_with_the_longest_addresses() {
    let network = MemoryNetwork::new();
    let node = Identity::fixed(ClusterId(u64::MAX), ME);
    node.set_members((1000..2000).map(|id| (NodeId(id), "a".repeat(255).into())));
    let _server = serve(&network, &node).await;
    assert_eq!(refusal(&network, Identity::client().hello("echo")).await, None);
}
