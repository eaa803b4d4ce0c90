//! The async client of a replicated state machine: shared connections and the retry loop.

use std::{collections::BTreeMap, marker::PhantomData, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use net::{Addr, CallError, Network, PeerTransport, Peers, PeersConfig, handshake::Hello};
use protocol::{Gid, NodeId};

use super::{NodeStatus, RequestValidator};
use crate::{
    agreement::{Index, RequestError},
    clerk::AttemptResult,
    message::{ChunkRequest, ClientRequest, Digest, Never, Reply, Request, SnapshotChunk},
};

/// The timeout of one attempt, after which the client tries another server.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1000);

/// A request to the client service and its target group, which is [`Gid::NONE`] if unsharded.
pub type ServiceRequest = (Gid, Request<Never>);
/// A reply of the client service.
pub type ServiceReply = Reply<Never>;

/// Makes one call. The future is boxed so that the RPC client is compiled here and nowhere else.
#[inline(never)]
fn call(
    peers: &Peers<ServiceRequest, ServiceReply>,
    to: NodeId,
    call: ServiceRequest,
) -> BoxFuture<'static, Result<ServiceReply, CallError>> {
    Box::pin(peers.call(to, call))
}

/// Connections to the replicas of a group. Clones share the connections.
pub struct Connections<P> {
    peers: Peers<ServiceRequest, ServiceReply>,
    group: Gid,
    servers: Vec<NodeId>,
    service: PhantomData<fn() -> P>,
}

impl<P> Clone for Connections<P> {
    fn clone(&self) -> Self {
        let (peers, servers) = (self.peers.clone(), self.servers.clone());
        Self { peers, group: self.group, servers, service: PhantomData }
    }
}

impl<P: RequestValidator> Connections<P> {
    /// Creates connections to `addrs`, each of which is established on first use.
    #[must_use]
    pub fn new(
        network: Arc<dyn Network>,
        cluster: u64,
        addrs: BTreeMap<NodeId, Addr>,
        seed: u64,
    ) -> Self {
        Self::for_node(network, (cluster, None), addrs, seed)
    }

    /// Like [`new`](Self::new), but sends a node id in the handshake. Some services accept certain
    /// requests only from nodes.
    #[must_use]
    pub fn for_node(
        network: Arc<dyn Network>,
        (cluster, node): (u64, Option<NodeId>),
        addrs: BTreeMap<NodeId, Addr>,
        seed: u64,
    ) -> Self {
        let servers = addrs.keys().copied().collect();
        let hello = Hello { cluster, node, service: P::SERVICE.to_owned() };
        let call_timeout = |_: &ServiceRequest| ATTEMPT_TIMEOUT;
        let config = PeersConfig { hello, addrs, limits: P::LIMITS, call_timeout, seed };
        let peers = Peers::new(network, config);
        Self { peers, group: Gid::NONE, servers, service: PhantomData }
    }

    /// Returns a clone that addresses `group`, whose replicas listen at `addrs`.
    #[must_use]
    pub fn to_group(&self, group: Gid, addrs: &BTreeMap<NodeId, Addr>) -> Self {
        for (node, addr) in addrs {
            self.peers.set_addr(*node, addr.clone());
        }
        let servers = addrs.keys().copied().collect();
        Self { peers: self.peers.clone(), group, servers, service: PhantomData }
    }
}

impl<P> Connections<P> {
    /// Erases the type of the service.
    pub(super) fn untyped(self) -> Connections<()> {
        let Self { peers, group, servers, .. } = self;
        Connections { peers, group, servers, service: PhantomData }
    }

    /// Returns the ids of the servers in ascending order.
    #[must_use]
    pub fn servers(&self) -> &[NodeId] {
        &self.servers
    }

    async fn request<T>(
        &self,
        server: NodeId,
        request: Request<Never>,
        extract: fn(ServiceReply) -> Option<T>,
    ) -> Result<T, CallError> {
        let reply = call(&self.peers, server, (self.group, request)).await?;
        extract(reply).ok_or(CallError::UnexpectedReply)
    }

    /// Returns the status of `server`.
    pub async fn status(&self, server: NodeId) -> Result<NodeStatus, CallError> {
        let extract = |reply| if let Reply::Status(it) = reply { Some(*it) } else { None };
        self.request(server, Request::Status, extract).await
    }

    /// Returns a hash of the entire state of `server`.
    pub async fn digest(&self, server: NodeId) -> Result<Digest, CallError> {
        let extract = |reply| if let Reply::Digest(it) = reply { Some(it) } else { None };
        self.request(server, Request::Digest, extract).await
    }

    /// Asks `server` for a durable snapshot of all entries below `covering`, and returns its index.
    ///
    /// Returns `None` if the snapshot is still being written or the server has not yet applied
    /// these entries. Call again in that case.
    pub async fn snapshot(
        &self,
        server: NodeId,
        covering: Index,
    ) -> Result<Option<Index>, CallError> {
        let extract = |reply| if let Reply::Snapshot(it) = reply { Some(it.0) } else { None };
        self.request(server, Request::Snapshot { covering }, extract).await
    }

    /// Fetches a snapshot chunk. Its `total` is 0 if `server` cannot serve that snapshot.
    pub async fn snapshot_chunk(
        &self,
        server: NodeId,
        request: ChunkRequest,
    ) -> Result<SnapshotChunk, CallError> {
        let extract = |reply| if let Reply::Chunk(it) = reply { Some(it) } else { None };
        self.request(server, Request::Chunk(request), extract).await
    }

    /// Carries out one attempt of a clerk. Also returns the reason if the server refused the
    /// handshake.
    pub async fn attempt(
        &self,
        to: NodeId,
        request: ClientRequest,
    ) -> (AttemptResult, Option<String>) {
        match call(&self.peers, to, (self.group, Request::Client(request))).await {
            Ok(reply) => (reply.into(), None),
            Err(CallError::NotConnected(reason)) => {
                (AttemptResult::Unreachable, reason.map(|refusal| format!(": {refusal}")))
            }
            Err(CallError::TooLarge) => (AttemptResult::Error(RequestError::TooLarge), None),
            Err(_) => (AttemptResult::NoReply, None),
        }
    }

    /// Closes all connections, including those of clones.
    pub fn close(&self) {
        self.peers.close();
    }
}
