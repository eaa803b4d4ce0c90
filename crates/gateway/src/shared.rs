//! The state that all connections of a gateway share.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use net::Network;
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    sync::OnceCell,
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use crate::{
    budget::{Account, Budget},
    metrics::Metrics,
    users::Users,
};

/// How long input is discarded after a connection's last reply.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
/// The bytes that are discarded at a time.
const LINGER_READ_BYTES: usize = 4 << 10;

/// What the Redis and the HTTP server have in common.
pub(crate) struct Shared {
    /// `None` if the gateway only monitors.
    pub(crate) store: Option<Store>,
    pub(crate) users: Users,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) budget: Arc<Budget>,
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
        if let Some(client) = self.connected_client() {
            return Ok(client);
        }
        // Callers do not wait for each other, or the last one would wait for the sum of all timeouts.
        let connect = cluster::Client::connect_over(Arc::clone(&self.network), &self.addrs);
        let client = Box::pin(connect).await?;
        Ok(self.client.get_or_init(|| async { client }).await)
    }

    /// Returns the client, if an earlier request has connected it.
    pub(crate) fn connected_client(&self) -> Option<&cluster::Client> {
        self.client.get()
    }
}

/// Discards a connection's input after its last reply. Closing with unread input would reset the
/// connection, and a client that is still sending would not see that reply.
pub(crate) async fn linger(
    mut input: impl AsyncRead + Unpin,
    account: &Account,
    shutdown: &CancellationToken,
) {
    let mut buffer = vec![0; LINGER_READ_BYTES];
    let discard = async {
        while let Ok(count @ 1..) = input.read(&mut buffer).await {
            account.pace(count).await;
        }
    };
    shutdown.run_until_cancelled(timeout(LINGER_TIMEOUT, discard)).await;
}

/// The two addresses of a connection.
#[derive(Clone, Copy)]
pub(crate) struct Endpoints {
    pub(crate) peer: SocketAddr,
    pub(crate) local: SocketAddr,
}
