//! Deadlines and errors of single calls, and of client operations that retry them.

use std::{io, sync::OnceLock, time::Instant};

use crate::handshake::ConnectionRefusal;

/// Returns a tarpc context with the given deadline.
///
/// Copies a cached context, because tarpc's constructor looks up the tracing span each time.
#[must_use]
pub fn context_until(deadline: Instant) -> tarpc::context::Context {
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
