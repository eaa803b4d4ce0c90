//! Whom a server calls: the view service, and its backup.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::Either;
use net::{Addr, Bounds, CallError, Calls, Network, Peers, PeersConfig, Pool, hello::Hello};
use protocol::NodeId;
use viewservice::Server;

use super::PEER_SERVICE;
use crate::{
    config,
    item::Item,
    message::{Reply, Request},
};

/// How long a backup's answer is waited for: as long as until the backup counts as lost. Whoever
/// gave up earlier would only send the same bytes again.
fn patience(request: &Request) -> Duration {
    let Request::Forward(forward) = request else { return config::patience(0) };
    config::patience(forward.items.iter().map(Item::bytes).sum())
}

/// Connections to whoever is backup.
pub(crate) type Backups = Peers<Request, Reply>;

/// Whom a server calls.
pub(crate) struct Ways {
    view: Peers<viewservice::Request, viewservice::Reply>,
    pub(crate) backup: Backups,
}

impl Ways {
    pub(crate) fn new(
        network: Arc<dyn Network>,
        cluster: u64,
        me: NodeId,
        view: Addr,
        seed: u64,
    ) -> Self {
        let view = viewservice::client::calls(Arc::clone(&network), cluster, Some(me), view, seed);
        let hello = Hello { cluster, node: Some(me), service: PEER_SERVICE.to_owned() };
        let (addrs, bounds) = (BTreeMap::new(), Bounds::PEER);
        let backup = Peers::new(network, PeersConfig { hello, addrs, bounds, patience, seed });
        Self { view, backup }
    }
}

impl Calls<Request, Reply> for Ways {
    fn call(
        &self,
        to: NodeId,
        request: Request,
    ) -> impl Future<Output = Result<Reply, CallError>> + Send + use<> {
        let way = match request {
            Request::View(request) => Either::Left(self.view.call(to, request)),
            request => Either::Right(self.backup.call(to, request)),
        };
        async move {
            match way {
                Either::Left(answer) => answer.await.map(Reply::View),
                Either::Right(answer) => answer.await,
            }
        }
    }
}

/// Which life of each server the connections lead to.
#[derive(Default)]
pub(crate) struct Book(BTreeMap<NodeId, Server>);

impl Book {
    /// `server` is wanted. Whatever is known of an earlier life of it, a connection or the pause
    /// after one that was lost, is of no use.
    pub(crate) fn want(&mut self, peers: &Pool, server: &Server) {
        let node = server.member.node;
        if self.0.get(&node) != Some(server) {
            peers.remove(node);
            peers.set(node, Addr::from(server.addr.as_str()));
            self.0.insert(node, server.clone());
        }
    }
}
