//! The service from the caller's side: connections that any number of clients share.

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

/// How long one try may take before another server is asked.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1000);

/// What a client asks the replicas of a node: of which group, and what. The only one has no number.
pub type ServiceRequest = (Gid, Request<Never>);
/// What it is told.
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

/// Connections to the nodes of a replicated machine, shared by as many clients as wanted.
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
    /// To these servers; dialled when first needed.
    #[must_use]
    pub fn new(
        network: Arc<dyn Network>,
        cluster: u64,
        addrs: BTreeMap<NodeId, Addr>,
        seed: u64,
    ) -> Self {
        Self::for_node(network, (cluster, None), addrs, seed)
    }

    /// The same for a node, which may ask what clients may not.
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

    /// The same connections, to another group whose members these are. What is not connected yet is
    /// dialled when first needed.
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
    /// The same connections without the type of their service.
    pub(super) fn untyped(self) -> Connections<()> {
        let Self { peers, group, servers, .. } = self;
        Connections { peers, group, servers, service: PhantomData }
    }

    /// The servers, in order.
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

    /// How this server is doing.
    ///
    /// # Errors
    ///
    /// If it cannot be reached.
    pub async fn status(&self, server: NodeId) -> Result<NodeStatus, CallError> {
        let extract = |reply| if let Reply::Status(it) = reply { Some(*it) } else { None };
        self.request(server, Request::Status, extract).await
    }

    /// The fingerprint of this server's state.
    ///
    /// # Errors
    ///
    /// If it cannot be reached.
    pub async fn digest(&self, server: NodeId) -> Result<Digest, CallError> {
        let extract = |reply| if let Reply::Digest(it) = reply { Some(it) } else { None };
        self.request(server, Request::Digest, extract).await
    }

    /// Which durable snapshot of this server covers everything below `covering`. `None`: it is
    /// being written, or what it must cover is not applied there yet; ask again.
    ///
    /// # Errors
    ///
    /// If the server cannot be reached.
    pub async fn snapshot(
        &self,
        server: NodeId,
        covering: Index,
    ) -> Result<Option<Index>, CallError> {
        let extract = |reply| if let Reply::Snapshot(it) = reply { Some(it.0) } else { None };
        self.request(server, Request::Snapshot { covering }, extract).await
    }

    /// A piece of a snapshot of this server; its `total` is 0 if that snapshot is gone there.
    ///
    /// # Errors
    ///
    /// If the server cannot be reached.
    pub async fn snapshot_chunk(
        &self,
        server: NodeId,
        request: ChunkRequest,
    ) -> Result<SnapshotChunk, CallError> {
        let extract = |reply| if let Reply::Chunk(it) = reply { Some(it) } else { None };
        self.request(server, Request::Chunk(request), extract).await
    }

    /// One try of a clerk: what came of it, and why a server would not talk, if it said so.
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

    /// Ends every connection.
    pub fn close(&self) {
        self.peers.close();
    }
}
