//! Transactions: ids, operations, results, and their evaluation into a [`Plan`].
//!
//! A transaction is evaluated completely before anything is written, which makes it all-or-nothing.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvpaxos::MAX_COMMAND;
use lockmgr::Token;
use protocol::codec;
use serde::{Deserialize, Serialize};
use table::{Entry, Expiry, MAX_KEY, MAX_VALUE, Table, Timestamp, Version, Write, append};

/// The maximum number of compares and operations in one transaction, and of keys in one read: as many
/// as always have room for their results.
pub const MAX_OPERATIONS: usize = MAX_VALUE / MAX_OVERHEAD_BYTES;
/// The maximum number of shards in one transaction.
pub const MAX_PARTICIPANTS: usize = 256;
/// The maximum encoded size of one group's part of a transaction.
pub const MAX_BYTES_PER_GROUP: usize = MAX_COMMAND;
/// The maximum encoded size of a transaction's results in one group. They are stored in the client's
/// session, and must fit into one `Install` command when the shard migrates.
const MAX_RESULT_BYTES: usize = MAX_VALUE + (4 << 10);
/// A bound on the encoded size of a result, without its value.
const MAX_OVERHEAD_BYTES: usize = 32;

/// Identifies one attempt at a transaction.
///
/// A resent request keeps its id. A new attempt after an abort takes a new one.
pub type TxnId = shardkv::layer::RequestId;

/// An operation on one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Reads the value.
    Get,
    /// Sets the value, and removes the deadline.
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
    /// Sets or removes the deadline of the key, if it exists. Put it after the write of the value.
    Expire(Expiry),
}

/// How a request uses a key, which determines the lock that it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// The key is read or compared. This conflicts with writes.
    Read,
    /// The key is written. This conflicts with every other access.
    Write,
}

impl Op {
    /// Returns whether the operation never writes.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        match self {
            Self::Get => true,
            Self::Put(_) | Self::Append(_) | Self::Delete => false,
            Self::Add { .. } | Self::Token(_) | Self::Expire(_) => false,
        }
    }

    /// Returns the size of the value that the operation carries, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::Put(value) | Self::Append(value) => value.len(),
            Self::Get | Self::Delete | Self::Add { .. } | Self::Token(_) | Self::Expire(_) => 0,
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
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> + Clone {
        let compares = self.compares.iter().map(|(key, _)| key);
        compares.chain(self.ops.iter().map(|(key, _)| key))
    }

    /// Like [`keys`](Self::keys), but pairs each key with the way in which it is used.
    pub(crate) fn accesses(&self) -> impl Iterator<Item = (&Bytes, Access)> {
        let compares = self.compares.iter().map(|(key, _)| (key, Access::Read));
        let ops = self.ops.iter().map(|(key, op)| {
            let access = if op.is_read_only() { Access::Read } else { Access::Write };
            (key, access)
        });
        compares.chain(ops)
    }

    /// Returns whether the transaction only reads and compares.
    pub(crate) fn is_read_only(&self) -> bool {
        self.ops.iter().all(|(_, op)| op.is_read_only())
    }

    /// Returns what a client sends as the leader's time: a placeholder if the transaction
    /// sets a deadline, and otherwise `None`.
    #[must_use]
    pub fn time_placeholder(&self) -> Option<Timestamp> {
        let sets_deadline = self
            .ops
            .iter()
            .any(|(_, op)| matches!(op, Op::Expire(expiry) if *expiry != Expiry::Never));
        if sets_deadline { Some(Timestamp(0)) } else { None }
    }

    /// Returns whether the transaction is non-empty and within all size limits.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        let count = self.compares.len() + self.ops.len();
        (1..=MAX_OPERATIONS).contains(&count)
            && codec::size(self) <= MAX_BYTES_PER_GROUP as u64
            && self.keys().all(|key| key.len() <= MAX_KEY)
            && self.ops.iter().all(|(_, op)| op.size() <= MAX_VALUE)
    }
}

/// A key's value, version and deadline.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadResult {
    /// The value, or `None` if the key does not exist.
    pub value: Option<Bytes>,
    /// The version of the key's last write, or of the shard's last deletion if the key is missing.
    /// A write that is not applied yet has version 0.
    pub version: Version,
    /// The time at which the key expires.
    pub deadline: Option<Timestamp>,
}

impl ReadResult {
    /// Returns whether the value is from a write that is not applied yet.
    #[must_use]
    pub fn lacks_version(&self) -> bool {
        self.value.is_some() && self.version == Version(0)
    }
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
    /// Any result in a resent request, if the shard no longer keeps it. The transaction has committed. A
    /// shard always keeps the first four results of its part, unless they are values.
    Discarded,
    /// Whether the key of an `Expire` existed.
    DeadlineSet(bool),
}

impl OpResult {
    /// Returns the size of the value that a `Get` has read, in bytes.
    pub(crate) fn value_bytes(&self) -> usize {
        match self {
            Self::Read(ReadResult { value: Some(value), .. }) => value.len(),
            _ => 0,
        }
    }

    /// Returns the result of a `Get`, or `None` for any other operation.
    #[must_use]
    pub fn into_read(self) -> Option<ReadResult> {
        match self {
            Self::Read(read) => Some(read),
            _ => None,
        }
    }
}

/// The reason why a transaction was aborted. None of its operations was or will be applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AbortReason {
    /// A compare failed.
    #[error("a condition on `{}` does not hold", .key.escape_ascii())]
    CompareFailed {
        /// The key whose condition is false.
        key: Bytes,
        /// The key's current version, or `None` if the key does not exist.
        version: Option<Version>,
    },
    /// A value would exceed its size limit, or the transaction reads or writes too much.
    #[error("a value would exceed {MAX_VALUE} bytes, or the total {MAX_BYTES_PER_GROUP} bytes")]
    TooLarge,
    /// An `Add` or `Token` found a value that is not a decimal integer.
    #[error("`{}` is not an integer", .0.escape_ascii())]
    NotANumber(Bytes),
    /// The sum of an `Add` would be outside its bounds.
    #[error("`{}` would be out of range", .0.escape_ascii())]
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
    /// A group refused its part because the given node is out of space.
    #[error("{0} is out of space")]
    NoSpace(protocol::NodeId),
    /// The transaction sets a deadline, and too few clocks of its group agree.
    #[error("the group has no time, because too few of its clocks agree; set the clocks right")]
    NoTime,
    /// The group of this shard did not answer. Either it never got the transaction, or that writes nothing.
    #[error("the group of {0} did not answer")]
    Unreachable(shardkv::ShardId),
    /// A group has refused its part for this cause. Only the client knows this reason; no group logs it.
    #[error("{0}")]
    Unavailable(String),
}

impl AbortReason {
    /// Returns the key that has caused the abort, if one has.
    pub(crate) fn key(&self) -> Option<&Bytes> {
        match self {
            Self::CompareFailed { key, .. }
            | Self::NotANumber(key)
            | Self::OutOfBounds(key)
            | Self::StaleToken(key) => Some(key),
            _ => None,
        }
    }
}

/// The writes and results that a transaction produces if it commits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// One write per key, in the order in which the keys were first written.
    pub writes: Vec<(Bytes, Write)>,
    /// One result per operation. Written versions are still 0.
    pub results: Vec<OpResult>,
}

impl ReadResult {
    /// Returns what is stored under `key`, ignoring locks.
    ///
    /// A missing key has the version of the shard's last deletion. That lets validation notice a
    /// key that was created and deleted between two reads.
    #[must_use]
    pub fn of(table: &Table, key: &[u8]) -> Self {
        match table.get(key) {
            Some(Entry { value, version, deadline }) => {
                Self { value: Some(value), version, deadline }
            }
            None => Self { version: table.last_deletion(), ..Self::default() },
        }
    }
}

/// Evaluates `body` against the values that `lookup` returns, without writing anything. Deadlines
/// count from `now`, which is 0 if the group has no time.
///
/// # Errors
///
/// If a compare or an operation fails.
pub fn plan(
    body: &MiniTransaction,
    now: Timestamp,
    lookup: impl Fn(&Bytes) -> ReadResult,
) -> Result<Plan, AbortReason> {
    // The compares see the stored values, and none of the transaction's own writes.
    for (key, compare) in &body.compares {
        let ReadResult { value, version, .. } = lookup(key);
        let holds = match compare {
            Compare::Version(expected) => *expected == version,
            Compare::Value(expected) => value.as_ref() == Some(expected),
            Compare::Exists => value.is_some(),
            Compare::Absent => value.is_none(),
        };
        if !holds {
            let version = if value.is_some() { Some(version) } else { None };
            return Err(AbortReason::CompareFailed { key: key.clone(), version });
        }
    }

    // Each operation sees the writes of the operations before it.
    let mut builder = PlanBuilder { now, ..PlanBuilder::default() };
    for (key, op) in &body.ops {
        // A put does not depend on the stored value, so it needs no lookup.
        let stored = if matches!(op, Op::Put(_)) { ReadResult::default() } else { lookup(key) };
        let result = builder.evaluate(key, op, &stored)?;

        let result_bytes = match result {
            // The version is filled in later.
            OpResult::Written(_) => MAX_OVERHEAD_BYTES,
            _ => codec::size(&result) as usize,
        };
        builder.count_bytes(result_bytes)?;
        builder.plan.results.push(result);
    }
    Ok(builder.plan)
}

/// Builds a [`Plan`] one operation at a time.
#[derive(Default)]
struct PlanBuilder {
    plan: Plan,
    now: Timestamp,
    /// The index of each key in `plan.writes`.
    write_index: BTreeMap<Bytes, usize>,
    /// The total of [`count_bytes`](Self::count_bytes).
    counted_bytes: usize,
}

impl PlanBuilder {
    /// Returns the combined effect of the earlier operations on `key`, if any has written it.
    fn pending_write(&self, key: &Bytes) -> Option<&Write> {
        let (_, write) = &self.plan.writes[*self.write_index.get(key)?];
        Some(write)
    }

    fn pending_write_mut(&mut self, key: &Bytes) -> Option<&mut Write> {
        let (_, write) = &mut self.plan.writes[*self.write_index.get(key)?];
        Some(write)
    }

    /// Takes the key's pending write, leaving a placeholder that the caller must overwrite.
    fn take_write(&mut self, key: &Bytes) -> Option<Write> {
        Some(std::mem::replace(self.pending_write_mut(key)?, Write::Delete))
    }

    /// Sets the key's pending write, in place of any earlier one.
    fn write(&mut self, key: &Bytes, write: Write) {
        if let Some(pending) = self.pending_write_mut(key) {
            *pending = write;
        } else {
            self.write_index.insert(key.clone(), self.plan.writes.len());
            self.plan.writes.push((key.clone(), write));
        }
    }

    /// Returns the key's value including this transaction's earlier writes.
    fn value(&self, key: &Bytes, stored: Option<&Bytes>) -> Option<Bytes> {
        match self.pending_write(key) {
            None | Some(Write::Deadline(_)) => stored.cloned(),
            Some(Write::Set { value, .. }) => Some(value.clone()),
            Some(Write::Append(tail)) => Some(append(stored.cloned().unwrap_or_default(), tail)),
            Some(Write::Delete) => None,
        }
    }

    /// Returns the key's deadline including this transaction's earlier writes.
    fn deadline(&self, key: &Bytes, stored: &ReadResult) -> Option<Timestamp> {
        match self.pending_write(key) {
            None | Some(Write::Append(_)) => stored.deadline,
            Some(Write::Set { deadline, .. } | Write::Deadline(deadline)) => *deadline,
            Some(Write::Delete) => None,
        }
    }

    /// Sets the key's value, and keeps its deadline.
    fn replace_value(&mut self, key: &Bytes, value: String, stored: &ReadResult) {
        self.write(key, Write::Set { value: value.into(), deadline: self.deadline(key, stored) });
    }

    /// Counts a result or a stored value that the plan will hold, and fails if there are too many.
    fn count_bytes(&mut self, bytes: usize) -> Result<(), AbortReason> {
        self.counted_bytes += bytes;
        if self.counted_bytes > MAX_RESULT_BYTES {
            return Err(AbortReason::TooLarge);
        }
        Ok(())
    }

    /// Returns the key's value as an integer, including this transaction's earlier writes.
    fn number(&self, key: &Bytes, stored: Option<&Bytes>) -> Result<i64, AbortReason> {
        let value = self.value(key, stored);
        parse_number(value.as_ref()).ok_or_else(|| AbortReason::NotANumber(key.clone()))
    }

    /// Adds the write of one operation to the plan, and returns the operation's result.
    fn evaluate(
        &mut self,
        key: &Bytes,
        op: &Op,
        stored: &ReadResult,
    ) -> Result<OpResult, AbortReason> {
        let old = stored.value.as_ref();
        Ok(match op {
            Op::Get => {
                let value = self.value(key, old);
                let is_own_write = self.pending_write(key).is_some();
                let version = if is_own_write { Version(0) } else { stored.version };
                OpResult::Read(ReadResult { value, version, deadline: self.deadline(key, stored) })
            }
            Op::Put(value) => {
                self.write(key, Write::Set { value: value.clone(), deadline: None });
                OpResult::Written(Version(0))
            }
            Op::Append(tail) => {
                self.append(key, tail, old)?;
                OpResult::Written(Version(0))
            }
            Op::Delete => {
                let existed = self.value(key, old).is_some();
                if old.is_some() || self.pending_write(key).is_some() {
                    self.write(key, Write::Delete);
                }
                OpResult::Deleted(existed)
            }
            Op::Add { delta, min, max } => {
                let sum = match self.number(key, old)?.checked_add(*delta) {
                    Some(sum) if (*min..=*max).contains(&sum) => sum,
                    _ => return Err(AbortReason::OutOfBounds(key.clone())),
                };
                self.replace_value(key, sum.to_string(), stored);
                OpResult::Sum(sum)
            }
            Op::Token(Token(token)) => {
                let highest = self.number(key, old)?;
                if u64::try_from(highest).is_ok_and(|highest| highest > *token) {
                    return Err(AbortReason::StaleToken(key.clone()));
                }
                self.replace_value(key, token.to_string(), stored);
                OpResult::Written(Version(0))
            }
            Op::Expire(expiry) => OpResult::DeadlineSet(self.expire(key, *expiry, old)?),
        })
    }

    /// Merges an append with the key's pending write, because a plan has only one write for each key.
    fn append(
        &mut self,
        key: &Bytes,
        tail: &Bytes,
        stored: Option<&Bytes>,
    ) -> Result<(), AbortReason> {
        let write = match self.take_write(key) {
            None if stored.is_some() => Write::Append(tail.clone()),
            None | Some(Write::Delete) => Write::Set { value: tail.clone(), deadline: None },
            Some(Write::Set { value, deadline }) => {
                Write::Set { value: append(value, tail), deadline }
            }
            Some(Write::Append(before)) => Write::Append(append(before, tail)),
            // No write both appends and sets a deadline, so the plan must hold the whole value.
            Some(Write::Deadline(deadline)) => {
                self.count_bytes(stored.map_or(0, Bytes::len))?;
                Write::Set { value: append(stored.cloned().unwrap_or_default(), tail), deadline }
            }
        };

        // An `Append` holds only the tail, but the limit is on the whole value.
        let kept = match (&write, stored) {
            (Write::Append(_), Some(stored)) => stored.len(),
            _ => 0,
        };
        if kept + write.size() > MAX_VALUE {
            return Err(AbortReason::TooLarge);
        }
        self.write(key, write);
        Ok(())
    }

    /// Sets the key's deadline, and returns whether the key exists.
    fn expire(
        &mut self,
        key: &Bytes,
        expiry: Expiry,
        stored: Option<&Bytes>,
    ) -> Result<bool, AbortReason> {
        let Some(value) = self.value(key, stored) else { return Ok(false) };
        if expiry != Expiry::Never && self.now == Timestamp(0) {
            return Err(AbortReason::NoTime);
        }

        let deadline = expiry.deadline(self.now);
        let write = match self.pending_write(key) {
            _ if deadline.is_some_and(|deadline| deadline <= self.now) => Write::Delete,
            None | Some(Write::Deadline(_)) => Write::Deadline(deadline),
            Some(Write::Set { .. } | Write::Delete) => Write::Set { value, deadline },
            // No write both appends and sets a deadline, so the plan must hold the whole value.
            Some(Write::Append(_)) => {
                self.count_bytes(stored.map_or(0, Bytes::len))?;
                Write::Set { value, deadline }
            }
        };
        self.write(key, write);
        Ok(true)
    }
}

/// Parses a signed decimal integer. A missing value counts as 0. `007` and `+7` are text: a sum
/// would not keep their form.
pub(crate) fn parse_number(value: Option<&Bytes>) -> Option<i64> {
    let Some(value) = value else { return Some(0) };
    let number: i64 = std::str::from_utf8(value).ok()?.parse().ok()?;
    if number.to_string() == *value { Some(number) } else { None }
}
