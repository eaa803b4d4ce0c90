//! The state that all connections of a gateway share.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use net::Network;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

use crate::{metrics::Metrics, users::Users};

/// What the Redis and the HTTP server have in common.
pub(crate) struct Shared {
    /// `None` if the gateway only monitors.
    pub(crate) store: Option<Store>,
    pub(crate) users: Users,
    pub(crate) metrics: Metrics,
    /// Tells connections to finish their running requests and close.
    pub(crate) shutdown: CancellationToken,
}

/// The cluster whose keys a gateway serves. It is connected on first use, so a gateway can start
/// before its cluster.
pub struct Store {
    network: Arc<dyn Network>,
    addrs: String,
    client: OnceCell<cluster::Client>,
}

impl Store {
    /// Names a cluster by some of its nodes, as `HOST:PORT,HOST:PORT,...`.
    pub fn new(network: Arc<dyn Network>, addrs: impl Into<String>) -> Self {
        Self { network, addrs: addrs.into(), client: OnceCell::new() }
    }

    /// Returns the client. After an error, nothing has been sent.
    pub(crate) async fn client(&self) -> Result<&cluster::Client, cluster::Error> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        // Callers do not wait for each other, or the last one would wait for the sum of all timeouts.
        let connect = cluster::Client::connect_over(Arc::clone(&self.network), &self.addrs);
        let client = Box::pin(connect).await?;
        Ok(self.client.get_or_init(|| async { client }).await)
    }
}

/// Locks `mutex`. A panic ends the process, so poisoning needs no handling.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The two addresses of a connection.
#[derive(Clone, Copy)]
pub(crate) struct Endpoints {
    pub(crate) peer: SocketAddr,
    pub(crate) local: SocketAddr,
}
