//! The wire contract with clients: that of every replicated machine, for a store.

use bytes::Bytes;
use paxosrsm::{Coded, Refused, front::Public, sessions};
use protocol::NodeId;

use crate::{command::Command, core::Store, question::Question};

pub use paxosrsm::front::{LogStatus, NodeStatus};

/// What is not within its limits, or makes no sense, is refused before anything is logged.
impl Public for Store {
    const SERVICE: &'static str = "kv";

    fn admit(_: Option<NodeId>, bytes: &Bytes) -> Result<(), Refused> {
        match sessions::Command::<Command>::decode(bytes) {
            Some(sessions::Command::Register) => Ok(()),
            Some(sessions::Command::Do { command, .. }) if command.fits() => Ok(()),
            Some(sessions::Command::Do { .. }) => Err(Refused::TooLarge),
            Some(sessions::Command::Bare(_)) | None => Err(Refused::Malformed),
        }
    }

    fn admit_query(_: Option<NodeId>, query: &Bytes) -> Result<(), Refused> {
        match Question::decode(query) {
            Some(question) if question.fits() => Ok(()),
            Some(_) => Err(Refused::TooLarge),
            None => Err(Refused::Malformed),
        }
    }
}
