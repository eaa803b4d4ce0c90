//! The errors of a run.

use std::{fmt::Display, io};

use net::ClientError;

/// A failed check, request or system call.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The kind of failure.
    pub kind: ErrorKind,
    /// What failed, in one line.
    pub message: String,
}

/// The kind of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The cluster has violated a guarantee, or an expected event did not happen in time.
    CheckFailed,
    /// A request was refused, and not applied.
    Refused,
    /// A request timed out, and may have been applied.
    OutcomeUnknown,
    /// A system call failed, or no node was reachable.
    Environment,
}

/// Creates the error of a failed check.
pub fn check_failed(message: impl Display) -> Error {
    Error { kind: ErrorKind::CheckFailed, message: message.to_string() }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self { kind: ErrorKind::Environment, message: error.to_string() }
    }
}

impl<R: std::error::Error> From<ClientError<R>> for Error {
    fn from(error: ClientError<R>) -> Self {
        let kind = match error {
            ClientError::OutcomeUnknown => ErrorKind::OutcomeUnknown,
            ClientError::Unreachable(_) => ErrorKind::Environment,
            _ => ErrorKind::Refused,
        };
        Self { kind, message: error.to_string() }
    }
}

impl From<txn2pc::Error> for Error {
    fn from(error: txn2pc::Error) -> Self {
        use txn2pc::Error as E;
        let kind = match error {
            E::Store(error) => return error.into(),
            E::Aborted(_) | E::Contended | E::TooLarge => ErrorKind::Refused,
            _ => ErrorKind::OutcomeUnknown,
        };
        Self { kind, message: error.to_string() }
    }
}
