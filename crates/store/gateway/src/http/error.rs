//! Error replies. Only after 504 may a request have been applied.

use axum::{
    Json,
    http::StatusCode,
    response::{IntoResponse, Response},
};
use datastore::WatchError;
use serde_json::{Value, json};
use txn2pc::{AbortReason, TxnHandle};

use super::json::Data;
use crate::budget::Busy;

/// A status with a JSON object, whose field `error` is one sentence.
#[derive(Debug, thiserror::Error)]
#[error("{}", .body["error"].as_str().unwrap_or_default())]
pub(super) struct Error {
    status: StatusCode,
    pub(super) body: Value,
}

impl Error {
    pub(super) fn new(status: StatusCode, message: impl ToString) -> Self {
        Self { status, body: json!({"error": message.to_string()}) }
    }

    pub(super) fn bad_request(message: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// Says that the request was not applied, and may succeed later.
    pub(super) fn unavailable(message: impl ToString) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    /// Says that the outcome of a transaction is unknown, and where to ask for it.
    pub(super) fn unknown(handle: &TxnHandle) -> Self {
        Self::unknown_because(handle, ": a group did not answer in time")
    }

    /// Like [`unknown`](Self::unknown), with a `cause` that begins with a colon.
    pub(super) fn unknown_because(handle: &TxnHandle, cause: &str) -> Self {
        let path = format!("/v1/txn/{handle}");
        let message = format!("outcome unknown{cause}; ask at {path}");
        let mut error = Self::new(StatusCode::GATEWAY_TIMEOUT, message);
        error.body["outcome"] = path.into();
        error
    }

    /// Says that a write has been applied, and that the store has discarded its result.
    pub(super) fn lost_result() -> Self {
        let message = "applied, but a failover or overload has lost the reply; do not repeat it";
        Self::new(StatusCode::GATEWAY_TIMEOUT, message)
    }

    /// Says why a transaction was aborted. `status` is for a cause in the value of a key.
    pub(super) fn aborted(status: StatusCode, reason: AbortReason) -> Self {
        use AbortReason::{CompareFailed, NotANumber, OutOfBounds, StaleToken};
        let mut error = Self::unavailable(format!("not applied: {reason}"));
        match reason {
            CompareFailed { key, .. } | NotANumber(key) | OutOfBounds(key) | StaleToken(key) => {
                error.status = status;
                error.body["key"] = json!(Data(key));
            }
            AbortReason::TooLarge => error.status = StatusCode::PAYLOAD_TOO_LARGE,
            AbortReason::Conflict(_)
            | AbortReason::Preempted
            | AbortReason::NoSpace(_)
            | AbortReason::NoTime
            | AbortReason::Unreachable(_)
            | AbortReason::Unavailable(_) => {}
        }
        error
    }
}

impl From<datastore::Error> for Error {
    fn from(error: datastore::Error) -> Self {
        use net::ClientError::{OutcomeUnknown, ReplyTooLarge, TooLarge};
        match error {
            OutcomeUnknown => {
                Self::new(StatusCode::GATEWAY_TIMEOUT, format!("{error}; read the key to check"))
            }
            TooLarge | ReplyTooLarge => Self::new(StatusCode::PAYLOAD_TOO_LARGE, error),
            _ => Self::unavailable(error),
        }
    }
}

impl From<txn2pc::Error> for Error {
    fn from(error: txn2pc::Error) -> Self {
        use txn2pc::Error::{
            Aborted, Contended, Forgotten, OutcomeUnknown, StatusUnavailable, Store, TooLarge,
        };
        match error {
            OutcomeUnknown(handle) | StatusUnavailable { handle, .. } => Self::unknown(&handle),
            Forgotten(_) => Self::new(StatusCode::GATEWAY_TIMEOUT, error),
            Aborted(reason) => Self::aborted(StatusCode::CONFLICT, reason),
            Contended => Self::unavailable(error),
            TooLarge => Self::new(StatusCode::PAYLOAD_TOO_LARGE, error),
            Store(error) => error.into(),
        }
    }
}

impl From<Busy> for Error {
    fn from(busy: Busy) -> Self {
        Self::unavailable(busy)
    }
}

impl From<WatchError> for Error {
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::Refused(ended) => Self::new(StatusCode::GONE, ended),
            WatchError::OutcomeUnknown => Self::unavailable("a group did not answer: try again"),
            _ => Self::unavailable(error),
        }
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        (self.status, Json(self.body)).into_response()
    }
}
