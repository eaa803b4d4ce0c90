//! The records in a node's log.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use protocol::NodeId;
use serde::{Deserialize, Deserializer, Serialize, de::Error};

use super::KnownVote;
use crate::{Membership, Slot, agreement::Record, founding::Roster};

/// The maximum size of an encoded record, in bytes.
pub const MAX_RECORD: u64 = 4 << 20;

/// A record in a node's log.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeRecord {
    /// A promise, a vote, a chosen value or a checkpoint.
    Agreement(#[serde(deserialize_with = "read_in_range")] Record),
    /// The longest time that a leader lease lasts. After a restart, the node promises nothing this
    /// long. Written before the node's first grant, and after each checkpoint.
    Lease(Duration),
    /// The latest known vote of each member. Written once a second if it has changed, and after each
    /// checkpoint.
    KnownVotes(Vec<KnownVote>),
    /// This log is an older copy and must not be used to vote; see
    /// [`Output::VotesLost`](super::Output::VotesLost).
    VotesLost,
    /// The node's id and disk. Written at each step of founding, and after each checkpoint.
    Roster(Box<Roster>),
    /// The newest chosen membership. Written when the node learns of it, and after each checkpoint.
    Membership(Arc<Membership>),
    /// The configured address of each member.
    Addresses(BTreeMap<NodeId, NotedAddress>),
}

/// An address that a node has taken from its configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotedAddress {
    /// The configured address.
    pub address: String,
    /// The number of the membership in which the node has noted the address. A `Move` counts only if
    /// it is in a later membership.
    pub noted_in: u64,
}

/// Refuses a record with a slot beyond [`Slot::MAX`], with which recovery could overflow.
fn read_in_range<'de, D: Deserializer<'de>>(input: D) -> Result<Record, D::Error> {
    let record = Record::deserialize(input)?;
    let is_in_range = match record {
        Record::Promised { .. } => true,
        Record::Accepted { slot, committed, .. } => slot < Slot::END && committed <= Slot::END,
        Record::Learned { slot, .. } => slot < Slot::END,
        Record::Checkpoint { floor, committed, .. } => floor.max(committed) <= Slot::END,
    };
    if !is_in_range {
        return Err(D::Error::custom("a slot is out of range"));
    }
    Ok(record)
}

impl From<Roster> for NodeRecord {
    fn from(roster: Roster) -> Self {
        Self::Roster(Box::new(roster))
    }
}

impl From<Record> for NodeRecord {
    fn from(record: Record) -> Self {
        Self::Agreement(record)
    }
}

/// Prints a record of agreement without its wrapper, to keep traces short.
impl fmt::Debug for NodeRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Agreement(record) => record.fmt(f),
            Self::Lease(length) => write!(f, "Lease({length:?})"),
            Self::KnownVotes(votes) => write!(f, "KnownVotes({votes:?})"),
            Self::VotesLost => write!(f, "VotesLost"),
            Self::Roster(roster) => roster.fmt(f),
            Self::Membership(membership) => write!(f, "{membership}"),
            Self::Addresses(addresses) => write!(f, "Addresses({addresses:?})"),
        }
    }
}
