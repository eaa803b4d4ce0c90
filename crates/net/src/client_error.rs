//! The error type and the retry deadline that the clients of all services share.

use std::convert::Infallible;

/// The error of a client operation, after all retries. `R` is the service's own refusal type.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError<R = Infallible> {
    /// The operation may have been applied. Calling again would be a new operation.
    #[error("outcome unknown: no reply before the timeout")]
    OutcomeUnknown,
    /// Not applied: no responsible server replied. The string is either empty or `": <cause>"`.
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
