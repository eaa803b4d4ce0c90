//! The wire contract with clients and other groups: that of every replicated machine, for a group.

use bytes::Bytes;
use paxosrsm::{Coded, Refused, front::Public};
use protocol::NodeId;

use crate::{Command, Group, Question, noun::MAX_OPERATIONS};

/// Whoever may change a group from outside: clients do things and vote; other nodes may also take over
/// a shard. The rest comes from the group's own movers, who need no service.
impl Public for Group {
    const SERVICE: &'static str = "shards";

    fn admit(node: Option<NodeId>, bytes: &Bytes) -> Result<(), Refused> {
        let command = Command::decode(bytes).ok_or(Refused::Malformed)?;
        let theirs = match &command {
            Command::Exec { .. }
            | Command::Prepare { .. }
            | Command::Settle(_)
            | Command::Fence { .. }
            | Command::Forget(_) => true,
            Command::Freeze { .. } => node.is_some(),
            _ => false,
        };
        match (theirs, command.fits()) {
            (true, true) => Ok(()),
            (true, false) => Err(Refused::TooLarge),
            (false, _) => Err(Refused::Malformed),
        }
    }

    fn admit_query(node: Option<NodeId>, query: &Bytes) -> Result<(), Refused> {
        match Question::decode(query).ok_or(Refused::Malformed)? {
            Question::Read(keys) if keys.len() > MAX_OPERATIONS => Err(Refused::TooLarge),
            Question::Image { .. } | Question::Leftovers if node.is_none() => {
                Err(Refused::Malformed)
            }
            Question::Take(_, _, keys) if keys.len() > MAX_OPERATIONS => Err(Refused::TooLarge),
            Question::Same(seen) if seen.len() > MAX_OPERATIONS => Err(Refused::TooLarge),
            Question::Duties => Err(Refused::Malformed),
            _ => Ok(()),
        }
    }
}
