//! The wire contract with clients: that of every replicated machine, for a store.

use bytes::Bytes;
use paxosrsm::{Codec, RequestError, client_service::RequestValidator, sessions};
use protocol::NodeId;

use crate::{command::Command, question::Query, state_machine::Store};

pub use paxosrsm::client_service::{LogStatus, NodeStatus};

/// Rejects oversized and malformed requests, and writes without a session, before they are logged.
impl RequestValidator for Store {
    const SERVICE: &'static str = "kv";

    fn validate_command(_: Option<NodeId>, bytes: &Bytes) -> Result<(), RequestError> {
        match sessions::Command::<Command>::decode(bytes) {
            Some(sessions::Command::Register) => Ok(()),
            Some(sessions::Command::Execute { command, .. }) if command.is_within_limits() => {
                Ok(())
            }
            Some(sessions::Command::Execute { .. }) => Err(RequestError::TooLarge),
            Some(sessions::Command::Idempotent(_)) | None => Err(RequestError::Malformed),
        }
    }

    fn validate_query(_: Option<NodeId>, bytes: &Bytes) -> Result<(), RequestError> {
        match Query::decode(bytes) {
            Some(query) if query.is_within_limits() => Ok(()),
            Some(_) => Err(RequestError::TooLarge),
            None => Err(RequestError::Malformed),
        }
    }
}
