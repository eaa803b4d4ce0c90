//! The error that the clients of all services return.

use std::convert::Infallible;

/// Why an operation of a client failed, after all retries. `R` holds the service's own refusals.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError<R = Infallible> {
    /// The operation may have been applied. Calling again would be a new operation.
    #[error("it may or may not have happened: no answer came in time")]
    OutcomeUnknown,
    /// Not applied: no responsible server answered. The text is empty, or a colon and the cause.
    #[error("it did not happen: no responsible server could be reached in time{0}")]
    Unreachable(String),
    /// Not applied: the request, a part of it, or the resulting value exceeds a size limit.
    #[error("it did not happen: the request exceeds a size limit")]
    TooLarge,
    /// The values that a read asked for do not fit into one reply.
    #[error("the values are too much for one answer: ask for fewer keys at a time")]
    ReplyTooLarge,
    /// Not applied: the client and the servers cannot decode each other's messages.
    #[error("it did not happen: the servers did not understand it; are they of another version?")]
    Malformed,
    /// Not applied, for a reason that is specific to the service.
    #[error(transparent)]
    Refused(#[from] R),
}

impl ClientError {
    /// The same error for a service that has refusals of its own.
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
