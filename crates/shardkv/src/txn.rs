//! The nouns: transactions by name, what they ask, what they are told.

use std::fmt;

use bytes::Bytes;
use kvpaxos::{MAX_COMMAND, MAX_KEY, MAX_VALUE, Version};
use lockmgr::Token;
use paxosrsm::{ClientId, SeqNum};
use serde::{Deserialize, Serialize};

/// Operations and conditions in one transaction, at most.
pub const MAX_OPERATIONS: usize = 1024;
/// Shards that one transaction touches, at most.
pub const MAX_PARTICIPANTS: usize = 64;
/// What one group is asked to write in a transaction, and what it reads for it, have at most so many
/// bytes each.
pub const MAX_BYTES_PER_GROUP: usize = MAX_COMMAND;

/// One attempt of one client to do one thing, whether a single put or a transaction over many
/// groups. The same name never means another thing: who tries something else takes the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TxnId {
    /// Whose.
    pub client: ClientId,
    /// Which of its requests.
    pub seq: SeqNum,
}

impl TxnId {
    /// The id of no request: client ids begin at 1.
    pub const NONE: Self = Self { client: ClientId(0), seq: SeqNum(0) };
}

impl fmt::Display for TxnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.client.0, self.seq.0)
    }
}

/// What is done to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Show it.
    Get,
    /// Set it.
    Put(Bytes),
    /// Add to its end, or to nothing.
    Append(Bytes),
    /// Forget it.
    Delete,
    /// Add to the number that it is, or to 0; a result outside the bounds fails the whole.
    Add {
        /// How much.
        delta: i64,
        /// The least that it may be then.
        min: i64,
        /// The most.
        max: i64,
    },
    /// Remember the token of the lock under which this is done. If somebody has been here under a later
    /// one, the lock was lost, and the whole fails.
    Token(Token),
}

impl Op {
    /// Whether it leaves everything as it is.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        matches!(self, Self::Get)
    }

    fn size(&self) -> usize {
        match self {
            Self::Put(value) | Self::Append(value) => value.len(),
            Self::Get | Self::Delete | Self::Add { .. } | Self::Token(_) => 0,
        }
    }
}

/// What must be true of a key before anything is done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Compare {
    /// It has this version. Of a key that is not there: that of the shard's latest deletion.
    Version(Version),
    /// It has this value.
    Value(Bytes),
    /// It is there.
    Exists,
    /// It is not there.
    Absent,
}

/// A minitransaction: if all conditions hold, all operations happen, in order and at one moment;
/// otherwise none does (Aguilera and others, *Sinfonia*, 2007).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MiniTransaction {
    /// The conditions.
    pub compares: Vec<(Bytes, Compare)>,
    /// The operations.
    pub ops: Vec<(Bytes, Op)>,
}

impl MiniTransaction {
    /// One operation, without a condition.
    #[must_use]
    pub fn single(key: Bytes, op: Op) -> Self {
        Self { compares: Vec::new(), ops: vec![(key, op)] }
    }

    /// Every key that it names, as often as it names it.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let compares = self.compares.iter().map(|(key, _)| key);
        compares.chain(self.ops.iter().map(|(key, _)| key))
    }

    /// The same keys, each with whether it is written.
    pub(crate) fn accesses(&self) -> impl Iterator<Item = (&Bytes, bool)> {
        let compares = self.compares.iter().map(|(key, _)| (key, false));
        compares.chain(self.ops.iter().map(|(key, op)| (key, !op.is_read_only())))
    }

    /// Whether every part of it, and the whole, is within the limits.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        let count = self.compares.len() + self.ops.len();
        let compare = |(key, compare): &(Bytes, Compare)| match compare {
            Compare::Value(value) => key.len() + value.len(),
            _ => key.len(),
        };
        let size: usize = self.compares.iter().map(compare).sum::<usize>()
            + self.ops.iter().map(|(key, op)| key.len() + op.size()).sum::<usize>()
            // Room for what says how long each is.
            + 16 * count;
        (1..=MAX_OPERATIONS).contains(&count)
            && size <= MAX_BYTES_PER_GROUP
            && self.keys().all(|key| key.len() <= MAX_KEY)
            && self.ops.iter().all(|(_, op)| op.size() <= MAX_VALUE)
    }
}

/// A key as it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadResult {
    /// What it has; `None` if it is not there.
    pub value: Option<Bytes>,
    /// When its shard was last written there; of a key that is not there, when something was last
    /// deleted from its shard. [`Version`] 0 is what the transaction itself is about to write.
    pub version: Version,
}

/// What came of one operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpResult {
    /// What a get showed.
    Read(ReadResult),
    /// Written. The version is 0 until the whole is settled.
    Written(Version),
    /// Deleted: whether there was anything.
    Deleted(bool),
    /// The sum.
    Sum(i64),
}

/// Why nothing of a transaction was done, and nothing ever will be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AbortReason {
    /// A condition does not hold: on which key, and the version that it has, if it is there.
    #[error("a condition on `{}` does not hold", .0.escape_ascii())]
    CompareFailed(Bytes, Option<Version>),
    /// A value would be longer than its limit, or the whole reads or writes too much.
    #[error(
        "a value would have more than {MAX_VALUE} bytes, or all of them more than {MAX_BYTES_PER_GROUP}"
    )]
    TooLarge,
    /// What should be added to is no number.
    #[error("`{}` is no whole number", .0.escape_ascii())]
    NotANumber(Bytes),
    /// The sum would be outside its bounds.
    #[error("`{}` would leave its bounds", .0.escape_ascii())]
    OutOfBounds(Bytes),
    /// Another transaction has what this one needs.
    #[error("transaction {0} is in the way")]
    Conflict(TxnId),
    /// Somebody else saw to it that it does not happen: it was taken for dead.
    #[error("it was stopped before it was prepared")]
    Preempted,
    /// Somebody has been there under a later token.
    #[error("the lock was lost: `{}` has seen a later token", .0.escape_ascii())]
    StaleToken(Bytes),
}
