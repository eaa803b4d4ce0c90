//! The state of one peer: down, connecting or up, with the backoff between two attempts.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use protocol::Rng;
use tokio::{sync::oneshot, task::AbortHandle, time::Instant};
use tokio_util::task::AbortOnDropHandle;

use super::connection::ClientConnection;
use crate::{
    Addr, ConnectError,
    limits::{MAX_BACKOFF, MIN_BACKOFF},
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

pub(super) struct Peer {
    pub(super) addr: Addr,
    pub(super) state: PeerState,
    pub(super) failures: u32,
    /// The time of the last failure, if there was one.
    pub(super) failed_at: Instant,
    pub(super) last_error: Option<Arc<ConnectError>>,
    /// A connection attempt that exceeded [`CONNECT_TIMEOUT`](crate::limits::CONNECT_TIMEOUT) but may still succeed.
    pub(super) overdue_attempt: Option<AbortOnDropHandle<()>>,
}

pub(super) enum PeerState {
    Down { retry_at: Instant },
    Connecting { task: AbortHandle, waiters: Vec<oneshot::Sender<Arc<ClientConnection>>> },
    Up(Arc<ClientConnection>),
}

impl Peer {
    pub(super) fn new(addr: Addr) -> Self {
        let now = Instant::now();
        Self {
            addr,
            state: PeerState::Down { retry_at: now },
            failures: 0,
            failed_at: now,
            last_error: None,
            overdue_attempt: None,
        }
    }

    pub(super) fn needs_connection(&self, addr: &Addr) -> bool {
        self.addr == *addr && !matches!(self.state, PeerState::Up(_))
    }

    pub(super) fn on_connected(&mut self, connection: Arc<ClientConnection>) {
        self.overdue_attempt = None;
        if let PeerState::Connecting { task, waiters } = &mut self.state {
            task.abort();
            for waiter in waiters.drain(..) {
                // The waiting call may have timed out.
                let _ = waiter.send(Arc::clone(&connection));
            }
        }
        self.last_error = None;
        self.state = PeerState::Up(connection);
    }

    /// Handles a lost connection. One that has carried no reply counts as a failed attempt, to avoid
    /// a busy loop against a server that closes every connection.
    pub(super) fn on_disconnected(&mut self, connection: &ClientConnection, rng: &mut Rng) {
        if connection.has_replied.load(Relaxed) {
            self.failures = 0;
            self.state = PeerState::Down { retry_at: Instant::now() };
        } else {
            self.back_off(rng);
        }
    }

    pub(super) fn on_connect_failed(&mut self, error: ConnectError, rng: &mut Rng) {
        self.last_error = Some(Arc::new(error));
        self.back_off(rng);
    }

    /// Delays the next attempt by exponential backoff with jitter.
    fn back_off(&mut self, rng: &mut Rng) {
        let backoff = MIN_BACKOFF.saturating_mul(1 << self.failures.min(16)).min(MAX_BACKOFF);
        let delay = rng.between(backoff / 2, backoff);

        self.failures = self.failures.saturating_add(1);
        self.failed_at = Instant::now();
        self.state = PeerState::Down { retry_at: self.failed_at + delay };
    }

    pub(super) fn close(self) {
        match self.state {
            PeerState::Up(connection) => connection.close(),
            PeerState::Connecting { task, .. } => task.abort(),
            PeerState::Down { .. } => {}
        }
    }

    pub(super) fn status(&self) -> PeerStatus {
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
