//! Whom a server calls: the view service, and its backup.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::Either;
use net::{
    Addr, CallError, ConnectionLimits, ConnectionPool, Network, PeerTransport, Peers, PeersConfig,
    handshake::Hello,
};
use protocol::NodeId;
use viewservice::Server;

use super::PEER_SERVICE;
use crate::{
    config,
    item::Item,
    message::{Reply, Request},
};

/// Returns the RPC timeout for a forward. Giving up before the backup counts as lost would only
/// resend the same bytes.
fn call_timeout(request: &Request) -> Duration {
    let Request::Forward(forward) = request else { return config::forward_timeout(0) };
    config::forward_timeout(forward.items.iter().map(Item::size).sum())
}

/// Connections to current and former backups.
pub(crate) type BackupConnections = Peers<Request, Reply>;

/// Routes a replica's calls to the view service or the backup.
pub(crate) struct ReplicaTransport {
    view_service: Peers<viewservice::Request, viewservice::Reply>,
    pub(crate) backup: BackupConnections,
}

impl ReplicaTransport {
    pub(crate) fn new(
        network: Arc<dyn Network>,
        cluster: u64,
        me: NodeId,
        view_addr: Addr,
        seed: u64,
    ) -> Self {
        let view_service =
            viewservice::client::connect(Arc::clone(&network), cluster, Some(me), view_addr, seed);
        let hello = Hello { cluster, node: Some(me), service: PEER_SERVICE.to_owned() };
        let (addrs, limits) = (BTreeMap::new(), ConnectionLimits::PEER);
        let backup = Peers::new(network, PeersConfig { hello, addrs, limits, call_timeout, seed });
        Self { view_service, backup }
    }
}

impl PeerTransport<Request, Reply> for ReplicaTransport {
    fn call(
        &self,
        to: NodeId,
        request: Request,
    ) -> impl Future<Output = Result<Reply, CallError>> + Send + use<> {
        let call = match request {
            Request::View(request) => Either::Left(self.view_service.call(to, request)),
            request => Either::Right(self.backup.call(to, request)),
        };
        async move {
            match call {
                Either::Left(reply) => reply.await.map(Reply::View),
                Either::Right(reply) => reply.await,
            }
        }
    }
}

/// The incarnation and address behind each node's connection.
#[derive(Default)]
pub(crate) struct AddressBook(BTreeMap<NodeId, Server>);

impl AddressBook {
    /// Points `peers` at `server`. Drops the connection and reconnect backoff of any previous
    /// incarnation.
    pub(crate) fn update(&mut self, peers: &ConnectionPool, server: &Server) {
        let node = server.member.node;
        if self.0.get(&node) != Some(server) {
            peers.remove(node);
            peers.set_addr(node, Addr::from(server.addr.as_str()));
            self.0.insert(node, server.clone());
        }
    }
}
