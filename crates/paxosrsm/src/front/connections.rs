//! The service from the caller's side: connections that any number of clients share.

use std::{collections::BTreeMap, marker::PhantomData, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use net::{Addr, CallError, Calls, Network, Peers, PeersConfig, hello::Hello};
use protocol::{Gid, NodeId};

use super::{NodeStatus, Public};
use crate::{
    agreement::{Index, Refused},
    clerk::Heard,
    message::{Ask, Chunk, Digest, Never, Piece, Reply, Request},
};

/// How long one try may take before another server is asked.
const TRY: Duration = Duration::from_millis(1000);

/// What a client asks the replicas of a node: of which group, and what. The only one has no number.
pub type FrontCall = (Gid, Request<Never>);
/// What it is told.
pub type FrontReply = Reply<Never>;

/// Makes one call. The future is boxed so that the RPC client is compiled here and nowhere else.
#[inline(never)]
fn call(
    peers: &Peers<FrontCall, FrontReply>,
    to: NodeId,
    call: FrontCall,
) -> BoxFuture<'static, Result<FrontReply, CallError>> {
    Box::pin(peers.call(to, call))
}

/// Connections to the nodes of a replicated machine, shared by as many clients as wanted.
pub struct Connections<P> {
    peers: Peers<FrontCall, FrontReply>,
    group: Gid,
    servers: Vec<NodeId>,
    public: PhantomData<fn() -> P>,
}

impl<P> Clone for Connections<P> {
    fn clone(&self) -> Self {
        let (peers, servers) = (self.peers.clone(), self.servers.clone());
        Self { peers, group: self.group, servers, public: PhantomData }
    }
}

impl<P: Public> Connections<P> {
    /// To these servers; dialled when first needed.
    #[must_use]
    pub fn new(
        network: Arc<dyn Network>,
        cluster: u64,
        addrs: BTreeMap<NodeId, Addr>,
        seed: u64,
    ) -> Self {
        Self::of_node(network, (cluster, None), addrs, seed)
    }

    /// The same for a node, which may ask what clients may not.
    #[must_use]
    pub fn of_node(
        network: Arc<dyn Network>,
        (cluster, node): (u64, Option<NodeId>),
        addrs: BTreeMap<NodeId, Addr>,
        seed: u64,
    ) -> Self {
        let servers = addrs.keys().copied().collect();
        let hello = Hello { cluster, node, service: P::SERVICE.to_owned() };
        let patience = |_: &FrontCall| TRY;
        let config = PeersConfig { hello, addrs, bounds: P::BOUNDS, patience, seed };
        let peers = Peers::new(network, config);
        Self { peers, group: Gid::NONE, servers, public: PhantomData }
    }

    /// The same connections, to another group whose members these are. What is not connected yet is
    /// dialled when first needed.
    #[must_use]
    pub fn to_group(&self, group: Gid, addrs: &BTreeMap<NodeId, Addr>) -> Self {
        for (node, addr) in addrs {
            self.peers.set(*node, addr.clone());
        }
        let servers = addrs.keys().copied().collect();
        Self { peers: self.peers.clone(), group, servers, public: PhantomData }
    }
}

impl<P> Connections<P> {
    /// The same connections without the type of their service.
    pub(super) fn untyped(self) -> Connections<()> {
        let Self { peers, group, servers, .. } = self;
        Connections { peers, group, servers, public: PhantomData }
    }

    /// The servers, in order.
    #[must_use]
    pub fn servers(&self) -> &[NodeId] {
        &self.servers
    }

    async fn ask<T>(
        &self,
        server: NodeId,
        request: Request<Never>,
        expected: fn(FrontReply) -> Option<T>,
    ) -> Result<T, CallError> {
        let reply = call(&self.peers, server, (self.group, request)).await?;
        expected(reply).ok_or(CallError::WrongKind)
    }

    /// How this server is doing.
    ///
    /// # Errors
    ///
    /// If it cannot be reached.
    pub async fn status(&self, server: NodeId) -> Result<NodeStatus, CallError> {
        let expected = |reply| if let Reply::Status(it) = reply { Some(*it) } else { None };
        self.ask(server, Request::Inspect, expected).await
    }

    /// The fingerprint of this server's state.
    ///
    /// # Errors
    ///
    /// If it cannot be reached.
    pub async fn digest(&self, server: NodeId) -> Result<Digest, CallError> {
        let expected = |reply| if let Reply::Digest(it) = reply { Some(it) } else { None };
        self.ask(server, Request::Digest, expected).await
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
        let expected = |reply| if let Reply::Taken(it) = reply { Some(it.0) } else { None };
        self.ask(server, Request::Snapshot { covering }, expected).await
    }

    /// A piece of a snapshot of this server; its `total` is 0 if that snapshot is gone there.
    ///
    /// # Errors
    ///
    /// If the server cannot be reached.
    pub async fn piece(&self, server: NodeId, chunk: Chunk) -> Result<Piece, CallError> {
        let expected = |reply| if let Reply::Piece(it) = reply { Some(it) } else { None };
        self.ask(server, Request::Chunk(chunk), expected).await
    }

    /// One try of a clerk: what came of it, and why a server would not talk, if it said so.
    pub async fn attempt(&self, to: NodeId, ask: Ask) -> (Heard, Option<String>) {
        match call(&self.peers, to, (self.group, Request::Ask(ask))).await {
            Ok(reply) => (reply.into(), None),
            Err(CallError::Down(why)) => {
                (Heard::Unreachable, why.map(|refusal| format!(": {refusal}")))
            }
            Err(CallError::TooBig) => (Heard::Refused(Refused::TooLarge), None),
            Err(_) => (Heard::Silence, None),
        }
    }

    /// Ends every connection.
    pub fn close(&self) {
        self.peers.close();
    }
}
