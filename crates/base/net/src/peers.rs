//! Outgoing connections, opened on demand and reopened after failures.
//!
//! ```text
//!          call                 handshake
//!   Down ────────▶ Connecting ─────────────▶ Up
//!    ▲                 │ failed              │ lost, or three consecutive timeouts
//!    └──── backoff ◀───┴─────────────────────┘
//! ```
//!
//! A call to a peer that is down starts a connection attempt if the backoff has elapsed. Calls wait
//! for the first attempt, which is likely to succeed. Once an attempt has failed, they fail
//! immediately while the peer is down, so that the caller can try another node. The exception is
//! a peer that has refused the connection: it may have restarted, and otherwise refuses again at
//! once, so calls wait for the next attempt too. If a peer calls this node, it is back, and its
//! backoff ends.
//!
//! An attempt that exceeds [`CONNECT_TIMEOUT`] counts as failed, so that a new one starts soon
//! after a partition heals. But one such overdue attempt per peer keeps running, because a slow
//! name server or link makes every attempt overdue. The first attempt to succeed ends the other.

mod connection;
mod peer;
mod per_class;

use std::{collections::BTreeMap, io, marker::PhantomData, pin::pin, sync::Arc, time::Duration};

use futures_util::{TryFutureExt, future::BoxFuture};
use parking_lot::Mutex;
use protocol::{NodeId, Rng};
use serde::{Serialize, de::DeserializeOwned};
use tarpc::client::RpcError;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout, timeout_at},
};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    Addr, CallError, ConnectError, Connection, ConnectionLimits, Denied, Identity, Network,
    PeerTransport, Retries,
    codec::{Decode, Incoming, Outgoing, REPLY_TOO_LARGE},
    context_until,
    dial::dial,
    handshake::{HandshakeError, NodeInfo},
    keepalive::{Ping, TypedPing},
    limits::{CONNECT_TIMEOUT, LONG_CALL_THRESHOLD, MAX_ATTEMPT_TIMEOUT, OVERDUE_CONNECT_TIMEOUT},
    rpc::attempt_timeout,
};
use connection::{CallLimits, ClientConnection};
pub use peer::PeerStatus;
use peer::{Peer, PeerState};
pub use per_class::{ConnectionClass, PerClassTransport};

/// The configuration of [`Peers`].
pub struct PeersConfig<Q> {
    /// The identity of the caller.
    pub identity: Identity,
    /// The name of the service.
    pub service: String,
    /// The initial addresses. [`ConnectionPool::set_addr`] adds or changes one.
    pub addrs: BTreeMap<NodeId, Addr>,
    /// The connection limits, which should match those of the service.
    pub limits: ConnectionLimits,
    /// Returns the timeout for a request.
    pub call_timeout: fn(&Q) -> Duration,
    /// The seed for backoff jitter.
    pub seed: u64,
}

/// Connections to the other nodes for one service, with request type `Q` and reply type `R`.
///
/// Cheap to clone. Dropping the last clone closes every connection.
pub struct Peers<Q, R> {
    pool: Arc<ConnectionPool>,
    call_timeout: fn(&Q) -> Duration,
    /// See [`with_min_timeout`](Self::with_min_timeout).
    min_timeout: Duration,
    ping: Option<Arc<dyn Ping>>,
    reply: PhantomData<fn() -> R>,
}

/// The part of [`Peers`] that does not depend on the message types. Dropping it closes every
/// connection, including those with calls in flight.
pub struct ConnectionPool {
    shared: Arc<Shared>,
}

struct Shared {
    network: Arc<dyn Network>,
    identity: Identity,
    service: String,
    limits: ConnectionLimits,
    decode: Decode,
    table: Mutex<PeerTable>,
}

struct PeerTable {
    peers: BTreeMap<NodeId, Peer>,
    rng: Rng,
    is_closed: bool,
    /// Whether any connection attempt has ever succeeded.
    has_connected: bool,
}

/// The connection for a new call: open, being opened, or unavailable.
enum Route {
    Up(Arc<ClientConnection>),
    Wait(oneshot::Receiver<Arc<ClientConnection>>),
    Down(Option<Arc<ConnectError>>),
}

impl<Q, R: DeserializeOwned + Send + 'static> Peers<Q, R> {
    /// Creates the set of peers. Each connection is opened by its first call.
    pub fn new(network: Arc<dyn Network>, config: PeersConfig<Q>) -> Self {
        let PeersConfig { identity, service, addrs, limits, call_timeout, seed } = config;
        let shared = Arc::new(Shared {
            network,
            identity,
            service,
            limits,
            decode: Incoming::decode::<R>,
            table: Mutex::new(PeerTable::new(addrs, seed)),
        });
        Self {
            pool: Arc::new(ConnectionPool { shared }),
            call_timeout,
            min_timeout: Duration::ZERO,
            ping: None,
            reply: PhantomData,
        }
    }

    /// Returns the same peers, with connections of their own.
    #[must_use]
    pub fn reopen(&self) -> Self {
        self.reopen_as(self.identity().clone())
    }

    /// Like [`reopen`](Self::reopen), but the new connections present `identity`.
    #[must_use]
    pub fn reopen_as(&self, identity: Identity) -> Self {
        let shared = &self.pool.shared;
        let mut table = shared.table.lock();
        let config = PeersConfig {
            identity,
            service: shared.service.clone(),
            addrs: table.peers.iter().map(|(node, peer)| (*node, peer.addr.clone())).collect(),
            limits: shared.limits,
            call_timeout: self.call_timeout,
            seed: table.rng.next_u64(),
        };
        Self::new(Arc::clone(&shared.network), config)
    }
}

impl PeerTable {
    fn new(addrs: BTreeMap<NodeId, Addr>, seed: u64) -> Self {
        let peers = addrs.into_iter().map(|(node, addr)| (node, Peer::new(addr))).collect();
        Self { peers, rng: Rng::new(seed), is_closed: false, has_connected: false }
    }
}

impl<Q, R> Peers<Q, R> {
    /// Lets each single [call](PeerTransport::call) wait for at least `timeout`, up to
    /// [`MAX_ATTEMPT_TIMEOUT`]. The connections stay the same.
    #[must_use]
    pub fn with_min_timeout(self, timeout: Duration) -> Self {
        Self { min_timeout: timeout.min(MAX_ATTEMPT_TIMEOUT), ..self }
    }
}

impl<Q, R> Clone for Peers<Q, R> {
    fn clone(&self) -> Self {
        Self { pool: Arc::clone(&self.pool), ping: self.ping.clone(), ..*self }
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
        let timeout = (self.call_timeout)(&request).max(self.min_timeout);
        let limits = CallLimits { timeout, is_extended: false, give_up_at: None, ping: None };
        self.pool.send(to, Outgoing::new(request), limits).map_ok(Incoming::downcast)
    }
}

impl<Q: Serialize + Send + 'static, R: 'static> Peers<Q, R> {
    /// Lets an [attempt](Self::attempt) outlast its timeout while the server's reply to `ping` is healthy,
    /// up to [`MAX_ATTEMPT_TIMEOUT`]. Such a server is only slow, and a retry would add to its work.
    ///
    /// The caller must leave one of the connection's requests in flight free for the ping.
    #[must_use]
    pub fn with_keepalive(
        self,
        ping: impl Fn() -> Q + Send + Sync + 'static,
        is_healthy: fn(R) -> bool,
    ) -> Self {
        Self { ping: Some(Arc::new(TypedPing { request: ping, is_healthy })), ..self }
    }

    /// Makes one attempt of an operation, with the [`attempt_timeout`] for a request of `bytes`.
    ///
    /// # Errors
    ///
    /// If the call fails or the operation's time ends. The cause is also recorded in `retries`.
    pub async fn attempt(
        &self,
        to: NodeId,
        request: Q,
        bytes: usize,
        retries: &mut Retries,
    ) -> Result<R, CallError> {
        let base = (self.call_timeout)(&request);
        let timeout = attempt_timeout(base, bytes, retries.timeouts);
        let limits = CallLimits {
            timeout,
            is_extended: timeout > base,
            give_up_at: Some(retries.deadline()),
            ping: self.ping.clone(),
        };

        let result = self.pool.send(to, Outgoing::new(request), limits).await;
        self.pool.record_attempt(to, result.as_ref().err(), retries);
        result.map(Incoming::downcast)
    }
}

impl ConnectionPool {
    /// Notes in `retries` how an attempt at `to` has ended. `error` is `None` if it has succeeded.
    fn record_attempt(&self, to: NodeId, error: Option<&CallError>, retries: &mut Retries) {
        let Some(error) = error else {
            retries.causes.remove(&to);
            return;
        };

        match error {
            CallError::TimedOut => retries.timeouts += 1,
            CallError::Remote(text) if text.starts_with(REPLY_TOO_LARGE) => {
                retries.is_reply_too_large = true;
            }
            CallError::Denied(denied) => {
                retries.refusal = Some(crate::ClientError::Denied(*denied));
            }
            _ => {}
        }

        let cause = match (error, self.shared.table.lock().peers.get(&to)) {
            (CallError::NotConnected(Some(error)), _) => error.to_string(),
            (_, Some(peer)) => format!("{}: {error}", peer.addr),
            (_, None) => format!("{to}: {error}"),
        };
        retries.set_cause(to, cause);
    }

    /// Returns whether waiting cannot help: no address has ever worked, and each has failed
    /// [permanently](ConnectError::is_permanent).
    #[must_use]
    pub fn is_misconfigured(&self) -> bool {
        let table = self.shared.table.lock();
        let is_wrong = |peer: &Peer| {
            matches!(peer.state, PeerState::Down { .. })
                && peer.last_error.as_ref().is_some_and(|error| error.is_permanent())
        };
        !table.has_connected && !table.peers.is_empty() && table.peers.values().all(is_wrong)
    }

    /// Returns the address and cause for each peer whose last connection attempt failed.
    #[must_use]
    pub fn connect_errors(&self) -> Vec<String> {
        let table = self.shared.table.lock();
        table
            .peers
            .values()
            .filter_map(|peer| Some(peer.last_error.as_ref()?.to_string()))
            .collect()
    }

    /// Returns the address of `node`, and the cause if the last connection attempt has failed.
    #[must_use]
    pub fn peer(&self, node: NodeId) -> Option<(Addr, Option<Arc<ConnectError>>)> {
        let table = self.shared.table.lock();
        table.peers.get(&node).map(|peer| (peer.addr.clone(), peer.last_error.clone()))
    }

    /// Sets the address of `node`, and closes any connection to its old address.
    pub fn set_addr(&self, node: NodeId, addr: Addr) {
        let mut table = self.shared.table.lock();
        if table.peers.get(&node).is_some_and(|peer| peer.addr == addr) {
            return;
        }
        if let Some(old) = table.peers.insert(node, Peer::new(addr)) {
            old.close();
        }
    }

    /// Connects to whichever node is at `addr`, and returns its id, under which it can then be called.
    ///
    /// The calls use this very connection, so `addr` may be a balancer that chooses another node each
    /// time.
    ///
    /// # Errors
    ///
    /// If the connection fails, or takes longer than `time_limit`.
    pub async fn connect_to_any(
        &self,
        addr: &Addr,
        time_limit: Duration,
    ) -> Result<NodeId, HandshakeError> {
        let opened = timeout(time_limit, self.shared.open(addr, None)).await;
        let (stream, info) = opened.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;

        self.set_addr(info.node, addr.clone());
        self.shared.on_connect_result(info.node, addr.clone(), Ok(stream));
        Ok(info.node)
    }

    /// Returns the identity of the caller.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.shared.identity
    }

    /// Removes `node` and closes its connection.
    pub fn remove(&self, node: NodeId) {
        if let Some(old) = self.shared.table.lock().peers.remove(&node) {
            old.close();
        }
    }

    /// Returns the connection state of each peer.
    #[must_use]
    pub fn status(&self) -> BTreeMap<NodeId, PeerStatus> {
        self.shared.table.lock().peers.iter().map(|(node, peer)| (*node, peer.status())).collect()
    }

    /// Closes all connections and aborts all connection attempts. Later calls fail.
    pub fn close(&self) {
        let mut table = self.shared.table.lock();
        table.is_closed = true;
        for peer in std::mem::take(&mut table.peers).into_values() {
            peer.close();
        }
    }

    /// Sends a request. The future is boxed so that it is not compiled again in each calling crate.
    fn send(
        &self,
        to: NodeId,
        request: Outgoing,
        limits: CallLimits,
    ) -> BoxFuture<'static, Result<Incoming, CallError>> {
        let sent_at = Instant::now();
        let deadline = sent_at + limits.timeout;
        // tarpc reads the system's clock, which may be ahead if tokio's is paused.
        let lag = sent_at.into_std().elapsed();
        let end = limits.cut_off(deadline);

        let shared = Arc::clone(&self.shared);
        let route = shared.route(to);
        Box::pin(async move {
            let connection = shared.wait_for_connection(to, route, end).await?;
            let is_long = limits.is_extended || limits.timeout > LONG_CALL_THRESHOLD;
            let long_call = is_long.then(|| connection.start_long_call(sent_at));

            // Answered pings can extend the call, so tarpc must allow the longest such time.
            let latest =
                if limits.ping.is_some() { sent_at + MAX_ATTEMPT_TIMEOUT } else { deadline };
            let context = context_until(latest.into_std() + lag);
            let call = pin!(connection.client.call(context, request));

            // tarpc enforces the deadline only after it has sent the request, which never happens
            // if the peer has stopped reading.
            let finished = match &limits.ping {
                None => timeout_at(end, call).await.ok(),
                Some(ping) => {
                    let period = sent_at..limits.cut_off(latest);
                    connection.keepalive.wait(call, period, limits.timeout, ping).await
                }
            };
            let result = finished.unwrap_or(Err(RpcError::DeadlineExceeded));

            // The call has ended, so it must no longer keep a silent connection open.
            drop(long_call);
            shared.on_call_result(to, &connection, sent_at, &limits, result)
        })
    }
}

impl Shared {
    /// Returns the connection of `route`. If that is still being opened, waits until `deadline`.
    async fn wait_for_connection(
        &self,
        to: NodeId,
        route: Route,
        deadline: Instant,
    ) -> Result<Arc<ClientConnection>, CallError> {
        match route {
            Route::Up(connection) => Ok(connection),
            Route::Wait(connected) => match timeout_at(deadline, connected).await {
                Ok(Ok(connection)) => Ok(connection),
                // The sender is dropped when the connection attempt ends without a connection.
                Ok(Err(_)) => Err(CallError::NotConnected(self.last_error(to))),
                Err(_) => Err(CallError::NotConnected(None)),
            },
            Route::Down(error) => Err(CallError::NotConnected(error)),
        }
    }

    fn last_error(&self, node: NodeId) -> Option<Arc<ConnectError>> {
        self.table.lock().peers.get(&node)?.last_error.clone()
    }

    /// Logs a problem with a connection: as a warning in a node, and at debug level in a client.
    fn log_problem(&self, peer: NodeId, problem: std::fmt::Arguments<'_>) {
        let service = &self.service;
        match self.identity.node() {
            Some(_) => tracing::warn!(%peer, %service, "{problem}"),
            None => tracing::debug!(%peer, %service, "{problem}"),
        }
    }

    /// Converts the result of a call, and closes the connection if it appears to be dead.
    fn on_call_result(
        &self,
        to: NodeId,
        connection: &Arc<ClientConnection>,
        sent_at: Instant,
        limits: &CallLimits,
        result: Result<Incoming, RpcError>,
    ) -> Result<Incoming, CallError> {
        let error = match result {
            Ok(reply) => {
                connection.on_reply();
                return Ok(reply);
            }
            Err(RpcError::Send(_)) => CallError::TooLarge,
            Err(RpcError::Server(error)) => match Denied::from_message(&error.detail) {
                Some(denied) => CallError::Denied(denied),
                None => CallError::Remote(error.detail),
            },
            Err(RpcError::Shutdown | RpcError::Channel(_)) => CallError::ConnectionLost,
            Err(RpcError::DeadlineExceeded) => CallError::TimedOut,
        };

        let should_close = match error {
            // The server is only slow, and other calls on this connection may still get their replies.
            CallError::TimedOut if connection.keepalive.has_answer_within(limits.timeout) => false,
            CallError::TimedOut => {
                connection.on_timeout(sent_at, limits) && !connection.is_behind_long_call(sent_at)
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

        let mut table = self.table.lock();
        let PeerTable { peers, rng, .. } = &mut *table;
        let Some(peer) = peers.get_mut(&node) else { return };
        if matches!(&peer.state, PeerState::Up(current) if Arc::ptr_eq(current, connection)) {
            self.log_problem(node, format_args!("lost the connection to {}", peer.addr));
            peer.on_disconnected(connection, rng);
        }
    }

    /// Finds the connection for a new call, and starts a connection attempt if one is due.
    fn route(self: &Arc<Self>, to: NodeId) -> Route {
        let mut table = self.table.lock();
        if table.is_closed {
            return Route::Down(None);
        }
        let PeerTable { peers, rng, .. } = &mut *table;
        let Some(peer) = peers.get_mut(&to) else { return Route::Down(None) };

        if let PeerState::Up(connection) = &peer.state {
            if !connection.is_closed() {
                return Route::Up(Arc::clone(connection));
            }
            // Nothing has been sent yet, so this call can still use a new connection.
            let connection = Arc::clone(connection);
            connection.close();
            self.log_problem(to, format_args!("lost the connection to {}", peer.addr));
            peer.on_disconnected(&connection, rng);
        }

        // A peer that has called this node since the last failure is back, which ends the backoff.
        let is_back = self.identity.last_call_from(to).is_some_and(|at| at > peer.failed_at);
        if let PeerState::Down { retry_at } = peer.state
            && (is_back || retry_at <= Instant::now())
        {
            let connect = Arc::clone(self).connect(to, peer.addr.clone());
            let task = tokio::spawn(connect).abort_handle();
            peer.state = PeerState::Connecting { task, waiters: Vec::new() };
        }

        // A call waits only for an attempt that is likely to succeed, or to fail at once.
        let has_refused = peer.last_error.as_ref().is_some_and(|error| error.is_port_closed());
        let should_wait = peer.failures == 0 || has_refused;
        match &mut peer.state {
            PeerState::Connecting { waiters, .. } if should_wait => {
                // A new node may connect only once it has a cluster id, which may take any time.
                // Remove the calls that have given up, so that they do not pile up.
                if self.identity.cluster().is_none() {
                    waiters.retain(|waiter| !waiter.is_closed());
                }
                let (sender, receiver) = oneshot::channel();
                waiters.push(sender);
                Route::Wait(receiver)
            }
            _ => Route::Down(peer.last_error.clone()),
        }
    }

    /// Makes one attempt to connect to `node`.
    async fn connect(self: Arc<Self>, node: NodeId, addr: Addr) {
        self.identity.wait_until_ready().await;

        let shared = Arc::clone(&self);
        let target = addr.clone();
        let mut attempt = Box::pin(async move {
            let (stream, _) = shared.open(&target, Some(node)).await?;
            Ok(stream)
        });

        let connected = timeout(CONNECT_TIMEOUT, &mut attempt).await.unwrap_or_else(|_| {
            self.keep_overdue_attempt(node, addr.clone(), attempt);
            Err(HandshakeError::Io(io::ErrorKind::TimedOut.into()))
        });
        self.on_connect_result(node, addr, connected);
    }

    /// Opens a connection to `node` or, with `None`, to whichever node is at `addr`.
    async fn open(
        &self,
        addr: &Addr,
        node: Option<NodeId>,
    ) -> Result<(Connection, NodeInfo), HandshakeError> {
        let hello = self.identity.hello(&self.service);
        let (stream, info) = dial(&*self.network, addr, &hello, node).await?;
        self.identity.check_server(&info).await?;
        Ok((stream, info))
    }

    /// Lets `attempt` continue in the background, unless an earlier one is still running there.
    fn keep_overdue_attempt(
        self: &Arc<Self>,
        node: NodeId,
        addr: Addr,
        attempt: BoxFuture<'static, Result<Connection, HandshakeError>>,
    ) {
        let mut table = self.table.lock();
        let Some(peer) = table.peers.get_mut(&node).filter(|peer| peer.needs_connection(&addr))
        else {
            return;
        };

        if peer.overdue_attempt.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
            let shared = Arc::clone(self);
            peer.overdue_attempt = Some(AbortOnDropHandle::new(tokio::spawn(async move {
                // An error is ignored, because this attempt has already counted as failed.
                if let Ok(Ok(stream)) = timeout(OVERDUE_CONNECT_TIMEOUT, attempt).await {
                    shared.on_connect_result(node, addr, Ok(stream));
                }
            })));
        }
    }

    /// Records the result of a connection attempt, unless the peer has meanwhile been connected,
    /// removed or given another address.
    fn on_connect_result(
        &self,
        node: NodeId,
        addr: Addr,
        connected: Result<Connection, HandshakeError>,
    ) {
        let mut table = self.table.lock();
        let PeerTable { peers, rng, has_connected, .. } = &mut *table;
        let Some(peer) = peers.get_mut(&node).filter(|peer| peer.needs_connection(&addr)) else {
            return;
        };

        match connected {
            Ok(stream) => {
                *has_connected = true;
                if self.identity.node().is_some() {
                    let service = &self.service;
                    tracing::info!(peer = %node, %service, "connected to {addr}");
                }
                let connection = ClientConnection::new(stream, self.limits, self.decode);
                peer.on_connected(Arc::new(connection));
            }
            Err(cause) => {
                let error = ConnectError { addr, cause };
                // Attempts repeat every second, so log only a new cause.
                let is_new_cause = peer
                    .last_error
                    .as_ref()
                    .is_none_or(|last| last.to_string() != error.to_string());
                if is_new_cause {
                    self.log_problem(node, format_args!("cannot connect to {error}"));
                }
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
