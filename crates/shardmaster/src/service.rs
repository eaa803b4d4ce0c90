//! The wire contract with clients and groups: that of every replicated machine, for a shardmaster.

use bytes::Bytes;
use paxosrsm::{Codec, RequestError, client_service::RequestValidator, sessions};
use protocol::NodeId;

use crate::{Command, Query, ShardMaster};

/// The maximum size of a command in bytes, enough for a join of many groups.
pub const MAX_COMMAND: usize = 256 << 10;

impl RequestValidator for ShardMaster {
    const SERVICE: &'static str = "master";

    fn validate_command(_: Option<NodeId>, bytes: &Bytes) -> Result<(), RequestError> {
        if bytes.len() > MAX_COMMAND {
            return Err(RequestError::TooLarge);
        }
        let command = match sessions::Command::<Command>::decode(bytes) {
            Some(sessions::Command::Register) => return Ok(()),
            Some(sessions::Command::Execute { command, .. }) => command,
            // Only changes need deduplication. A repeated `Register` merely wastes an id, and the
            // other commands are idempotent.
            Some(sessions::Command::Idempotent(command))
                if !matches!(command, Command::Change(_)) =>
            {
                command
            }
            _ => return Err(RequestError::Malformed),
        };
        // Clients must not advance the clock.
        if command == Command::Tick { Err(RequestError::Malformed) } else { Ok(()) }
    }

    fn validate_query(_: Option<NodeId>, query: &Bytes) -> Result<(), RequestError> {
        Query::decode(query).map(|_| ()).ok_or(RequestError::Malformed)
    }
}
