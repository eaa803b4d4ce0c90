//! Deadlines and errors of single calls, and of client operations that retry them.

use std::{convert::Infallible, io, sync::OnceLock, time::Duration};

use futures_util::FutureExt;
use tokio::time::{Instant, sleep, timeout_at};

use crate::handshake::ConnectionRefusal;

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

/// The error of a single call.
///
/// The peer may have executed the request, except after [`NotConnected`](Self::NotConnected) and
/// [`TooLarge`](Self::TooLarge).
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// There is no connection, so nothing was sent. Contains the server's refusal, if there was
    /// one.
    #[error("not connected{}", .0.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default())]
    NotConnected(Option<ConnectionRefusal>),
    /// The request does not fit a frame. Nothing was sent.
    #[error("the request does not fit a frame")]
    TooLarge,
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

/// The error of a client operation, after all retries. `R` is the service's own refusal type.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError<R = Infallible> {
    /// The operation may have been applied. Calling again would be a new operation.
    #[error("outcome unknown: no reply before the timeout")]
    OutcomeUnknown,
    /// Not applied: no responsible server replied. The string is appended to the message, so it is
    /// either empty or `": <cause>"`.
    #[error("not applied: no responsible server was reachable before the timeout{0}")]
    Unreachable(String),
    /// Not applied: the request, a part of it, or the resulting value exceeds a size limit.
    #[error("not applied: the request exceeds a size limit")]
    TooLarge,
    /// The values that a read asked for do not fit into one reply.
    #[error("the values do not fit in one reply: read fewer keys at a time")]
    ReplyTooLarge,
    /// Not applied: the client and the servers cannot decode each other's messages.
    #[error("not applied: malformed message; check that client and servers run the same version")]
    Malformed,
    /// Not applied, for a reason that is specific to the service.
    #[error(transparent)]
    Refused(#[from] R),
}

impl ClientError {
    /// Converts this error to that of a service with refusal type `R`.
    #[must_use]
    pub fn widen<R>(self) -> ClientError<R> {
        match self {
            Self::OutcomeUnknown => ClientError::OutcomeUnknown,
            Self::Unreachable(reason) => ClientError::Unreachable(reason),
            Self::TooLarge => ClientError::TooLarge,
            Self::ReplyTooLarge => ClientError::ReplyTooLarge,
            Self::Malformed => ClientError::Malformed,
        }
    }
}

/// The deadline for all attempts of one operation, and the cause of the latest failure.
pub struct Retries {
    deadline: Instant,
    cause: String,
}

impl Retries {
    /// Starts an operation that may take up to `timeout`.
    #[must_use]
    pub fn new(timeout: Duration) -> Self {
        Self { deadline: Instant::now() + timeout, cause: String::new() }
    }

    /// Waits for `backoff`, and returns whether there is time for another attempt.
    pub async fn back_off(&self, backoff: Duration) -> bool {
        if !backoff.is_zero() {
            sleep(backoff).await;
        }
        Instant::now() < self.deadline
    }

    /// Runs one attempt and returns its result, or `None` if the deadline passes first.
    ///
    /// `call` may also yield a cause of failure, which is kept for [`ClientError::Unreachable`].
    pub fn attempt<T>(
        &mut self,
        call: impl Future<Output = (T, Option<String>)>,
    ) -> impl Future<Output = Option<T>> {
        timeout_at(self.deadline, call).map(move |outcome| {
            let (result, cause) = outcome.ok()?;
            if let Some(cause) = cause {
                self.cause = cause;
            }
            Some(result)
        })
    }

    /// Returns the error for an operation whose deadline has passed.
    #[must_use]
    pub fn timed_out(self, may_have_applied: bool) -> ClientError {
        if may_have_applied {
            ClientError::OutcomeUnknown
        } else {
            ClientError::Unreachable(self.cause)
        }
    }
}
