//! The cluster id: how a new node learns it, and how a restarted node checks its addresses with it.
//!
//! A node asks only at its configured addresses, so a stray caller cannot give it an id.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use futures_util::future::{join_all, try_join};
use protocol::{ClusterId, ClusterVersion, NodeId};
use tokio::time::{Instant, sleep};

use crate::{
    Addr, Identity, Network, fetch_info,
    handshake::{ConnectionRefusal, HandshakeError, INFO_SERVICE, NodeInfo},
    limits::{
        CONNECT_TIMEOUT, MAX_STARTUP_INTERVAL, MIN_STARTUP_INTERVAL, OVERDUE_CONNECT_TIMEOUT,
    },
};

/// The nodes whose cluster a node joins, such as a shardmaster or a view service.
#[derive(Clone, Debug, Default)]
pub struct Parent {
    /// The service name in the handshake.
    pub service: &'static str,
    /// The nodes that provide the service.
    pub addrs: BTreeMap<NodeId, Addr>,
}

/// The reason why a node must stop. [`RunningNode::wait`](crate::RunningNode::wait) returns
/// this inside its [`io::Error`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The node's disk is new, and the member at this address knows the node by another disk.
    #[error("this data directory is new and must not vote, because the group at {0} predates it")]
    Replaced(Addr),
    /// A peer knows of a vote that the node's log lacks.
    #[error(
        "this data directory is an older copy and must not vote, because it lacks votes that its node has cast"
    )]
    OlderCopy,
    /// The member at this address has noted another disk for this node, but is not founded yet.
    #[error("this node must not vote, because {0} is founding the group with another directory")]
    ReplacedWhileFounding(Addr),
    /// The node wants to join with an id that its group has given to another disk.
    #[error("this data directory is new and must not vote, because its group has used its node id")]
    IdUsed,
    /// The node at this address belongs to another cluster or group. A restarted node reports this
    /// only if most of its peers, or most nodes of its [`Parent`], belong to another cluster.
    #[error("the node at {0} belongs to another cluster or group than this data directory")]
    Foreign(Addr),
    /// A view service that has never been used was called by a server of another cluster. It has
    /// probably replaced the view service of that cluster.
    #[error("this data directory is new, but the servers of an older cluster use this address")]
    AddressInUse,
}

/// Waits until the reachable nodes of `parent` agree on a cluster id. Returns the id, and the highest
/// cluster version among those nodes.
///
/// Save both, and then pass them to [`Identity::raise_version`] and [`Identity::set_cluster`].
pub async fn learn_cluster(
    network: &dyn Network,
    node: &Identity,
    parent: &Parent,
) -> (ClusterId, ClusterVersion) {
    let start = Instant::now();
    loop {
        let mut clusters = BTreeSet::new();
        let mut version = ClusterVersion::V1;
        let mut missing = Vec::new();
        for (addr, reply) in ask(network, node, parent, start).await {
            let reason = match reply {
                Ok(NodeInfo { cluster: Some(cluster), versions, .. }) => {
                    clusters.insert(cluster);
                    version = version.max(ClusterVersion(versions.oldest));
                    "its nodes disagree".to_owned()
                }
                Ok(_) => "it is new too".to_owned(),
                Err(error) => error.to_string(),
            };
            missing.push(match parent.service {
                INFO_SERVICE => format!("{addr} ({reason})"),
                service => format!("the {service} service at {addr} ({reason})"),
            });
        }

        if clusters.len() == 1
            && let Some(cluster) = clusters.first()
        {
            return (*cluster, version);
        }

        node.report_waiting(start, missing.join(", "));
        pause(start).await;
    }
}

/// Checks that the addresses of a restarted node's peers and parent are those of its own cluster.
///
/// Another cluster refuses such a node's connections. But without this check the node would keep
/// running, and that cluster's clients could connect to it by mistake.
///
/// # Errors
///
/// [`IdentityError::Foreign`]. The node must then stop.
pub async fn check_addresses(
    network: &dyn Network,
    node: &Identity,
    parent: Option<Parent>,
) -> io::Result<()> {
    let start = Instant::now();
    // The members may change meanwhile.
    let peers = || Parent { service: INFO_SERVICE, addrs: node.info().addrs };
    let parent = || parent.clone().unwrap_or_default();
    try_join(
        wait_for_own_node(network, node, &peers, start),
        wait_for_own_node(network, node, &parent, start),
    )
    .await?;
    Ok(())
}

/// Asks the nodes that `whom` returns until one of them is in the cluster of `node`. Succeeds at
/// once if there is no node to ask, and fails as [`has_own_node`] does.
async fn wait_for_own_node(
    network: &dyn Network,
    node: &Identity,
    whom: &(dyn Fn() -> Parent + Sync),
    start: Instant,
) -> io::Result<()> {
    loop {
        let replies = ask(network, node, &whom(), start).await;
        if replies.is_empty() || has_own_node(replies, node.cluster())? {
            return Ok(());
        }
        pause(start).await;
    }
}

/// What the node at each address says of itself, or the reason why it could not be asked.
type Replies = Vec<(Addr, Result<NodeInfo, HandshakeError>)>;

/// Asks all nodes of `whom` at once for their cluster ids. The first round began at `start`.
async fn ask(network: &dyn Network, node: &Identity, whom: &Parent, start: Instant) -> Replies {
    let hello = &node.hello(whom.service);
    // Early rounds do not wait long for a dead node. Later ones allow for a slow name server.
    let time_limit = CONNECT_TIMEOUT + OVERDUE_CONNECT_TIMEOUT.min(start.elapsed() / 2);

    let mut calls = Vec::new();
    for (&expected, addr) in &whom.addrs {
        calls.push(async move {
            let reply = match fetch_info(network, addr, hello, time_limit).await {
                Ok(info) if info.node == expected => Ok(info),
                Ok(info) => Err(HandshakeError::WrongNode { expected, found: info.node }),
                Err(error) => Err(error),
            };
            (addr.clone(), reply)
        });
    }
    join_all(calls).await
}

/// Returns whether a reply comes from the cluster `own`. Fails if none does and most come from
/// another one.
fn has_own_node(replies: Replies, own: Option<ClusterId>) -> io::Result<bool> {
    let total = replies.len();
    let mut foreign = Vec::new();
    for (addr, reply) in replies {
        match reply.map(|info| info.cluster) {
            Ok(cluster) if cluster == own => return Ok(true),
            Ok(Some(_)) | Err(HandshakeError::Refused(ConnectionRefusal::WrongCluster { .. })) => {
                foreign.push(addr);
            }
            _ => {}
        }
    }

    if foreign.len() > total / 2 {
        return Err(io::Error::other(IdentityError::Foreign(foreign.remove(0))));
    }
    Ok(false)
}

/// Sleeps between two rounds, for a tenth of the time since `start`.
async fn pause(start: Instant) {
    sleep((start.elapsed() / 10).clamp(MIN_STARTUP_INTERVAL, MAX_STARTUP_INTERVAL)).await;
}
