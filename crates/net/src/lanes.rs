//! Separate connections to each peer, so that a heartbeat never queues behind a snapshot.

use std::sync::Arc;

use protocol::NodeId;
use serde::{Serialize, de::DeserializeOwned};

use crate::{CallError, Hello, Network, PeerTransport, Peers, PeersConfig, RpcService, Server};

/// A class of traffic with its own connection, so that a heartbeat never queues behind a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionClass {
    /// Small and urgent: heartbeats, elections.
    Control,
    /// Calls that may wait long at the peer: forwarded client requests, snapshot chunks. They must
    /// not fill the connection that consensus needs, nor close it by timing out.
    Slow,
    /// Everything else.
    Bulk,
}

/// One connection for each [`ConnectionClass`] and peer, opened on first use.
#[derive(Clone)]
pub struct ClassifiedTransport<Q, R> {
    control: Peers<Q, R>,
    slow: Peers<Q, R>,
    bulk: Peers<Q, R>,
    classify: fn(&Q) -> ConnectionClass,
}

/// Returns the service name that [`ConnectionClass::Control`] connects to.
fn control_service_name(service: &str) -> String {
    format!("{service}-control")
}

impl<Q, R: DeserializeOwned + Send + 'static> ClassifiedTransport<Q, R> {
    /// Creates the transport for a service that is mounted with [`Server::mount_classified`].
    pub fn new(
        network: &Arc<dyn Network>,
        config: PeersConfig<Q>,
        classify: fn(&Q) -> ConnectionClass,
    ) -> Self {
        let PeersConfig { hello, addrs, limits, call_timeout, seed } = config;
        let peers = |service, seed| {
            let (hello, addrs) = (Hello { service, ..hello.clone() }, addrs.clone());
            let config = PeersConfig { hello, addrs, limits, call_timeout, seed };
            Peers::new(Arc::clone(network), config)
        };
        let control = peers(control_service_name(&hello.service), seed);
        let slow = peers(hello.service.clone(), seed ^ 2);
        Self { control, slow, bulk: peers(hello.service.clone(), seed ^ 1), classify }
    }
}

impl Server {
    /// Serves `service` under `name` to peers that use a [`ClassifiedTransport`].
    #[must_use]
    pub fn mount_classified(self, name: &str, service: RpcService) -> Self {
        self.mount(&control_service_name(name), service.clone()).mount(name, service)
    }
}

impl<Q: Serialize + Send + 'static, R: 'static> PeerTransport<Q, R> for ClassifiedTransport<Q, R> {
    fn call(
        &self,
        to: NodeId,
        request: Q,
    ) -> impl Future<Output = Result<R, CallError>> + Send + use<Q, R> {
        match (self.classify)(&request) {
            ConnectionClass::Control => self.control.call(to, request),
            ConnectionClass::Slow => self.slow.call(to, request),
            ConnectionClass::Bulk => self.bulk.call(to, request),
        }
    }
}
