//! The state that all connections of a gateway share.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use net::Network;
use protocol::ClusterId;
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    sync::OnceCell,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    budget::{Account, ConnectionBudget},
    cut_off::CutOff,
    metrics::Metrics,
    users::Users,
};

/// How long input is discarded after a connection's last reply.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
/// The bytes that are discarded at a time.
const DISCARD_BYTES: usize = 4 << 10;
/// How often a gateway fetches the shard map, and checks that its client has an id.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// What the Redis and the HTTP server have in common.
pub(crate) struct Shared {
    /// `None` if the gateway only monitors.
    pub(crate) store: Option<Store>,
    pub(crate) users: Users,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) budget: Arc<ConnectionBudget>,
    pub(crate) cut_off: CutOff,
    /// Tells connections to finish their running requests and close.
    pub(crate) shutdown: CancellationToken,
    /// Makes `/ready` fail. It is cancelled with `shutdown` at the latest.
    pub(crate) stopping: CancellationToken,
}

/// The cluster whose keys a gateway serves. A gateway can start before its cluster, and connects once
/// the cluster answers.
pub struct Store {
    network: Arc<dyn Network>,
    addrs: String,
    /// The only cluster that the client may use, if that was given.
    expected_cluster: Option<ClusterId>,
    client: OnceCell<cluster::Client>,
}

impl Store {
    /// Names a cluster by some of its nodes, as `HOST:PORT,HOST:PORT,...`.
    pub fn new(network: Arc<dyn Network>, addrs: impl Into<String>) -> Self {
        Self { network, addrs: addrs.into(), expected_cluster: None, client: OnceCell::new() }
    }

    /// Accepts only the nodes of `cluster`, if that is given. Otherwise the gateway takes the cluster of
    /// the first node that answers.
    #[must_use]
    pub fn with_cluster(self, cluster: Option<ClusterId>) -> Self {
        Self { expected_cluster: cluster, ..self }
    }

    /// Returns the cluster id, if it was given or the client has connected. The client stays with that
    /// cluster.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.expected_cluster.or_else(|| self.connected_client()?.store().shardkv().cluster())
    }

    /// Returns the client. After an error, nothing has been sent.
    pub(crate) async fn client(&self) -> Result<&cluster::Client, cluster::Error> {
        if let Some(client) = self.connected_client() {
            return Ok(client);
        }
        // Callers do not wait for each other, or the last one would wait for the sum of all timeouts.
        let network = Arc::clone(&self.network);
        let connect = cluster::Client::connect_to(network, &self.addrs, self.expected_cluster);
        let client = Box::pin(connect).await?;
        Ok(self.client.get_or_init(|| async { client }).await)
    }

    /// Connects the client, and keeps it supplied with an id and the current shard map. Never returns.
    ///
    /// Both come from the shardmaster. Without them, a gateway that was idle when the shardmaster failed
    /// could serve no group, just when the users of the failed nodes turn to it.
    pub(crate) async fn keep_client_ready(&self) {
        loop {
            // After an error, the next round or the next request tries again.
            if let Ok(client) = self.client().await {
                let client = client.store().shardkv();
                // Opening a request makes the client fetch an id, if it has none. The request is never sent.
                if client.latest_map().await.is_ok()
                    && let Ok(unused) = client.open_request().await
                {
                    client.close_request(unused);
                }
            }
            sleep(REFRESH_INTERVAL).await;
        }
    }

    /// Returns the client, if it is connected.
    pub(crate) fn connected_client(&self) -> Option<&cluster::Client> {
        self.client.get()
    }
}

/// Discards a connection's input after its last reply. Closing with unread input would reset the
/// connection, and a client that is still sending would not see that reply.
pub(crate) async fn linger(
    input: impl AsyncRead + Unpin,
    account: &Account,
    shutdown: &CancellationToken,
) {
    shutdown.run_until_cancelled(timeout(LINGER_TIMEOUT, discard(input, account))).await;
}

/// Discards `input` until it ends or fails.
pub(crate) async fn discard(mut input: impl AsyncRead + Unpin, account: &Account) {
    let mut buffer = vec![0; DISCARD_BYTES];
    while let Ok(count @ 1..) = input.read(&mut buffer).await {
        account.pace(count).await;
    }
}

/// The two addresses of a connection.
#[derive(Clone, Copy)]
pub(crate) struct Endpoints {
    pub(crate) peer: SocketAddr,
    pub(crate) local: SocketAddr,
}
