//! Connections to the view service, and a read-only client.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use net::{Addr, CallError, Identity, Network, PeerTransport, Peers, PeersConfig};

use crate::{
    message::{Reply, Request, Status},
    server::{LIMITS, SERVICE},
    view::{SERVICE_NODE, View},
};

/// The timeout of a call to the view service.
///
/// It covers a round trip and two syncs of 300 ms each: a reply may wait for the sync in progress
/// and then for the sync of its own record.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a connection to the view service at `addr`, established on first use.
///
/// The service must identify itself as [`SERVICE_NODE`].
#[must_use]
pub fn connect(
    network: Arc<dyn Network>,
    identity: Identity,
    addr: Addr,
    seed: u64,
) -> Peers<Request, Reply> {
    let config = PeersConfig {
        identity,
        service: SERVICE.to_owned(),
        addrs: BTreeMap::from([(SERVICE_NODE, addr)]),
        limits: LIMITS,
        call_timeout: |_| CALL_TIMEOUT,
        seed,
    };
    Peers::new(network, config)
}

/// A read-only client of the view service. Cheap to clone.
#[derive(Clone)]
pub struct ViewClient {
    peers: Peers<Request, Reply>,
}

impl ViewClient {
    /// Creates a client of the view service at `addr`.
    #[must_use]
    pub fn new(network: Arc<dyn Network>, addr: Addr) -> Self {
        Self::with_identity(network, Identity::client(), addr)
    }

    /// Like [`new`](Self::new), but presents `identity` in the handshake. With
    /// [`Identity::client_of`], no request reaches another cluster.
    #[must_use]
    pub fn with_identity(network: Arc<dyn Network>, identity: Identity, addr: Addr) -> Self {
        Self { peers: connect(network, identity, addr, 0) }
    }

    /// Returns the current view.
    ///
    /// # Errors
    ///
    /// Fails if the service is unreachable; immediately during the reconnect backoff.
    pub async fn get(&self) -> Result<View, CallError> {
        match self.peers.call(SERVICE_NODE, Request::Get).await? {
            Reply::View(view) => Ok(view),
            _ => Err(CallError::UnexpectedReply),
        }
    }

    /// Returns the current view and the status of every known server.
    ///
    /// # Errors
    ///
    /// See [`get`](Self::get).
    pub async fn status(&self) -> Result<Status, CallError> {
        match self.peers.call(SERVICE_NODE, Request::Status).await? {
            Reply::Status(status) => Ok(status),
            _ => Err(CallError::UnexpectedReply),
        }
    }
}
