//! What a transaction would do: found out before anything is done, so that all of it happens or
//! nothing.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvpaxos::{MAX_VALUE, Version};
use lockmgr::Token;
use serde::{Deserialize, Serialize};

use crate::{Body, Cond, Failure, Op, Out, Seen};

/// What will become of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Write {
    /// It has this value.
    Set(Bytes),
    /// What it has grows by this.
    Append(Bytes),
    /// It is gone.
    Delete,
}

/// What a transaction would write, one write a key, and what it would be told.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// In the order of the first operation on each key.
    pub writes: Vec<(Bytes, Write)>,
    /// In the order of the operations. What was written has no version yet.
    pub outs: Vec<Out>,
}

/// A key as it is stored: its value, if it is there, and its version.
pub type Stored<'a> = (Option<&'a Bytes>, Version);

/// Finds out what `body` would do to keys that are as `look` says.
///
/// # Errors
///
/// Why it would do nothing.
pub fn plan<'a>(body: &Body, look: impl Fn(&Bytes) -> Stored<'a>) -> Result<Plan, Failure> {
    for (key, cond) in &body.conds {
        let (value, version) = look(key);
        let holds = match cond {
            Cond::Version(wanted) => *wanted == version,
            Cond::Value(wanted) => value == Some(wanted),
            Cond::Exists => value.is_some(),
            Cond::Absent => value.is_none(),
        };
        if !holds {
            return Err(Failure::Condition(key.clone(), value.map(|_| version)));
        }
    }
    let mut draft = Draft::default();
    for (key, op) in &body.ops {
        let out = draft.perform(key, op, look(key))?;
        draft.plan.outs.push(out);
    }
    Ok(draft.plan)
}

/// What a transaction reads of one group has at most so many bytes, sixteen for each key included:
/// the answer is remembered, and moves with the shard in one command.
const MAX_READ: usize = MAX_VALUE + (4 << 10);

/// A plan in the making.
#[derive(Default)]
struct Draft {
    plan: Plan,
    /// Where the write of each key stands in the plan.
    places: BTreeMap<Bytes, usize>,
    read: usize,
}

impl Draft {
    fn pending(&self, key: &Bytes) -> Option<&Write> {
        self.places.get(key).map(|at| &self.plan.writes[*at].1)
    }

    /// What will become of the key so far, to be changed and put back.
    fn take(&mut self, key: &Bytes) -> Option<Write> {
        let at = *self.places.get(key)?;
        Some(std::mem::replace(&mut self.plan.writes[at].1, Write::Delete))
    }

    fn write(&mut self, key: &Bytes, write: Write) {
        match self.places.get(key) {
            Some(at) => self.plan.writes[*at].1 = write,
            None => {
                self.places.insert(key.clone(), self.plan.writes.len());
                self.plan.writes.push((key.clone(), write));
            }
        }
    }

    /// The value that the key has now, within the transaction.
    fn value(&self, key: &Bytes, stored: Option<&Bytes>) -> Option<Bytes> {
        match self.pending(key) {
            None => stored.cloned(),
            Some(Write::Set(value)) => Some(value.clone()),
            Some(Write::Append(tail)) => Some(grown(stored.cloned().unwrap_or_default(), tail)),
            Some(Write::Delete) => None,
        }
    }

    fn perform(&mut self, key: &Bytes, op: &Op, stored: Stored<'_>) -> Result<Out, Failure> {
        let (stored, version) = stored;
        Ok(match op {
            Op::Get => {
                let value = self.value(key, stored);
                self.read += value.as_ref().map_or(0, Bytes::len) + 16;
                if self.read > MAX_READ {
                    return Err(Failure::TooLarge);
                }
                let own = self.pending(key).is_some();
                Out::Seen(Seen { value, version: if own { Version(0) } else { version } })
            }
            Op::Put(value) => {
                self.write(key, Write::Set(value.clone()));
                Out::Written(Version(0))
            }
            Op::Append(tail) => {
                let write = match self.take(key) {
                    None if stored.is_some() => Write::Append(tail.clone()),
                    None | Some(Write::Delete) => Write::Set(tail.clone()),
                    Some(Write::Set(value)) => Write::Set(grown(value, tail)),
                    Some(Write::Append(before)) => Write::Append(grown(before, tail)),
                };
                let length = match &write {
                    Write::Append(tail) => stored.map_or(0, Bytes::len) + tail.len(),
                    Write::Set(value) => value.len(),
                    Write::Delete => 0,
                };
                if length > MAX_VALUE {
                    return Err(Failure::TooLarge);
                }
                self.write(key, write);
                Out::Written(Version(0))
            }
            Op::Delete => {
                let existed = self.value(key, stored).is_some();
                if stored.is_some() || self.pending(key).is_some() {
                    self.write(key, Write::Delete);
                }
                Out::Deleted(existed)
            }
            Op::Add { delta, min, max } => {
                let sum = number(self.value(key, stored).as_ref())
                    .ok_or_else(|| Failure::NoNumber(key.clone()))?
                    .checked_add(*delta)
                    .filter(|sum| (min..=max).contains(&sum))
                    .ok_or_else(|| Failure::Bounds(key.clone()))?;
                self.write(key, Write::Set(Bytes::from(sum.to_string())));
                Out::Sum(sum)
            }
            Op::Token(Token(token)) => {
                let seen = number(self.value(key, stored).as_ref())
                    .ok_or_else(|| Failure::NoNumber(key.clone()))?;
                if u64::try_from(seen).is_ok_and(|seen| seen > *token) {
                    return Err(Failure::Late(key.clone()));
                }
                self.write(key, Write::Set(Bytes::from(token.to_string())));
                Out::Written(Version(0))
            }
        })
    }
}

/// Appends `tail`, in place unless a snapshot or a reader shares the value.
pub(crate) fn grown(value: Bytes, tail: &[u8]) -> Bytes {
    match value.try_into_mut() {
        Ok(mut own) => {
            own.extend_from_slice(tail);
            own.freeze()
        }
        Err(shared) => [&shared[..], tail].concat().into(),
    }
}

/// Decimal digits, with a sign if need be; what is not there is 0.
fn number(value: Option<&Bytes>) -> Option<i64> {
    value.map_or(Some(0), |value| std::str::from_utf8(value).ok()?.parse().ok())
}
