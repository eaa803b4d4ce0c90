//! Connections to the other nodes, made when needed and made again when lost.
//!
//! ```text
//!            call               greeted
//!   Down ──────────▶ Dialing ────────────▶ Up
//!    ▲                  │ failed            │ lost, or three calls late in a row
//!    └── pause, then ◀──┴───────────────────┘
//! ```
//!
//! A call while the peer is up goes out at once. A call while it is down fails at once, so that
//! the core hears of it while it still matters, and starts the next attempt if that is due. Only
//! the first attempt after a good connection is waited for: it most likely succeeds.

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
    Addr, Bounds, CallError, Calls, Network, PeerStatus,
    codec::{Decode, Incoming, Outgoing},
    context_until,
    hello::{self, Hello, HelloError, Refusal},
    limits::{DIAL_TIME, LATE_CALLS},
    peer::{Link, Peer, State, lock},
};

/// How the others are reached, and by whom.
pub struct PeersConfig<Q> {
    /// What we say first on each connection; names the service.
    pub hello: Hello,
    /// Who is where. More can be added later with [`Pool::set`].
    pub addrs: BTreeMap<NodeId, Addr>,
    /// Limits of a connection. Those of the service's own mount.
    pub bounds: Bounds,
    /// How long a request may take.
    pub patience: fn(&Q) -> Duration,
    /// For the jitter of the pauses between attempts.
    pub seed: u64,
}

/// Connections to the other nodes for one service. Cheap to clone; when the last clone is dropped,
/// every connection ends.
pub struct Peers<Q, R> {
    pool: Arc<Pool>,
    patience: fn(&Q) -> Duration,
    reply: PhantomData<fn() -> R>,
}

/// The part of [`Peers`] that does not depend on the message types. Dropping it closes every
/// connection, also those with calls in flight.
pub struct Pool {
    shared: Arc<Shared>,
}

struct Shared {
    network: Arc<dyn Network>,
    hello: Hello,
    bounds: Bounds,
    decode: Decode,
    book: Mutex<Book>,
}

struct Book {
    peers: BTreeMap<NodeId, Peer>,
    rng: Rng,
    closed: bool,
}

/// Which way a call goes.
enum Route {
    Up(Arc<Link>),
    Wait(oneshot::Receiver<Arc<Link>>),
    Down(Option<Refusal>),
}

impl<Q, R: DeserializeOwned + Send + 'static> Peers<Q, R> {
    /// Creates the set of peers. Each connection is opened by its first call.
    pub fn new(network: Arc<dyn Network>, config: PeersConfig<Q>) -> Self {
        let PeersConfig { hello, addrs, bounds, patience, seed } = config;
        let book = Mutex::new(Book::new(addrs, seed));
        let decode = Incoming::decode::<R>;
        let shared = Arc::new(Shared { network, hello, bounds, decode, book });
        Self { pool: Arc::new(Pool { shared }), patience, reply: PhantomData }
    }
}

impl Book {
    fn new(addrs: BTreeMap<NodeId, Addr>, seed: u64) -> Self {
        let peers = addrs.into_iter().map(|(node, addr)| (node, Peer::new(addr))).collect();
        Self { peers, rng: Rng::new(seed), closed: false }
    }
}

impl<Q, R> Clone for Peers<Q, R> {
    fn clone(&self) -> Self {
        Self { pool: Arc::clone(&self.pool), ..*self }
    }
}

impl<Q, R> std::ops::Deref for Peers<Q, R> {
    type Target = Pool;

    fn deref(&self) -> &Pool {
        &self.pool
    }
}

impl<Q: Serialize + Send + 'static, R: 'static> Calls<Q, R> for Peers<Q, R> {
    fn call(
        &self,
        to: NodeId,
        request: Q,
    ) -> impl Future<Output = Result<R, CallError>> + Send + use<Q, R> {
        let patience = (self.patience)(&request);
        self.pool.send(to, Outgoing::new(request), patience).map_ok(Incoming::downcast)
    }
}

impl Pool {
    /// From now on `node` is at `addr`. A connection to another address is given up.
    pub fn set(&self, node: NodeId, addr: Addr) {
        let mut book = lock(&self.shared.book);
        if book.peers.get(&node).is_some_and(|peer| peer.addr == addr) {
            return;
        }
        if let Some(old) = book.peers.insert(node, Peer::new(addr)) {
            old.end();
        }
    }

    /// From now on there is no `node`.
    pub fn remove(&self, node: NodeId) {
        if let Some(old) = lock(&self.shared.book).peers.remove(&node) {
            old.end();
        }
    }

    /// How everybody is doing.
    #[must_use]
    pub fn status(&self) -> BTreeMap<NodeId, PeerStatus> {
        lock(&self.shared.book).peers.iter().map(|(node, peer)| (*node, peer.status())).collect()
    }

    /// Ends every connection and every attempt. Later calls fail.
    pub fn close(&self) {
        let mut book = lock(&self.shared.book);
        book.closed = true;
        for (_, peer) in std::mem::take(&mut book.peers) {
            peer.end();
        }
    }

    /// Boxed, since each calling crate would otherwise compile the future again.
    fn send(
        &self,
        to: NodeId,
        request: Outgoing,
        patience: Duration,
    ) -> BoxFuture<'static, Result<Incoming, CallError>> {
        let deadline = Instant::now() + patience;
        let shared = Arc::clone(&self.shared);
        let route = shared.route(to);
        Box::pin(async move {
            let link = match route {
                Route::Up(link) => link,
                Route::Wait(greeted) => match timeout_at(deadline, greeted).await {
                    Ok(Ok(link)) => link,
                    Ok(Err(_)) => return Err(CallError::Down(shared.refusal(to))),
                    Err(_) => return Err(CallError::Down(None)),
                },
                Route::Down(why) => return Err(CallError::Down(why)),
            };
            // tarpc watches the deadline of what it has sent, but not of what still waits for room
            // behind a peer that reads nothing.
            let call = link.client.call(context_until(deadline.into_std()), request);
            let result =
                timeout_at(deadline, call).await.unwrap_or(Err(RpcError::DeadlineExceeded));
            shared.outcome(to, &link, result)
        })
    }
}

impl Shared {
    fn refusal(&self, node: NodeId) -> Option<Refusal> {
        lock(&self.book).peers.get(&node).and_then(Peer::refusal)
    }

    /// What became of a call, and what that says about the connection.
    fn outcome(
        &self,
        to: NodeId,
        link: &Arc<Link>,
        result: Result<Incoming, RpcError>,
    ) -> Result<Incoming, CallError> {
        let error = match result {
            Ok(reply) => {
                if link.late.load(Relaxed) != 0 {
                    link.late.store(0, Relaxed);
                }
                return Ok(reply);
            }
            Err(RpcError::Send(_)) => CallError::TooBig,
            Err(RpcError::Server(error)) => CallError::Failed(error.detail),
            Err(RpcError::Shutdown | RpcError::Channel(_)) => CallError::Lost,
            Err(RpcError::DeadlineExceeded) => CallError::Late,
        };
        let give_up = match error {
            CallError::Late => link.late.fetch_add(1, Relaxed) + 1 >= LATE_CALLS,
            CallError::Lost => true,
            _ => false,
        };
        if give_up {
            self.lost(to, link);
        }
        Err(error)
    }

    /// `link` is of no use any more; others may have noticed before.
    fn lost(&self, node: NodeId, link: &Arc<Link>) {
        link.end();
        let mut book = lock(&self.book);
        let Book { peers, rng, .. } = &mut *book;
        let Some(peer) = peers.get_mut(&node) else { return };
        if matches!(&peer.state, State::Up(now) if Arc::ptr_eq(now, link)) {
            peer.lost(link, rng);
        }
    }

    fn route(self: &Arc<Self>, to: NodeId) -> Route {
        let mut book = lock(&self.book);
        let Book { peers, rng, closed } = &mut *book;
        let Some(peer) = peers.get_mut(&to).filter(|_| !*closed) else { return Route::Down(None) };
        if let State::Up(link) = &peer.state {
            if !link.ended() {
                return Route::Up(Arc::clone(link));
            }
            // Noticed before anything was sent, so this call need not suffer for it.
            let link = Arc::clone(link);
            link.end();
            peer.lost(&link, rng);
        }
        let hopeful = peer.failures == 0;
        if matches!(&peer.state, State::Down { until } if *until <= Instant::now()) {
            let dial = Arc::clone(self).dial(to, peer.addr.clone());
            let task = tokio::spawn(dial).abort_handle();
            peer.state = State::Dialing { task, waiting: Vec::new() };
        }
        match &mut peer.state {
            State::Dialing { waiting, .. } if hopeful => {
                let (tell, told) = oneshot::channel();
                waiting.push(tell);
                Route::Wait(told)
            }
            _ => Route::Down(peer.refusal()),
        }
    }

    /// One attempt to reach `node`.
    async fn dial(self: Arc<Self>, node: NodeId, addr: Addr) {
        let greeted = timeout(DIAL_TIME, async {
            let mut stream = self.network.connect(&addr).await?;
            let answered = hello::greet(&mut stream, &self.hello).await?;
            // Behind that address somebody else lives now.
            if answered == node { Ok(stream) } else { Err(HelloError::Foreign) }
        })
        .await
        .unwrap_or_else(|_| Err(HelloError::Io(std::io::ErrorKind::TimedOut.into())));

        let mut book = lock(&self.book);
        let Book { peers, rng, .. } = &mut *book;
        let Some(peer) = peers.get_mut(&node).filter(|peer| peer.addr == addr) else { return };
        match greeted {
            Ok(stream) => peer.up(Arc::new(Link::new(stream, self.bounds, self.decode))),
            Err(error) => {
                tracing::debug!(%node, %addr, %error, "cannot reach");
                peer.failed(error, rng);
            }
        }
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.close();
    }
}
