//! The wire contract with clients and other groups: that of every replicated machine, for a group.

use bytes::Bytes;
use paxosrsm::{Codec, RequestError, client_service::RequestValidator};
use protocol::NodeId;

use crate::{Command, Group, Query, txn::MAX_OPERATIONS};

/// Clients may send transaction commands, and other nodes may also copy and freeze a shard. All
/// other commands come from the local migrator, which bypasses this service.
impl RequestValidator for Group {
    const SERVICE: &'static str = "shards";

    fn validate_command(node: Option<NodeId>, bytes: &Bytes) -> Result<(), RequestError> {
        let command = Command::decode(bytes).ok_or(RequestError::Malformed)?;
        let is_allowed = match &command {
            Command::Exec { .. }
            | Command::Prepare { .. }
            | Command::Decide(_)
            | Command::Fence { .. }
            | Command::Forget(_) => true,
            Command::Freeze { .. } => node.is_some(),
            _ => false,
        };
        match (is_allowed, command.is_within_limits()) {
            (true, true) => Ok(()),
            (true, false) => Err(RequestError::TooLarge),
            (false, _) => Err(RequestError::Malformed),
        }
    }

    fn validate_query(node: Option<NodeId>, query: &Bytes) -> Result<(), RequestError> {
        match Query::decode(query).ok_or(RequestError::Malformed)? {
            Query::Read(keys) if keys.len() > MAX_OPERATIONS => Err(RequestError::TooLarge),
            Query::Chunk { .. } | Query::OrphanedTxns if node.is_none() => {
                Err(RequestError::Malformed)
            }
            Query::ReadForUpdate(_, _, keys) if keys.len() > MAX_OPERATIONS => {
                Err(RequestError::TooLarge)
            }
            Query::Validate(expected) if expected.len() > MAX_OPERATIONS => {
                Err(RequestError::TooLarge)
            }
            Query::PendingMigrations => Err(RequestError::Malformed),
            _ => Ok(()),
        }
    }
}
