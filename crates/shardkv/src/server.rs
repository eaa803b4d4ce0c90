//! Runs a node that hosts replicas of one or more groups. Beside each replica, a
//! [migrator](crate::migrator::Migrator) moves shards.

mod background;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use net::{Addr, RunningNode};
use paxosrsm::{
    Builder, ClusterVersion, ConsensusEngine, Members, Metered, Service,
    message::{ClientRequest, Reply, Request},
    server::{OpenError, ReplicaHandle, RunningReplica, into_result},
};
use protocol::{Gid, NodeId};
use shardmaster::ShardMaster;
use tokio::sync::{mpsc, watch};

use crate::{
    client::{Client, Connections},
    group::Group,
};
pub use background::{LocalReplica, ReplicaContext};

/// A replica's [notifications](paxosrsm::message::Output::Notification). They end when it stops.
pub type Notifications = mpsc::Receiver<Bytes>;

/// A running node.
///
/// Its handle has the shardmaster's members, which the node follows. Save them when they
/// change: at the next start, `master` must list at least one that still exists.
pub type Node = RunningNode<watch::Receiver<Members>>;

/// Starts this node's replica of each group for which `builder` has a [storage](Builder::storage).
///
/// `master` has the shardmaster's replicas. At its first start, the node waits until one of them answers,
/// and takes its cluster id.
///
/// # Errors
///
/// If a replica cannot be recovered or the address cannot be bound.
pub async fn open<E: ConsensusEngine>(
    builder: Builder<E>,
    master: BTreeMap<NodeId, Addr>,
) -> Result<Node, OpenError> {
    let (node, _) = open_wrapped(builder, master, Group::new).await?;
    Ok(node)
}

/// Like [`open`], for a state machine that [wraps](crate::layer) a [`Group`]. Also returns what that
/// layer's own background tasks need.
///
/// # Errors
///
/// As for [`open`].
pub async fn open_wrapped<E: ConsensusEngine, M: Metered>(
    builder: Builder<E>,
    master: BTreeMap<NodeId, Addr>,
    new_state: fn(Gid) -> M,
) -> Result<(Node, Vec<(ReplicaContext, Notifications)>), OpenError> {
    let builder = builder.parent(net::Parent { service: ShardMaster::NAME, addrs: master.clone() });
    let (mut node, replicas) = paxosrsm::server::open(builder, new_state).await?;

    // The replicas of a node share their connections to the shardmaster and to the other groups.
    let first = &replicas[0];
    let master_connections = shardmaster::Connections::with_identity(
        Arc::clone(&first.network),
        first.identity.clone(),
        master,
        first.seed,
    );
    let Some(master_members) = master_connections.watch_members() else {
        return Err(OpenError::Config("no shardmaster".to_owned()));
    };
    let other_groups = paxosrsm::client::Connections::with_identity(
        Arc::clone(&first.network),
        first.identity.clone(),
        BTreeMap::new(),
        first.seed,
    );

    let mut contexts = Vec::new();
    for RunningReplica { group: gid, handle, notifications, seed, identity, .. } in replicas {
        let connections = Connections::from_parts(other_groups.clone(), master_connections.clone());
        let client = Client::new(connections, seed);
        let replica = Arc::new(Local::<E> { handle, identity });
        let context = ReplicaContext::new(gid, client, replica);
        node.tasks.spawn(context.clone().run_migrator());
        contexts.push((context, notifications));
    }
    Ok((node.with_handle(master_members), contexts))
}

/// A replica in this process.
struct Local<E: ConsensusEngine> {
    handle: ReplicaHandle<E>,
    identity: net::Identity,
}

impl<E: ConsensusEngine> LocalReplica for Local<E> {
    fn leadership(&self) -> BoxFuture<'_, Option<Members>> {
        Box::pin(async move {
            let Ok(Reply::Status(status)) = self.handle.request(None, Request::Status).await else {
                return None;
            };
            if status.replica.consensus.leader != Some(status.replica.me) {
                return None;
            }
            match self.handle.request(None, Request::Members).await {
                Ok(Reply::Members(members)) => Some(members),
                _ => None,
            }
        })
    }

    fn call(&self, request: ClientRequest, timeout: Duration) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            let call = self.handle.request(None, Request::Client(request));
            let Ok(Ok(reply)) = tokio::time::timeout(timeout, call).await else { return None };
            into_result(reply).ok().map(|done| done.bytes)
        })
    }

    fn admits(&self, bytes: u64) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            matches!(
                self.handle.request(None, Request::AskForSpace(bytes)).await,
                Ok(Reply::Done(_))
            )
        })
    }

    fn version(&self) -> ClusterVersion {
        self.identity.version()
    }
}
