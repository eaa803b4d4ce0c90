//! Deadlines and errors of single calls, and of client operations that retry them.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use protocol::NodeId;
use tokio::time::{Instant, sleep};

use crate::{
    Addr, Denied,
    handshake::{ConnectionRefusal, HandshakeError},
    limits::{LARGE_FRAME, MAX_ATTEMPT_TIMEOUT, MAX_OPERATION_TIMEOUT, TIME_PER_LARGE_FRAME},
};

/// Returns the time `timeout` from now. Unlike `+`, this also accepts [`Duration::MAX`].
#[must_use]
pub fn deadline_after(timeout: Duration) -> Instant {
    Instant::now() + timeout.min(MAX_OPERATION_TIMEOUT)
}

/// Returns the timeout of one attempt: `base` plus the time to send `request_bytes`, doubled for
/// each earlier attempt that timed out. The doubling covers large replies and slow disks.
#[must_use]
pub fn attempt_timeout(base: Duration, request_bytes: usize, timeouts: u32) -> Duration {
    let first = base + TIME_PER_LARGE_FRAME * (request_bytes / LARGE_FRAME) as u32;
    first.saturating_mul(2_u32.saturating_pow(timeouts)).min(MAX_ATTEMPT_TIMEOUT)
}

/// Returns a tarpc context with the given deadline.
///
/// Copies a cached context, because tarpc's constructor looks up the tracing span each time.
#[must_use]
pub fn context_until(deadline: std::time::Instant) -> tarpc::context::Context {
    static TEMPLATE: OnceLock<tarpc::context::Context> = OnceLock::new();
    let mut context = *TEMPLATE.get_or_init(tarpc::context::current);
    context.deadline = deadline;
    context
}

/// Returns the error for a call to a group that this node does not host. The call was not applied.
#[must_use]
pub fn no_such_group() -> tarpc::ServerError {
    tarpc::ServerError::new(io::ErrorKind::NotFound, "this node does not host the group".to_owned())
}

/// A failed connection attempt.
#[derive(Debug, thiserror::Error)]
#[error("{addr}: {cause}")]
pub struct ConnectError {
    /// The address that was tried.
    pub addr: Addr,
    /// The reason for the failure.
    pub cause: HandshakeError,
}

impl ConnectError {
    /// Returns whether the machine answered that nothing listens at the address.
    pub(crate) fn is_port_closed(&self) -> bool {
        let HandshakeError::Io(error) = &self.cause else { return false };
        error.kind() == io::ErrorKind::ConnectionRefused
    }

    /// Returns whether the attempt took too long, without an answer of any kind.
    #[must_use]
    pub fn is_timeout(&self) -> bool {
        let HandshakeError::Io(error) = &self.cause else { return false };
        error.kind() == io::ErrorKind::TimedOut
    }

    /// Returns whether the address is wrong, so that waiting cannot help. A closed port is not such
    /// a case, because its node may be starting.
    #[must_use]
    pub fn is_permanent(&self) -> bool {
        use ConnectionRefusal::{NotAMember, UnknownService, WrongCluster, WrongVersion};
        match &self.cause {
            HandshakeError::Io(error) => error.kind() == io::ErrorKind::NotFound,
            cause if cause.is_denied() => true,
            cause => matches!(
                cause,
                HandshakeError::BadMagic
                    | HandshakeError::WrongNode { .. }
                    | HandshakeError::Refused(
                        WrongCluster { .. } | WrongVersion { .. } | UnknownService | NotAMember
                    )
            ),
        }
    }
}

/// The error of a single call.
///
/// The peer may have executed the request, except after [`NotConnected`](Self::NotConnected),
/// [`TooLarge`](Self::TooLarge) and [`Denied`](Self::Denied).
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// There is no connection, so nothing was sent. Contains the error of the last attempt to
    /// connect, if that failed.
    #[error("not connected{}", .0.as_ref().map(|error| format!(" to {error}")).unwrap_or_default())]
    NotConnected(Option<Arc<ConnectError>>),
    /// The request does not fit a frame. Nothing was sent.
    #[error("the request does not fit a frame")]
    TooLarge,
    /// The caller's role does not allow the request. It was not executed.
    #[error(transparent)]
    Denied(Denied),
    /// The connection ended before the reply arrived.
    #[error("the connection was lost")]
    ConnectionLost,
    /// No reply arrived before the deadline.
    #[error("the call timed out")]
    TimedOut,
    /// The server returned an error, for example for too many concurrent requests or an oversized
    /// reply.
    ///
    /// Only the message is kept. tarpc writes the error kind as a signed integer and reads it as an
    /// unsigned one, which garbles it under variable-length encoding.
    #[error("the server returned an error: {0}")]
    Remote(String),
    /// The reply's variant does not match the request.
    #[error("the reply does not match the request")]
    UnexpectedReply,
}

impl CallError {
    /// Returns whether the peer's machine has answered that nothing listens at the address.
    #[must_use]
    pub fn is_port_closed(&self) -> bool {
        matches!(self, Self::NotConnected(Some(error)) if error.is_port_closed())
    }

    /// Returns whether connecting took too long. The attempt continues, so a later call may succeed.
    #[must_use]
    pub fn is_connect_timeout(&self) -> bool {
        match self {
            Self::NotConnected(None) => true,
            Self::NotConnected(Some(error)) => error.is_timeout(),
            _ => false,
        }
    }
}

/// The error of a client operation, after all retries. `R` is the service's own refusal type.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError<R = !> {
    /// The operation may have been applied. Calling again would be a new operation.
    #[error("outcome unknown: no reply before the timeout")]
    OutcomeUnknown,
    /// Not applied: no responsible server replied. The string is appended to the message, so it is
    /// either empty or `": <cause>"`.
    #[error("not applied: no responsible server was reachable{0}")]
    Unreachable(String),
    /// Not applied: the request, a part of it, or the resulting value exceeds a size limit.
    #[error("not applied: the request exceeds a size limit")]
    TooLarge,
    /// Not applied: the given node has a nearly full disk, or has reached its memory limit or its quota.
    #[error(
        "not applied: node {} is out of space; delete data, or enlarge its memory, disk or quota",
        .0.0
    )]
    NoSpace(NodeId),
    /// Not applied: the request needs the time, and too few clocks of the servers agree.
    #[error(
        "not applied: the group has no time, because too few of its clocks agree; set the \
         clocks right"
    )]
    NoTime,
    /// The values that a read asked for do not fit into one reply.
    #[error("the result does not fit in one reply: ask for less at a time")]
    ReplyTooLarge,
    /// Not applied: the client and the servers cannot decode each other's messages.
    #[error("not applied: malformed message; check that client and servers run the same version")]
    Malformed,
    /// Not applied: the role of the client's certificate does not allow the request.
    #[error("not applied: {0}")]
    Denied(Denied),
    /// Not applied: the service refuses such requests until its operator acts. The string says why.
    #[error("not applied: {0}")]
    Unavailable(String),
    /// Not applied, for a reason that is specific to the service.
    #[error(transparent)]
    Refused(#[from] R),
}

impl<R> ClientError<R> {
    /// Converts the error of a request that its service never refuses. A refusal would show that the
    /// server has misread the request, and becomes [`Malformed`](Self::Malformed).
    #[must_use]
    pub fn widen<S>(self) -> ClientError<S> {
        match self {
            Self::OutcomeUnknown => ClientError::OutcomeUnknown,
            Self::Unreachable(reason) => ClientError::Unreachable(reason),
            Self::TooLarge => ClientError::TooLarge,
            Self::NoSpace(node) => ClientError::NoSpace(node),
            Self::NoTime => ClientError::NoTime,
            Self::ReplyTooLarge => ClientError::ReplyTooLarge,
            Self::Denied(denied) => ClientError::Denied(denied),
            Self::Unavailable(cause) => ClientError::Unavailable(cause),
            Self::Malformed | Self::Refused(_) => ClientError::Malformed,
        }
    }
}

/// The state that all attempts of one operation share. [`Peers::attempt`](crate::Peers::attempt)
/// makes one attempt.
pub struct Retries {
    deadline: Instant,
    /// The number of attempts that timed out.
    pub(crate) timeouts: u32,
    /// The cause of the latest failure at each server.
    pub(crate) causes: BTreeMap<NodeId, String>,
    /// Set once a server has refused an attempt for the caller's role, or as unavailable.
    pub(crate) refusal: Option<ClientError>,
    /// Whether a server has executed an attempt, and its reply did not fit a frame.
    pub is_reply_too_large: bool,
}

impl Retries {
    /// Starts an operation that may take up to `timeout`.
    #[must_use]
    pub fn new(timeout: Duration) -> Self {
        Self::until(deadline_after(timeout))
    }

    /// Starts an operation that ends at `deadline`.
    #[must_use]
    pub fn until(deadline: Instant) -> Self {
        Self {
            deadline,
            timeouts: 0,
            causes: BTreeMap::new(),
            refusal: None,
            is_reply_too_large: false,
        }
    }

    /// Returns the end of the operation.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Waits for `backoff`, and returns whether there is time for another attempt.
    pub async fn back_off(&self, backoff: Duration) -> bool {
        if !backoff.is_zero() {
            sleep(backoff).await;
        }
        Instant::now() < self.deadline
    }

    /// Records why `server` did not serve the request, for [`ClientError::Unreachable`].
    pub fn set_cause(&mut self, server: NodeId, cause: String) {
        self.causes.insert(server, cause);
    }

    /// Returns the cause of the latest failure at each server, separated by semicolons.
    #[must_use]
    pub fn causes(&self) -> String {
        self.causes.values().cloned().collect::<Vec<_>>().join("; ")
    }

    /// Records that the service is [unavailable](ClientError::Unavailable) for this `cause`.
    pub fn set_unavailable(&mut self, cause: String) {
        self.refusal = Some(ClientError::Unavailable(cause));
    }

    /// Returns the error for an operation that a server has refused for good.
    #[must_use]
    pub fn refusal<R>(&self) -> ClientError<R> {
        self.refusal.clone().map_or(ClientError::Malformed, ClientError::widen)
    }

    /// Returns the error for an operation that makes no further attempt.
    #[must_use]
    pub fn give_up(self, may_have_applied: bool) -> ClientError {
        if may_have_applied {
            return ClientError::OutcomeUnknown;
        }
        let causes = self.causes();
        ClientError::Unreachable(if causes.is_empty() { causes } else { format!(": {causes}") })
    }
}

/// Returns a number that a client contributes to a new id, to make it unique across restores.
///
/// A service that is restored from a copy counts its ids again from an earlier value. The nonce
/// comes from the operating system and not from a seed, because seeds such as process ids repeat.
#[must_use]
pub fn random_nonce() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(())
}
