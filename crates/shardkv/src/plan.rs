//! What a transaction would do: found out before anything is done, so that all of it happens or
//! nothing.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvpaxos::{MAX_VALUE, Version};
use lockmgr::Token;
use serde::{Deserialize, Serialize};

use crate::{AbortReason, Compare, MiniTransaction, Op, OpResult, ReadResult};

/// The net effect of a transaction on one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Write {
    /// Sets the value.
    Set(Bytes),
    /// Appends to the stored value.
    Append(Bytes),
    /// Deletes the key.
    Delete,
}

/// The writes and results that a transaction produces if it commits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// One write per key, in the order in which the keys were first written.
    pub writes: Vec<(Bytes, Write)>,
    /// One result per operation. Written versions are still 0.
    pub results: Vec<OpResult>,
}

/// A key's stored value, if any, and its version.
pub type StoredValue<'a> = (Option<&'a Bytes>, Version);

/// Evaluates `body` against the values that `lookup` returns, without writing anything.
///
/// # Errors
///
/// If a compare or an operation fails.
pub fn plan<'a>(
    body: &MiniTransaction,
    lookup: impl Fn(&Bytes) -> StoredValue<'a>,
) -> Result<Plan, AbortReason> {
    for (key, compare) in &body.compares {
        let (value, version) = lookup(key);
        let holds = match compare {
            Compare::Version(expected) => *expected == version,
            Compare::Value(expected) => value == Some(expected),
            Compare::Exists => value.is_some(),
            Compare::Absent => value.is_none(),
        };
        if !holds {
            return Err(AbortReason::CompareFailed(key.clone(), value.map(|_| version)));
        }
    }
    let mut builder = PlanBuilder::default();
    for (key, op) in &body.ops {
        let result = builder.evaluate(key, op, lookup(key))?;
        builder.plan.results.push(result);
    }
    Ok(builder.plan)
}

/// The maximum bytes that a transaction reads in one group, counting 16 extra per key. The results
/// are stored in the session and must fit into one `Install` command.
const MAX_READ_BYTES: usize = MAX_VALUE + (4 << 10);

/// Builds a [`Plan`] one operation at a time.
#[derive(Default)]
struct PlanBuilder {
    plan: Plan,
    /// The index of each key in `plan.writes`.
    write_index: BTreeMap<Bytes, usize>,
    bytes_read: usize,
}

impl PlanBuilder {
    fn pending_write(&self, key: &Bytes) -> Option<&Write> {
        self.write_index.get(key).map(|index| &self.plan.writes[*index].1)
    }

    /// Takes the key's pending write, leaving a placeholder that the caller must overwrite.
    fn take_write(&mut self, key: &Bytes) -> Option<Write> {
        let index = *self.write_index.get(key)?;
        Some(std::mem::replace(&mut self.plan.writes[index].1, Write::Delete))
    }

    fn write(&mut self, key: &Bytes, write: Write) {
        match self.write_index.get(key) {
            Some(index) => self.plan.writes[*index].1 = write,
            None => {
                self.write_index.insert(key.clone(), self.plan.writes.len());
                self.plan.writes.push((key.clone(), write));
            }
        }
    }

    /// Returns the key's value including this transaction's earlier writes.
    fn value(&self, key: &Bytes, stored: Option<&Bytes>) -> Option<Bytes> {
        match self.pending_write(key) {
            None => stored.cloned(),
            Some(Write::Set(value)) => Some(value.clone()),
            Some(Write::Append(tail)) => {
                Some(append_bytes(stored.cloned().unwrap_or_default(), tail))
            }
            Some(Write::Delete) => None,
        }
    }

    fn evaluate(
        &mut self,
        key: &Bytes,
        op: &Op,
        stored: StoredValue<'_>,
    ) -> Result<OpResult, AbortReason> {
        let (stored, version) = stored;
        Ok(match op {
            Op::Get => {
                let value = self.value(key, stored);
                self.bytes_read += value.as_ref().map_or(0, Bytes::len) + 16;
                if self.bytes_read > MAX_READ_BYTES {
                    return Err(AbortReason::TooLarge);
                }
                let is_own_write = self.pending_write(key).is_some();
                OpResult::Read(ReadResult {
                    value,
                    version: if is_own_write { Version(0) } else { version },
                })
            }
            Op::Put(value) => {
                self.write(key, Write::Set(value.clone()));
                OpResult::Written(Version(0))
            }
            Op::Append(tail) => {
                let write = match self.take_write(key) {
                    None if stored.is_some() => Write::Append(tail.clone()),
                    None | Some(Write::Delete) => Write::Set(tail.clone()),
                    Some(Write::Set(value)) => Write::Set(append_bytes(value, tail)),
                    Some(Write::Append(before)) => Write::Append(append_bytes(before, tail)),
                };
                let length = match &write {
                    Write::Append(tail) => stored.map_or(0, Bytes::len) + tail.len(),
                    Write::Set(value) => value.len(),
                    Write::Delete => 0,
                };
                if length > MAX_VALUE {
                    return Err(AbortReason::TooLarge);
                }
                self.write(key, write);
                OpResult::Written(Version(0))
            }
            Op::Delete => {
                let existed = self.value(key, stored).is_some();
                if stored.is_some() || self.pending_write(key).is_some() {
                    self.write(key, Write::Delete);
                }
                OpResult::Deleted(existed)
            }
            Op::Add { delta, min, max } => {
                let sum = parse_number(self.value(key, stored).as_ref())
                    .ok_or_else(|| AbortReason::NotANumber(key.clone()))?
                    .checked_add(*delta)
                    .filter(|sum| (min..=max).contains(&sum))
                    .ok_or_else(|| AbortReason::OutOfBounds(key.clone()))?;
                self.write(key, Write::Set(Bytes::from(sum.to_string())));
                OpResult::Sum(sum)
            }
            Op::Token(Token(token)) => {
                let highest = parse_number(self.value(key, stored).as_ref())
                    .ok_or_else(|| AbortReason::NotANumber(key.clone()))?;
                if u64::try_from(highest).is_ok_and(|highest| highest > *token) {
                    return Err(AbortReason::StaleToken(key.clone()));
                }
                self.write(key, Write::Set(Bytes::from(token.to_string())));
                OpResult::Written(Version(0))
            }
        })
    }
}

/// Appends `tail`, in place unless a snapshot or a reader shares the value.
pub(crate) fn append_bytes(value: Bytes, tail: &[u8]) -> Bytes {
    match value.try_into_mut() {
        Ok(mut buffer) => {
            buffer.extend_from_slice(tail);
            buffer.freeze()
        }
        Err(shared) => [&shared[..], tail].concat().into(),
    }
}

/// Parses a signed decimal integer. A missing value counts as 0.
fn parse_number(value: Option<&Bytes>) -> Option<i64> {
    value.map_or(Some(0), |value| std::str::from_utf8(value).ok()?.parse().ok())
}
