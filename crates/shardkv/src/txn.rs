//! Transactions: ids, operations, results, and their evaluation into a [`Plan`].
//!
//! A transaction is evaluated completely before anything is written, which makes it all-or-nothing.

use std::fmt;

use bytes::Bytes;
use kvpaxos::{MAX_COMMAND, MAX_KEY, MAX_VALUE, Version};
use lockmgr::Token;
use paxosrsm::{ClientId, SeqNum};
use serde::{Deserialize, Serialize};

/// The maximum number of compares and operations in one transaction.
pub const MAX_OPERATIONS: usize = 1024;
/// The maximum number of shards in one transaction.
pub const MAX_PARTICIPANTS: usize = 64;
/// The maximum size of one group's part of a transaction.
pub const MAX_BYTES_PER_GROUP: usize = MAX_COMMAND;

/// Identifies one attempt at a transaction, from a single put to a cross-group commit.
///
/// A resent request keeps its id. A new attempt after an abort takes a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TxnId {
    /// The client that issued it.
    pub client: ClientId,
    /// The client's sequence number.
    pub seq: SeqNum,
}

impl TxnId {
    /// A placeholder that matches no request, because client ids start at 1.
    pub const NONE: Self = Self { client: ClientId(0), seq: SeqNum(0) };
}

impl fmt::Display for TxnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.client.0, self.seq.0)
    }
}

/// An operation on one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Reads the value.
    Get,
    /// Sets the value.
    Put(Bytes),
    /// Appends to the value. A missing key counts as empty.
    Append(Bytes),
    /// Deletes the key.
    Delete,
    /// Adds to a decimal integer. A missing key counts as 0, and a sum outside the bounds aborts
    /// the transaction.
    Add {
        /// The amount to add.
        delta: i64,
        /// The smallest allowed sum.
        min: i64,
        /// The largest allowed sum.
        max: i64,
    },
    /// Stores a fencing token. Aborts the transaction if the key already holds a larger one.
    Token(Token),
}

impl Op {
    /// Returns whether the operation never writes.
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

/// A precondition on one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Compare {
    /// The key has this version. A missing key has the version of its shard's last deletion.
    Version(Version),
    /// The key has this value.
    Value(Bytes),
    /// The key exists.
    Exists,
    /// The key does not exist.
    Absent,
}

/// Operations that are applied atomically and in order if all compares hold.
///
/// See Aguilera et al., *Sinfonia*, 2007.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MiniTransaction {
    /// The preconditions, by key.
    pub compares: Vec<(Bytes, Compare)>,
    /// The operations, by key.
    pub ops: Vec<(Bytes, Op)>,
}

impl MiniTransaction {
    /// Creates a transaction with one operation and no compares.
    #[must_use]
    pub fn single(key: Bytes, op: Op) -> Self {
        Self { compares: Vec::new(), ops: vec![(key, op)] }
    }

    /// Returns the keys of the compares, then those of the operations, including duplicates.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let compares = self.compares.iter().map(|(key, _)| key);
        compares.chain(self.ops.iter().map(|(key, _)| key))
    }

    /// Like [`keys`](Self::keys), but pairs each key with whether it is written.
    pub(crate) fn accesses(&self) -> impl Iterator<Item = (&Bytes, bool)> {
        let compares = self.compares.iter().map(|(key, _)| (key, false));
        compares.chain(self.ops.iter().map(|(key, op)| (key, !op.is_read_only())))
    }

    /// Returns whether the transaction is non-empty and within all size limits.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        let count = self.compares.len() + self.ops.len();
        let compare = |(key, compare): &(Bytes, Compare)| match compare {
            Compare::Value(value) => key.len() + value.len(),
            _ => key.len(),
        };
        let size: usize = self.compares.iter().map(compare).sum::<usize>()
            + self.ops.iter().map(|(key, op)| key.len() + op.size()).sum::<usize>()
            // An allowance for length prefixes.
            + 16 * count;
        (1..=MAX_OPERATIONS).contains(&count)
            && size <= MAX_BYTES_PER_GROUP
            && self.keys().all(|key| key.len() <= MAX_KEY)
            && self.ops.iter().all(|(_, op)| op.size() <= MAX_VALUE)
    }
}

/// A key's value and version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadResult {
    /// The value, or `None` if the key does not exist.
    pub value: Option<Bytes>,
    /// The version of the key's last write, or of the shard's last deletion if the key is missing.
    /// A transaction's own uncommitted write has version 0.
    pub version: Version,
}

/// The result of one [`Op`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpResult {
    /// The value that a `Get` read.
    Read(ReadResult),
    /// The key's new version. It is 0 in two-phase commit, where results are computed before the
    /// write.
    Written(Version),
    /// Whether the deleted key existed.
    Deleted(bool),
    /// The value after an `Add`.
    Sum(i64),
}

/// The reason why a transaction was aborted. None of its operations was or will be applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AbortReason {
    /// A compare on this key failed. Carries the key's version, if it exists.
    #[error("a condition on `{}` does not hold", .0.escape_ascii())]
    CompareFailed(Bytes, Option<Version>),
    /// A value would exceed its size limit, or the transaction reads or writes too much.
    #[error("a value would exceed {MAX_VALUE} bytes, or the total {MAX_BYTES_PER_GROUP} bytes")]
    TooLarge,
    /// An `Add` or `Token` found a value that is not a decimal integer.
    #[error("`{}` is not an integer", .0.escape_ascii())]
    NotANumber(Bytes),
    /// The sum of an `Add` would be outside its bounds.
    #[error("`{}` would leave its bounds", .0.escape_ascii())]
    OutOfBounds(Bytes),
    /// Another prepared transaction holds a conflicting lock.
    #[error("conflict with transaction {0}")]
    Conflict(TxnId),
    /// The transaction timed out, lost to a concurrent transaction, or was aborted in another
    /// shard. A new attempt may succeed.
    #[error("the transaction was preempted by a timeout or a concurrent transaction")]
    Preempted,
    /// The key holds a larger fencing token, so the client has lost its lock.
    #[error("the lock was lost: `{}` holds a newer fencing token", .0.escape_ascii())]
    StaleToken(Bytes),
}
