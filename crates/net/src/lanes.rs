//! Separate connections to each peer, so that a heartbeat never queues behind a snapshot.

use std::sync::Arc;

use protocol::NodeId;
use serde::{Serialize, de::DeserializeOwned};

use crate::{CallError, Calls, Hello, Mount, Network, Peers, PeersConfig, Server};

/// Which connection a request takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Small and urgent: heartbeats, elections.
    Control,
    /// Calls that may wait long at the peer: forwarded client requests, snapshot chunks. They must
    /// not fill the connection that consensus needs, nor close it by timing out.
    Slow,
    /// Everything else.
    Bulk,
}

/// One connection for each [`Lane`] and peer, opened on first use.
#[derive(Clone)]
pub struct Lanes<Q, R> {
    control: Peers<Q, R>,
    slow: Peers<Q, R>,
    bulk: Peers<Q, R>,
    choose: fn(&Q) -> Lane,
}

/// The name of the service behind [`Lane::Control`].
fn control(service: &str) -> String {
    format!("{service}-control")
}

impl<Q, R: DeserializeOwned + Send + 'static> Lanes<Q, R> {
    /// Connections to each peer of a service that is mounted with [`Server::lanes`].
    pub fn new(network: &Arc<dyn Network>, config: PeersConfig<Q>, choose: fn(&Q) -> Lane) -> Self {
        let PeersConfig { hello, addrs, bounds, patience, seed } = config;
        let peers = |service, seed| {
            let (hello, addrs) = (Hello { service, ..hello.clone() }, addrs.clone());
            let config = PeersConfig { hello, addrs, bounds, patience, seed };
            Peers::new(Arc::clone(network), config)
        };
        let control = peers(control(&hello.service), seed);
        let slow = peers(hello.service.clone(), seed ^ 2);
        Self { control, slow, bulk: peers(hello.service.clone(), seed ^ 1), choose }
    }
}

impl Server {
    /// Serves `mount` under `name`, for peers that call it over [`Lanes`].
    #[must_use]
    pub fn lanes(self, name: &str, mount: Mount) -> Self {
        self.mount(&control(name), mount.clone()).mount(name, mount)
    }
}

impl<Q: Serialize + Send + 'static, R: 'static> Calls<Q, R> for Lanes<Q, R> {
    fn call(
        &self,
        to: NodeId,
        request: Q,
    ) -> impl Future<Output = Result<R, CallError>> + Send + use<Q, R> {
        match (self.choose)(&request) {
            Lane::Control => self.control.call(to, request),
            Lane::Slow => self.slow.call(to, request),
            Lane::Bulk => self.bulk.call(to, request),
        }
    }
}
