//! The meaning of each command, as a function over the keys that a transaction has read.
//!
//! The caller [loads](Keyspace::load) the keys that a command [reads](Command::reads), sets the time
//! if the command [needs it](Keyspace::time_needed), applies the command, and commits the
//! [changes](Keyspace::changes). A command that fails changes nothing.

use std::ops::Range;

use bigdecimal::{BigDecimal, RoundingMode};
use bytes::Bytes;
use datastore::{Expiry, MAX_VALUE, Timestamp};
use imbl::{OrdMap, OrdSet};
use txn2pc::ReadResult;

use super::{
    command::{Command, ExpireIf, Read, Set, SetReply, TimeFormat, value_too_large},
    reply::{Reply, err},
    request::integer_arg,
};

/// The most digits of a number of `INCRBYFLOAT`, and also its largest exponent.
const MAX_DIGITS: u64 = 1024;
/// The digits after the point that `INCRBYFLOAT` keeps.
const FRACTION_DIGITS: i64 = 17;

/// The keys that a transaction has read or written. A clone is cheap.
#[derive(Clone, Default)]
pub(super) struct Keyspace {
    entries: OrdMap<Bytes, Entry>,
    /// The keys that were deleted since the latest checkpoint.
    deleted: OrdSet<Bytes>,
    /// The total size of the keys and values, in bytes.
    bytes: usize,
    /// The time of a key's group. The gateway's own clock may be wrong, and is never used.
    pub(super) now: Timestamp,
}

/// A key as the transaction sees it.
#[derive(Clone)]
pub(super) struct Entry {
    pub(super) value: Option<Bytes>,
    pub(super) expiry: Expiry,
    pub(super) change: Change,
}

/// How much of a key the transaction has written.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Change {
    Nothing,
    Deadline,
    Value,
}

impl Keyspace {
    /// Returns the key whose group's time `command` depends on, if any. Its keys must be loaded.
    ///
    /// `TIME` has no key, so the caller chooses a group for it.
    pub(super) fn time_needed<'a>(&self, command: &'a Command) -> Option<&'a Bytes> {
        let has_deadline = |key| self.entries[key].expiry != Expiry::Never;
        match command {
            Command::Set(key, _, Set { expiry: Some(Expiry::At(_)), .. })
            | Command::GetEx(key, Expiry::At(_))
            | Command::Expire(key, Expiry::At(_), _) => Some(key),
            Command::Expire(key, _, it) if (it.gt || it.lt) && has_deadline(key) => Some(key),
            Command::Read(key, Read::Deadline(_)) if has_deadline(key) => Some(key),
            _ => None,
        }
    }

    /// Executes `command`, whose keys must be loaded.
    pub(super) fn apply(&mut self, command: &Command) -> Reply {
        self.try_apply(command).unwrap_or_else(|error| error)
    }

    fn try_apply(&mut self, command: &Command) -> Result<Reply, Reply> {
        Ok(match command {
            Command::Constant(reply) => reply.clone(),
            Command::Time => self.time(),
            Command::Read(key, read) => self.read(key, read),
            Command::MGet(keys) => {
                Reply::Array(keys.iter().map(|key| self.get(key).into()).collect())
            }
            Command::Exists(keys) => {
                Reply::count(keys.iter().filter(|key| self.exists(key)).count())
            }
            Command::Set(key, value, options) => self.set(key, value, options),
            Command::MSet { pairs, if_absent } => {
                if *if_absent && pairs.iter().any(|(key, _)| self.exists(key)) {
                    return Ok(Reply::flag(false));
                }
                for (key, value) in pairs {
                    self.put(key, Some(value.clone()), Expiry::Never);
                }
                if *if_absent { Reply::flag(true) } else { Reply::OK }
            }
            Command::GetDel(key) => self.delete(key).into(),
            Command::GetEx(key, expiry) => {
                let value = self.get(key);
                self.expire(key, *expiry);
                value.into()
            }
            Command::Append(key, tail) => {
                Reply::count(self.overwrite(key, self.get(key).map_or(0, |it| it.len()), tail)?)
            }
            Command::SetRange(key, _, part) if part.is_empty() => self.read(key, &Read::Length),
            Command::SetRange(key, offset, part) => {
                Reply::count(self.overwrite(key, *offset, part)?)
            }
            Command::SetBit(key, offset, is_set) => {
                let old = self.get(key).and_then(|value| value.get(offset / 8).copied());
                let byte = old.unwrap_or(0);
                let mask = 0x80 >> (offset % 8);
                let new = if *is_set { byte | mask } else { byte & !mask };
                if old != Some(new) {
                    self.overwrite(key, offset / 8, &[new])?;
                }
                Reply::flag(byte & mask != 0)
            }
            Command::IncrBy(key, delta) => {
                let sum = self.get(key).map_or(Ok(0), |it| integer_arg(&it))?.checked_add(*delta);
                let sum = sum.ok_or_else(|| err("increment or decrement would overflow"))?;
                self.replace_value(key, sum.to_string().into());
                Reply::Integer(sum)
            }
            Command::IncrByFloat(key, delta) => {
                let sum = add_decimals(self.get(key).as_deref().unwrap_or(b"0"), delta)?;
                self.replace_value(key, sum.clone());
                Reply::Bulk(sum)
            }
            Command::Del(keys) => {
                Reply::count(keys.iter().filter_map(|key| self.delete(key)).count())
            }
            Command::Expire(key, expiry, condition) => {
                Reply::flag(self.allows(key, *expiry, *condition) && self.expire(key, *expiry))
            }
            Command::Persist(key) => Reply::flag(self.expire(key, Expiry::Never)),
            Command::Rename { from, .. } if !self.exists(from) => err("no such key"),
            Command::Rename { from, to, if_absent } => {
                let is_moved = from != to && self.copy(from, to, *if_absent);
                if is_moved {
                    self.delete(from);
                }
                if *if_absent { Reply::flag(is_moved) } else { Reply::OK }
            }
            Command::Copy { from, to, if_absent } => Reply::flag(self.copy(from, to, *if_absent)),
        })
    }

    fn read(&self, key: &Bytes, read: &Read) -> Reply {
        let value = self.get(key).unwrap_or_default();
        let bit = |at: usize| value.get(at / 8).is_some_and(|byte| byte & (0x80 >> (at % 8)) != 0);
        match read {
            Read::Value => self.get(key).into(),
            Read::Length => Reply::count(value.len()),
            Read::Type => Reply::status(if self.exists(key) { "string" } else { "none" }),
            Read::Range(start, end) => {
                // A slice would keep the whole value, and count only as itself.
                Reply::Bulk(Bytes::copy_from_slice(&value[positions(*start, *end, value.len())]))
            }
            Read::Bit(offset) => Reply::flag(bit(*offset)),
            Read::BitCount(start, end, unit) => {
                let Range { start, end } = positions(*start, *end, value.len() * 8 / unit);
                let start = start * unit;
                let end = end * unit;
                let bytes = start / 8..end.div_ceil(8);
                let outside =
                    (bytes.start * 8..start).chain(end..bytes.end * 8).filter(|at| bit(*at));
                let ones: u32 = value[bytes].iter().map(|byte| byte.count_ones()).sum();
                Reply::count(ones as usize - outside.count())
            }
            Read::Deadline(_) if !self.exists(key) => Reply::Integer(-2),
            Read::Deadline(TimeFormat { unit, is_absolute }) => {
                let Some(Timestamp(deadline)) = self.deadline(key) else {
                    return Reply::Integer(-1);
                };
                let micros =
                    if *is_absolute { deadline } else { deadline.saturating_sub(self.now.0) };
                Reply::Integer(((micros / 1000) as i64 + unit / 2) / unit)
            }
            Read::Invalid { error, .. } if self.exists(key) => error.clone(),
            Read::Invalid { if_missing, .. } => if_missing.clone(),
        }
    }

    fn set(&mut self, key: &Bytes, value: &Bytes, options: &Set) -> Reply {
        let old = (options.reply == SetReply::OldValue).then(|| self.get(key)).flatten();
        let is_allowed = options.must_exist.is_none_or(|must_exist| must_exist == self.exists(key));
        match options.expiry {
            _ if !is_allowed => {}
            Some(expiry) => {
                self.put(key, Some(value.clone()), Expiry::Never);
                self.expire(key, expiry);
            }
            None => self.replace_value(key, value.clone()),
        }
        match options.reply {
            SetReply::OldValue => old.into(),
            SetReply::OneOrZero => Reply::flag(is_allowed),
            SetReply::OkOrNil if is_allowed => Reply::OK,
            SetReply::OkOrNil => Reply::Nil,
        }
    }

    /// Writes `part` at `offset`, after padding the value with zeros. Returns the new length.
    fn overwrite(&mut self, key: &Bytes, offset: usize, part: &[u8]) -> Result<usize, Reply> {
        let end = Some(offset + part.len()).filter(|end| *end <= MAX_VALUE);
        let end = end.ok_or_else(value_too_large)?;
        let mut value = self.get(key).unwrap_or_default().to_vec();
        let length = end.max(value.len());
        value.resize(length, 0);
        value[offset..end].copy_from_slice(part);
        self.replace_value(key, value.into());
        Ok(length)
    }

    /// Copies a value with its deadline, and returns whether it did.
    fn copy(&mut self, from: &Bytes, to: &Bytes, if_absent: bool) -> bool {
        let is_allowed = self.exists(from) && !(if_absent && self.exists(to));
        if is_allowed {
            self.put(to, self.get(from), self.entries[from].expiry);
        }
        is_allowed
    }

    /// Returns whether `condition` holds. No deadline counts as the latest one.
    fn allows(&self, key: &Bytes, expiry: Expiry, condition: ExpireIf) -> bool {
        let ExpireIf { nx, xx, gt, lt } = condition;
        let new = expiry.deadline(self.now);
        match self.deadline(key) {
            None => !xx && !gt,
            old => !nx && (!gt || new > old) && (!lt || new < old),
        }
    }

    /// Sets or removes the deadline, and returns whether that wrote the key.
    fn expire(&mut self, key: &Bytes, expiry: Expiry) -> bool {
        if expiry.deadline(self.now).is_some_and(|deadline| deadline <= self.now) {
            return self.delete(key).is_some();
        }
        let entry = self.entries.get_mut(key).expect("the key is loaded");
        if entry.value.is_none() || (expiry == Expiry::Never && entry.expiry == Expiry::Never) {
            return false;
        }
        (entry.expiry, entry.change) = (expiry, entry.change.max(Change::Deadline));
        true
    }

    /// Returns the reply of `TIME`: seconds and microseconds.
    fn time(&self) -> Reply {
        let parts = [self.now.0 / 1_000_000, self.now.0 % 1_000_000];
        Reply::Array(parts.map(|it| Reply::bulk(it.to_string())).into())
    }

    fn delete(&mut self, key: &Bytes) -> Option<Bytes> {
        let value = self.get(key)?;
        self.put(key, None, Expiry::Never);
        self.deleted.insert(key.clone());
        Some(value)
    }

    /// Sets the value, and keeps the deadline.
    fn replace_value(&mut self, key: &Bytes, value: Bytes) {
        self.put(key, Some(value), self.entries[key].expiry);
    }

    fn put(&mut self, key: &Bytes, value: Option<Bytes>, expiry: Expiry) {
        self.insert(key.clone(), Entry { value, expiry, change: Change::Value });
    }

    fn insert(&mut self, key: Bytes, entry: Entry) {
        let key_bytes = key.len();
        let size = |entry: &Entry| key_bytes + entry.value.as_ref().map_or(0, Bytes::len);
        self.bytes += size(&entry);
        self.bytes -= self.entries.insert(key, entry).as_ref().map_or(0, size);
    }

    fn get(&self, key: &Bytes) -> Option<Bytes> {
        self.entries[key].value.clone()
    }

    pub(super) fn exists(&self, key: &Bytes) -> bool {
        self.entries[key].value.is_some()
    }

    fn deadline(&self, key: &Bytes) -> Option<Timestamp> {
        self.entries[key].expiry.deadline(self.now)
    }

    /// Adds a key as the store has it.
    pub(super) fn load(&mut self, key: Bytes, ReadResult { value, deadline, .. }: ReadResult) {
        let expiry = deadline.map_or(Expiry::Never, Expiry::At);
        self.insert(key, Entry { value, expiry, change: Change::Nothing });
    }

    /// Returns whether `key` has been loaded or written.
    pub(super) fn knows(&self, key: &Bytes) -> bool {
        self.entries.contains_key(key)
    }

    /// Returns the lowest key that has been loaded or written.
    pub(super) fn first_key(&self) -> Option<&Bytes> {
        self.entries.keys().next()
    }

    /// Returns the number of keys, and their bytes with those of their values.
    pub(super) fn size(&self) -> (usize, usize) {
        (self.entries.len(), self.bytes)
    }

    /// Returns the size of the values of `keys`, which must be loaded, in bytes.
    pub(super) fn value_bytes(&self, keys: &[Bytes]) -> usize {
        keys.iter().filter_map(|key| self.get(key)).map(|value| value.len()).sum()
    }

    /// Returns the current state, to compare with or to return to.
    pub(super) fn checkpoint(&mut self) -> Self {
        self.deleted.clear();
        self.clone()
    }

    /// Returns whether a value that was written before the latest `checkpoint` has been deleted since.
    pub(super) fn has_deleted_write_of(&self, checkpoint: &Self) -> bool {
        let mut before = self.deleted.iter().filter_map(|key| checkpoint.entries.get(key));
        before.any(|entry| entry.change == Change::Value && entry.value.is_some())
    }

    /// Returns the keys that were written.
    pub(super) fn changes(&self) -> impl Iterator<Item = (&Bytes, &Entry)> {
        self.entries.iter().filter(|(_, entry)| entry.change != Change::Nothing)
    }
}

/// Returns the positions from `start` through `end` in a sequence of `length` items. A negative
/// position counts from the end.
fn positions(start: i64, end: i64, length: usize) -> Range<usize> {
    let resolve = |at: i64| if at < 0 { (at + length as i64).max(0) } else { at } as usize;
    let range = resolve(start)..(resolve(end) + 1).min(length);
    if range.is_empty() || (end < start && start < 0) { 0..0 } else { range }
}

/// Adds two numbers in decimal, so that 0.1 + 0.2 is 0.3.
fn add_decimals(a: &[u8], b: &[u8]) -> Result<Bytes, Reply> {
    let parse = |text: &[u8]| {
        let is_numeric = |byte: &u8| byte.is_ascii_digit() || b"+-.eE".contains(byte);
        if text.strip_prefix(b"+").or(text.strip_prefix(b"-")).unwrap_or(text) == b"inf" {
            return Ok(None);
        }
        // `f64` has the grammar. The limits bound the work of the addition.
        Some(text)
            .filter(|text| text.len() as u64 <= MAX_DIGITS && text.iter().all(is_numeric))
            .and_then(|text| str::from_utf8(text).ok().filter(|text| text.parse::<f64>().is_ok()))
            .and_then(|text| text.parse::<BigDecimal>().ok())
            .filter(|number| number.fractional_digit_count().unsigned_abs() <= MAX_DIGITS)
            .map(|number| Some(number.with_scale_round(FRACTION_DIGITS, RoundingMode::HalfUp)))
            .ok_or_else(|| err("value is not a valid float"))
    };
    let sum = parse(a)?.zip(parse(b)?).map(|(a, b)| (a + b).normalized().to_plain_string());
    let sum = sum.filter(|sum| sum.len() as u64 <= MAX_DIGITS);
    sum.map(Bytes::from).ok_or_else(|| err("increment would produce NaN or Infinity"))
}
