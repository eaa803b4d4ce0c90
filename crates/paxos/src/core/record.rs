//! The records in a node's log.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

use super::KnownVote;
use crate::agreement::Record;

/// The maximum size of an encoded record, in bytes.
pub const MAX_RECORD: u64 = 4 << 20;

/// A record in a node's log.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeRecord {
    /// A promise, a vote, a chosen value or a checkpoint.
    Agreement(Record),
    /// The longest time that a leader lease lasts. After a restart, the node promises nothing this
    /// long. Written before the node's first grant, and after each checkpoint.
    Lease(Duration),
    /// The latest known vote of each member. Written once a second if it has changed, and after each
    /// checkpoint.
    KnownVotes(Vec<KnownVote>),
    /// This log is an older copy and must not be used to vote; see
    /// [`Output::VotesLost`](super::Output::VotesLost).
    VotesLost,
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
        }
    }
}
