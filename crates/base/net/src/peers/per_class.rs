//! One connection to each peer for each class of traffic.

use std::sync::Arc;

use protocol::NodeId;
use serde::{Serialize, de::DeserializeOwned};

use super::{ConnectionPool, Peers, PeersConfig};
use crate::{CallError, Network, PeerTransport, RpcService, Server};

/// A class of traffic with its own connection, so that a heartbeat never queues behind a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionClass {
    /// Small and urgent: heartbeats, elections.
    Control,
    /// Calls that may wait long at the peer: forwarded client requests, snapshot chunks. They must
    /// not fill the connection that consensus needs, nor close it by timing out.
    Slow,
    /// All other traffic, such as replication.
    Bulk,
}

/// One connection for each [`ConnectionClass`] and peer, opened on first use.
#[derive(Clone)]
pub struct PerClassTransport<Q, R> {
    control: Peers<Q, R>,
    slow: Peers<Q, R>,
    bulk: Peers<Q, R>,
    classify: fn(&Q) -> ConnectionClass,
}

/// Returns the service name that [`ConnectionClass::Control`] connects to.
fn control_service_name(service: &str) -> String {
    format!("{service}-control")
}

impl<Q, R: DeserializeOwned + Send + 'static> PerClassTransport<Q, R> {
    /// Creates the transport for a service that is mounted with [`Server::mount_per_class`].
    pub fn new(
        network: &Arc<dyn Network>,
        config: PeersConfig<Q>,
        classify: fn(&Q) -> ConnectionClass,
    ) -> Self {
        let PeersConfig { identity, service, addrs, limits, call_timeout, seed } = config;
        let peers = |service, seed| {
            let config = PeersConfig {
                identity: identity.clone(),
                service,
                addrs: addrs.clone(),
                limits,
                call_timeout,
                seed,
            };
            Peers::new(Arc::clone(network), config)
        };

        // Each class gets its own seed, so that their backoff jitter differs.
        Self {
            control: peers(control_service_name(&service), seed),
            slow: peers(service.clone(), seed ^ 2),
            bulk: peers(service, seed ^ 1),
            classify,
        }
    }
}

impl<Q, R> PerClassTransport<Q, R> {
    /// Returns the connections of each class.
    #[must_use]
    pub fn pools(&self) -> [Arc<ConnectionPool>; 3] {
        [&self.control, &self.slow, &self.bulk].map(|peers| Arc::clone(&peers.pool))
    }
}

impl Server {
    /// Serves `service` under `name` to peers that use a [`PerClassTransport`].
    #[must_use]
    pub fn mount_per_class(self, name: &str, service: RpcService) -> Self {
        self.mount(&control_service_name(name), service.clone()).mount(name, service)
    }
}

impl<Q: Serialize + Send + 'static, R: 'static> PeerTransport<Q, R> for PerClassTransport<Q, R> {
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
