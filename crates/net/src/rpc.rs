//! Deadlines and errors of calls.

use std::{io, sync::OnceLock, time::Instant};

use crate::handshake::ConnectionRefusal;

/// The context of a call that is given up at `deadline`.
///
/// tarpc's own constructor looks for a tracing span each time; this one copies.
#[must_use]
pub fn context_until(deadline: Instant) -> tarpc::context::Context {
    static TEMPLATE: OnceLock<tarpc::context::Context> = OnceLock::new();
    let mut context = *TEMPLATE.get_or_init(tarpc::context::current);
    context.deadline = deadline;
    context
}

/// What a node says to a call for a group that it is no member of: nothing was done.
#[must_use]
pub fn no_such_group() -> tarpc::ServerError {
    tarpc::ServerError::new(io::ErrorKind::NotFound, "no such group here".to_owned())
}

/// Why a call came to nothing, as far as its caller knows: it may still have been carried out,
/// except for [`NotConnected`](Self::NotConnected) and [`TooLarge`](Self::TooLarge).
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// Not connected, and the next attempt is not due or not done yet. Nothing was sent.
    #[error("not connected{}", .0.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default())]
    NotConnected(Option<ConnectionRefusal>),
    /// The request does not fit a frame. Nothing was sent.
    #[error("the request does not fit a frame")]
    TooLarge,
    /// The connection ended before the answer came.
    #[error("the connection was lost")]
    ConnectionLost,
    /// The answer did not come in time.
    #[error("no answer in time")]
    TimedOut,
    /// The other side is alive and will not or cannot answer, in its words: too many requests at
    /// once, or an answer that does not fit a frame. Words only, since tarpc writes the kind of
    /// such an error as a signed integer and reads it as an unsigned one, which our variable-length
    /// integers do not forgive: every kind arrives as another.
    #[error("the other side failed the call: {0}")]
    Remote(String),
    /// The other side answered something that is no answer to this request.
    #[error("an answer of the wrong kind")]
    UnexpectedReply,
}
