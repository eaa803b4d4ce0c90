//! One peer: where it is, whether there is a connection to it, and how long not to try again.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::AtomicU32};

use protocol::Rng;
use tarpc::client;
use tokio::{sync::oneshot, task::AbortHandle, time::Instant};
use tokio_util::{codec::Framed, task::AbortOnDropHandle};

use crate::{
    Addr, Connection, ConnectionLimits,
    codec::{ClientCodec, Decode, Incoming, Outgoing},
    handshake::{ConnectionRefusal, HandshakeError},
    limits::{FLUSH_THRESHOLD, MAX_BACKOFF, MIN_BACKOFF, MIN_STABLE_UPTIME, READ_BUFFER_SIZE},
};

/// The state of the connection to a peer, for diagnostics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerStatus {
    /// The peer has not been called yet, the connection was lost, or the last attempt failed.
    Down {
        /// The number of consecutive failed connection attempts.
        failures: u32,
        /// The error of the last attempt, if it failed.
        last_error: Option<String>,
    },
    /// A connection attempt is in progress.
    Connecting,
    /// Connected.
    Up,
}

pub(crate) struct Peer {
    pub(crate) addr: Addr,
    pub(crate) state: PeerState,
    pub(crate) failures: u32,
    pub(crate) last_error: Option<HandshakeError>,
}

pub(crate) enum PeerState {
    Down { retry_at: Instant },
    Connecting { task: AbortHandle, waiters: Vec<oneshot::Sender<Arc<ClientConnection>>> },
    Up(Arc<ClientConnection>),
}

/// An established connection to a peer.
pub(crate) struct ClientConnection {
    pub(crate) client: client::Channel<Outgoing, Incoming>,
    pub(crate) connected_at: Instant,
    pub(crate) consecutive_timeouts: AtomicU32,
    /// The task that owns the connection.
    dispatch: AbortOnDropHandle<()>,
}

impl ClientConnection {
    /// Starts tarpc's client on a connection whose handshake is done.
    pub(crate) fn new(stream: Connection, limits: ConnectionLimits, decode: Decode) -> Self {
        let mut config = client::Config::default();
        config.max_in_flight_requests = limits.max_in_flight;
        config.pending_request_buffer = limits.max_in_flight;
        let codec = ClientCodec::new(limits.max_frame, decode);
        let mut framed = Framed::with_capacity(stream, codec, READ_BUFFER_SIZE);
        framed.set_backpressure_boundary(FLUSH_THRESHOLD);
        let client::NewClient { client, dispatch } = client::new(config, framed);
        // Each call reports the connection's error itself.
        let dispatch = AbortOnDropHandle::new(tokio::spawn(async { drop(dispatch.await) }));
        Self {
            client,
            connected_at: Instant::now(),
            consecutive_timeouts: AtomicU32::new(0),
            dispatch,
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.dispatch.is_finished()
    }

    /// Closes the connection immediately. tarpc would wait forever for a peer that has stopped
    /// reading.
    pub(crate) fn close(&self) {
        self.dispatch.abort();
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic cannot leave the state inconsistent, so poisoning is ignored.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Peer {
    pub(crate) fn new(addr: Addr) -> Self {
        let state = PeerState::Down { retry_at: Instant::now() };
        Self { addr, state, failures: 0, last_error: None }
    }

    pub(crate) fn on_connected(&mut self, connection: Arc<ClientConnection>) {
        if let PeerState::Connecting { waiters, .. } = &mut self.state {
            for waiter in waiters.drain(..) {
                // The waiting call may have timed out.
                let _ = waiter.send(Arc::clone(&connection));
            }
        }
        self.last_error = None;
        self.state = PeerState::Up(connection);
    }

    /// Handles a lost connection. A short-lived one counts as a failed attempt, to avoid a busy
    /// loop against a server that closes every connection.
    pub(crate) fn on_disconnected(&mut self, connection: &ClientConnection, rng: &mut Rng) {
        if connection.connected_at.elapsed() >= MIN_STABLE_UPTIME {
            self.failures = 0;
            self.state = PeerState::Down { retry_at: Instant::now() };
        } else {
            self.back_off(rng);
        }
    }

    pub(crate) fn on_connect_failed(&mut self, error: HandshakeError, rng: &mut Rng) {
        self.last_error = Some(error);
        self.back_off(rng);
    }

    /// Delays the next attempt by exponential backoff with jitter.
    pub(crate) fn back_off(&mut self, rng: &mut Rng) {
        let backoff = MIN_BACKOFF.saturating_mul(1 << self.failures.min(16)).min(MAX_BACKOFF);
        self.failures = self.failures.saturating_add(1);
        self.state =
            PeerState::Down { retry_at: Instant::now() + rng.between(backoff / 2, backoff) };
    }

    pub(crate) fn close(self) {
        match self.state {
            PeerState::Up(connection) => connection.close(),
            PeerState::Connecting { task, .. } => task.abort(),
            PeerState::Down { .. } => {}
        }
    }

    pub(crate) fn refusal(&self) -> Option<ConnectionRefusal> {
        match &self.last_error {
            Some(HandshakeError::Refused(refusal)) => Some(refusal.clone()),
            _ => None,
        }
    }

    pub(crate) fn status(&self) -> PeerStatus {
        match &self.state {
            PeerState::Up(connection) if !connection.is_closed() => PeerStatus::Up,
            PeerState::Connecting { .. } => PeerStatus::Connecting,
            PeerState::Up(_) | PeerState::Down { .. } => {
                let last_error = self.last_error.as_ref().map(ToString::to_string);
                PeerStatus::Down { failures: self.failures, last_error }
            }
        }
    }
}
