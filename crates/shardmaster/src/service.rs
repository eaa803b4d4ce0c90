//! The wire contract with clients and groups: that of every replicated machine, for a shardmaster.

use bytes::Bytes;
use paxosrsm::{Coded, Refused, front::Public, sessions};
use protocol::NodeId;

use crate::{Command, Master, Question};

/// Longest command, in bytes: many groups that join at once.
pub const MAX_COMMAND: usize = 256 << 10;

impl Public for Master {
    const SERVICE: &'static str = "master";

    fn admit(_: Option<NodeId>, bytes: &Bytes) -> Result<(), Refused> {
        if bytes.len() > MAX_COMMAND {
            return Err(Refused::TooLarge);
        }
        let command = match sessions::Command::<Command>::decode(bytes) {
            Some(sessions::Command::Register) => return Ok(()),
            Some(sessions::Command::Do { command, .. }) => command,
            // What may happen twice: a name that is not used costs nothing, the rest says how
            // things are.
            Some(sessions::Command::Bare(command)) if !matches!(command, Command::Change(_)) => {
                command
            }
            _ => return Err(Refused::Malformed),
        };
        // Time comes from the replicas themselves.
        if command == Command::Tick { Err(Refused::Malformed) } else { Ok(()) }
    }

    fn admit_query(_: Option<NodeId>, query: &Bytes) -> Result<(), Refused> {
        Question::decode(query).map(|_| ()).ok_or(Refused::Malformed)
    }
}
