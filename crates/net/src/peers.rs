//! Outgoing connections, opened on demand and reopened after failures.
//!
//! ```text
//!          call                 handshake
//!   Down ────────▶ Connecting ─────────────▶ Up
//!    ▲                 │ failed              │ lost, or three consecutive timeouts
//!    └──── backoff ◀───┴─────────────────────┘
//! ```
//!
//! A call to a peer that is down fails immediately, so that the core can react. It also starts a
//! connection attempt if the backoff has elapsed. Calls wait for an attempt only if none has failed
//! since the last stable connection, because it is then likely to succeed.

use std::{
    collections::BTreeMap,
    marker::PhantomData,
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::{TryFutureExt, future::BoxFuture};
use protocol::{NodeId, Rng};
use serde::{Serialize, de::DeserializeOwned};
use tarpc::client::RpcError;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout, timeout_at},
};

use crate::{
    Addr, CallError, ConnectionLimits, Network, PeerStatus, PeerTransport,
    codec::{Decode, Incoming, Outgoing},
    context_until,
    handshake::{self, ConnectionRefusal, HandshakeError, Hello},
    limits::{CONNECT_TIMEOUT, MAX_CONSECUTIVE_TIMEOUTS},
    peer::{ClientConnection, Peer, PeerState, lock},
};

/// The configuration of [`Peers`].
pub struct PeersConfig<Q> {
    /// The handshake message, which names the caller and the service.
    pub hello: Hello,
    /// The initial addresses. [`ConnectionPool::set_addr`] adds or changes one.
    pub addrs: BTreeMap<NodeId, Addr>,
    /// The connection limits, which should match those of the service.
    pub limits: ConnectionLimits,
    /// Returns the timeout for a request.
    pub call_timeout: fn(&Q) -> Duration,
    /// The seed for backoff jitter.
    pub seed: u64,
}

/// Connections to the other nodes for one service. Cheap to clone; when the last clone is dropped,
/// every connection ends.
pub struct Peers<Q, R> {
    pool: Arc<ConnectionPool>,
    call_timeout: fn(&Q) -> Duration,
    reply: PhantomData<fn() -> R>,
}

/// The part of [`Peers`] that does not depend on the message types. Dropping it closes every
/// connection, also those with calls in flight.
pub struct ConnectionPool {
    shared: Arc<Shared>,
}

struct Shared {
    network: Arc<dyn Network>,
    hello: Hello,
    limits: ConnectionLimits,
    decode: Decode,
    table: Mutex<PeerTable>,
}

struct PeerTable {
    peers: BTreeMap<NodeId, Peer>,
    rng: Rng,
    is_closed: bool,
}

/// The connection for a new call: open, being opened, or unavailable.
enum Route {
    Up(Arc<ClientConnection>),
    Wait(oneshot::Receiver<Arc<ClientConnection>>),
    Down(Option<ConnectionRefusal>),
}

impl<Q, R: DeserializeOwned + Send + 'static> Peers<Q, R> {
    /// Creates the set of peers. Each connection is opened by its first call.
    pub fn new(network: Arc<dyn Network>, config: PeersConfig<Q>) -> Self {
        let PeersConfig { hello, addrs, limits, call_timeout, seed } = config;
        let table = Mutex::new(PeerTable::new(addrs, seed));
        let decode = Incoming::decode::<R>;
        let shared = Arc::new(Shared { network, hello, limits, decode, table });
        Self { pool: Arc::new(ConnectionPool { shared }), call_timeout, reply: PhantomData }
    }
}

impl PeerTable {
    fn new(addrs: BTreeMap<NodeId, Addr>, seed: u64) -> Self {
        let peers = addrs.into_iter().map(|(node, addr)| (node, Peer::new(addr))).collect();
        Self { peers, rng: Rng::new(seed), is_closed: false }
    }
}

impl<Q, R> Clone for Peers<Q, R> {
    fn clone(&self) -> Self {
        Self { pool: Arc::clone(&self.pool), ..*self }
    }
}

impl<Q, R> std::ops::Deref for Peers<Q, R> {
    type Target = ConnectionPool;

    fn deref(&self) -> &ConnectionPool {
        &self.pool
    }
}

impl<Q: Serialize + Send + 'static, R: 'static> PeerTransport<Q, R> for Peers<Q, R> {
    fn call(
        &self,
        to: NodeId,
        request: Q,
    ) -> impl Future<Output = Result<R, CallError>> + Send + use<Q, R> {
        let call_timeout = (self.call_timeout)(&request);
        self.pool.send(to, Outgoing::new(request), call_timeout).map_ok(Incoming::downcast)
    }
}

impl ConnectionPool {
    /// Sets the address of `node`, and closes any connection to its old address.
    pub fn set_addr(&self, node: NodeId, addr: Addr) {
        let mut table = lock(&self.shared.table);
        if table.peers.get(&node).is_some_and(|peer| peer.addr == addr) {
            return;
        }
        if let Some(old) = table.peers.insert(node, Peer::new(addr)) {
            old.close();
        }
    }

    /// Removes `node` and closes its connection.
    pub fn remove(&self, node: NodeId) {
        if let Some(old) = lock(&self.shared.table).peers.remove(&node) {
            old.close();
        }
    }

    /// Returns the connection state of each peer.
    #[must_use]
    pub fn status(&self) -> BTreeMap<NodeId, PeerStatus> {
        lock(&self.shared.table).peers.iter().map(|(node, peer)| (*node, peer.status())).collect()
    }

    /// Closes all connections and aborts all connection attempts. Later calls fail.
    pub fn close(&self) {
        let mut table = lock(&self.shared.table);
        table.is_closed = true;
        for (_, peer) in std::mem::take(&mut table.peers) {
            peer.close();
        }
    }

    /// Sends a request. The future is boxed so that it is not compiled again in each calling crate.
    fn send(
        &self,
        to: NodeId,
        request: Outgoing,
        call_timeout: Duration,
    ) -> BoxFuture<'static, Result<Incoming, CallError>> {
        let deadline = Instant::now() + call_timeout;
        let shared = Arc::clone(&self.shared);
        let route = shared.route(to);
        Box::pin(async move {
            let connection = match route {
                Route::Up(connection) => connection,
                Route::Wait(connected) => match timeout_at(deadline, connected).await {
                    Ok(Ok(connection)) => connection,
                    Ok(Err(_)) => return Err(CallError::NotConnected(shared.refusal(to))),
                    Err(_) => return Err(CallError::NotConnected(None)),
                },
                Route::Down(reason) => return Err(CallError::NotConnected(reason)),
            };
            // tarpc enforces the deadline only after it has sent the request, which never happens
            // if the peer has stopped reading.
            let call = connection.client.call(context_until(deadline.into_std()), request);
            let result =
                timeout_at(deadline, call).await.unwrap_or(Err(RpcError::DeadlineExceeded));
            shared.on_call_result(to, &connection, result)
        })
    }
}

impl Shared {
    fn refusal(&self, node: NodeId) -> Option<ConnectionRefusal> {
        lock(&self.table).peers.get(&node).and_then(Peer::refusal)
    }

    /// Converts the result of a call, and closes the connection if it appears to be dead.
    fn on_call_result(
        &self,
        to: NodeId,
        connection: &Arc<ClientConnection>,
        result: Result<Incoming, RpcError>,
    ) -> Result<Incoming, CallError> {
        let error = match result {
            Ok(reply) => {
                if connection.consecutive_timeouts.load(Relaxed) != 0 {
                    connection.consecutive_timeouts.store(0, Relaxed);
                }
                return Ok(reply);
            }
            Err(RpcError::Send(_)) => CallError::TooLarge,
            Err(RpcError::Server(error)) => CallError::Remote(error.detail),
            Err(RpcError::Shutdown | RpcError::Channel(_)) => CallError::ConnectionLost,
            Err(RpcError::DeadlineExceeded) => CallError::TimedOut,
        };
        let should_close = match error {
            CallError::TimedOut => {
                connection.consecutive_timeouts.fetch_add(1, Relaxed) + 1
                    >= MAX_CONSECUTIVE_TIMEOUTS
            }
            CallError::ConnectionLost => true,
            _ => false,
        };
        if should_close {
            self.disconnect(to, connection);
        }
        Err(error)
    }

    /// Closes `connection` and marks the peer as down, unless another call has already done so.
    fn disconnect(&self, node: NodeId, connection: &Arc<ClientConnection>) {
        connection.close();
        let mut table = lock(&self.table);
        let PeerTable { peers, rng, .. } = &mut *table;
        let Some(peer) = peers.get_mut(&node) else { return };
        if matches!(&peer.state, PeerState::Up(current) if Arc::ptr_eq(current, connection)) {
            peer.on_disconnected(connection, rng);
        }
    }

    fn route(self: &Arc<Self>, to: NodeId) -> Route {
        let mut table = lock(&self.table);
        let PeerTable { peers, rng, is_closed } = &mut *table;
        let Some(peer) = peers.get_mut(&to).filter(|_| !*is_closed) else {
            return Route::Down(None);
        };
        if let PeerState::Up(connection) = &peer.state {
            if !connection.is_closed() {
                return Route::Up(Arc::clone(connection));
            }
            // Nothing has been sent yet, so this call can still use a new connection.
            let connection = Arc::clone(connection);
            connection.close();
            peer.on_disconnected(&connection, rng);
        }
        let is_first_attempt = peer.failures == 0;
        if matches!(&peer.state, PeerState::Down { retry_at } if *retry_at <= Instant::now()) {
            let connect = Arc::clone(self).connect(to, peer.addr.clone());
            let task = tokio::spawn(connect).abort_handle();
            peer.state = PeerState::Connecting { task, waiters: Vec::new() };
        }
        match &mut peer.state {
            PeerState::Connecting { waiters, .. } if is_first_attempt => {
                let (sender, receiver) = oneshot::channel();
                waiters.push(sender);
                Route::Wait(receiver)
            }
            _ => Route::Down(peer.refusal()),
        }
    }

    /// Makes one attempt to connect to `node`.
    async fn connect(self: Arc<Self>, node: NodeId, addr: Addr) {
        let connected = timeout(CONNECT_TIMEOUT, async {
            let mut stream = self.network.connect(&addr).await?;
            let remote = handshake::client_handshake(&mut stream, &self.hello).await?;
            // Another node may have taken over the address.
            if remote == node { Ok(stream) } else { Err(HandshakeError::UnexpectedPeer) }
        })
        .await
        .unwrap_or_else(|_| Err(HandshakeError::Io(std::io::ErrorKind::TimedOut.into())));

        let mut table = lock(&self.table);
        let PeerTable { peers, rng, .. } = &mut *table;
        let Some(peer) = peers.get_mut(&node).filter(|peer| peer.addr == addr) else { return };
        match connected {
            Ok(stream) => {
                peer.on_connected(Arc::new(ClientConnection::new(stream, self.limits, self.decode)))
            }
            Err(error) => {
                tracing::debug!(%node, %addr, %error, "cannot connect to peer");
                peer.on_connect_failed(error, rng);
            }
        }
    }
}

impl Drop for ConnectionPool {
    fn drop(&mut self) {
        self.close();
    }
}
