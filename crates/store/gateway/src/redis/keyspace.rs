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
    command::{
        Command, ExpireIf, PositionUnit, Read, SetIf, SetOptions, SetReply, TimeFormat,
        is_reversed_from_end, value_too_large,
    },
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
    /// `None` if the key does not exist.
    pub(super) value: Option<Bytes>,
    pub(super) expiry: Expiry,
    pub(super) change: Change,
}

/// How much of a key the transaction has written. A later variant includes the earlier ones.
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
            // A deadline that has passed already deletes the key.
            Command::Set {
                key, options: SetOptions { expiry: Some(Expiry::At(_)), .. }, ..
            }
            | Command::GetEx { key, expiry: Expiry::At(_) }
            | Command::Expire { key, expiry: Expiry::At(_), .. } => Some(key),
            // The new deadline counts from now, and is compared with the old one.
            Command::Expire { key, condition, .. }
                if (condition.gt || condition.lt) && has_deadline(key) =>
            {
                Some(key)
            }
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
            Command::Set { key, value, options } => self.set(key, value, options),
            Command::MSet { pairs, if_absent } => {
                if *if_absent && pairs.iter().any(|(key, _)| self.exists(key)) {
                    return Ok(Reply::Integer(0));
                }
                for (key, value) in pairs {
                    self.put(key, Some(value.clone()), Expiry::Never);
                }
                if *if_absent { Reply::Integer(1) } else { Reply::OK }
            }
            Command::GetDel(key) => self.delete(key).into(),
            Command::GetEx { key, expiry } => {
                let value = self.get(key);
                self.expire(key, *expiry);
                value.into()
            }
            Command::Append { key, tail } => {
                let length = self.get(key).map_or(0, |value| value.len());
                Reply::count(self.overwrite(key, length, tail)?)
            }
            // As in Redis, an empty part neither creates the key nor pads its value.
            Command::SetRange { key, part, .. } if part.is_empty() => self.read(key, &Read::Length),
            Command::SetRange { key, offset, part } => {
                Reply::count(self.overwrite(key, *offset, part)?)
            }
            Command::SetBit { key, offset, is_set } => self.set_bit(key, *offset, *is_set)?,
            Command::IncrBy { key, delta } => self.increment(key, *delta)?,
            Command::IncrByFloat { key, delta } => {
                let sum = add_decimals(self.get(key).as_deref().unwrap_or(b"0"), delta)?;
                self.replace_value(key, sum.clone());
                Reply::Bulk(sum)
            }
            Command::Del(keys) => {
                let mut count = 0;
                for key in keys {
                    if self.delete(key).is_some() {
                        count += 1;
                    }
                }
                Reply::count(count)
            }
            Command::Expire { key, expiry, condition } => {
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
        match read {
            Read::Value => self.get(key).into(),
            Read::Length => Reply::count(value.len()),
            Read::Type => Reply::status(if self.exists(key) { "string" } else { "none" }),
            Read::Range { start, end } => {
                // A slice would keep the whole value, and count only as itself.
                Reply::Bulk(Bytes::copy_from_slice(&value[positions(*start, *end, value.len())]))
            }
            Read::Bit(offset) => Reply::flag(is_bit_set(&value, *offset)),
            Read::BitCount { start, end, unit } => {
                Reply::count(count_ones(&value, *start, *end, *unit))
            }
            Read::Deadline(format) => self.read_deadline(key, *format),
            Read::Invalid { error, .. } if self.exists(key) => error.clone(),
            Read::Invalid { if_missing, .. } => if_missing.clone(),
        }
    }

    /// Returns the reply of `TTL` or a variant: the deadline, rounded to the nearest unit. A
    /// missing key gives -2, and a key without a deadline gives -1.
    fn read_deadline(&self, key: &Bytes, format: TimeFormat) -> Reply {
        if !self.exists(key) {
            return Reply::Integer(-2);
        }
        let Some(Timestamp(deadline)) = self.deadline(key) else { return Reply::Integer(-1) };

        let TimeFormat { unit_millis, is_absolute } = format;
        let micros = if is_absolute { deadline } else { deadline.saturating_sub(self.now.0) };
        let millis = (micros / 1000) as i64;
        Reply::Integer((millis + unit_millis / 2) / unit_millis)
    }

    fn set(&mut self, key: &Bytes, value: &Bytes, options: &SetOptions) -> Reply {
        // The key is loaded only if an option needs it, so a plain `SET` must not look at it.
        let old_value = if options.reply == SetReply::OldValue { self.get(key) } else { None };
        let is_allowed = match options.condition {
            SetIf::Always => true,
            SetIf::Absent => !self.exists(key),
            SetIf::Present => self.exists(key),
        };

        if is_allowed {
            match options.expiry {
                Some(expiry) => {
                    self.put(key, Some(value.clone()), Expiry::Never);
                    self.expire(key, expiry);
                }
                None => self.replace_value(key, value.clone()),
            }
        }

        match options.reply {
            SetReply::OldValue => old_value.into(),
            SetReply::OneOrZero => Reply::flag(is_allowed),
            SetReply::OkOrNil if is_allowed => Reply::OK,
            SetReply::OkOrNil => Reply::Nil,
        }
    }

    /// Executes `SETBIT`, whose reply is the old bit.
    fn set_bit(&mut self, key: &Bytes, offset: usize, is_set: bool) -> Result<Reply, Reply> {
        let stored_byte = self.get(key).and_then(|value| value.get(offset / 8).copied());
        let old_byte = stored_byte.unwrap_or(0);
        let mask = bit_mask(offset);
        let new_byte = if is_set { old_byte | mask } else { old_byte & !mask };

        // A byte beyond the end of the value is written even if it stays 0: the value grows.
        if stored_byte != Some(new_byte) {
            self.overwrite(key, offset / 8, &[new_byte])?;
        }
        Ok(Reply::flag(old_byte & mask != 0))
    }

    /// Executes `INCRBY`. A missing key counts as 0.
    fn increment(&mut self, key: &Bytes, delta: i64) -> Result<Reply, Reply> {
        let old = match self.get(key) {
            Some(value) => integer_arg(&value)?,
            None => 0,
        };
        let sum =
            old.checked_add(delta).ok_or_else(|| err("increment or decrement would overflow"))?;
        self.replace_value(key, sum.to_string().into());
        Ok(Reply::Integer(sum))
    }

    /// Writes `part` at `offset`, after padding the value with zeros. Returns the new length.
    fn overwrite(&mut self, key: &Bytes, offset: usize, part: &[u8]) -> Result<usize, Reply> {
        let end = offset + part.len();
        if end > MAX_VALUE {
            return Err(value_too_large());
        }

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
        let Some(old) = self.deadline(key) else { return !xx && !gt };
        let new = expiry.deadline(self.now).expect("`EXPIRE` always names a deadline");
        !nx && (!gt || new > old) && (!lt || new < old)
    }

    /// Sets or removes the deadline, and returns whether that wrote the key. A deadline that has
    /// passed deletes the key.
    fn expire(&mut self, key: &Bytes, expiry: Expiry) -> bool {
        if expiry.deadline(self.now).is_some_and(|deadline| deadline <= self.now) {
            return self.delete(key).is_some();
        }

        let entry = self.entries.get_mut(key).expect("the key is loaded");
        if entry.value.is_none() || (expiry == Expiry::Never && entry.expiry == Expiry::Never) {
            return false;
        }
        entry.expiry = expiry;
        entry.change = entry.change.max(Change::Deadline);
        true
    }

    /// Returns the reply of `TIME`: seconds and microseconds.
    fn time(&self) -> Reply {
        let seconds = self.now.0 / 1_000_000;
        let micros = self.now.0 % 1_000_000;
        Reply::Array(vec![Reply::bulk(seconds.to_string()), Reply::bulk(micros.to_string())])
    }

    /// Deletes the key if it exists, and returns the value that it had.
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
        if let Some(replaced) = self.entries.insert(key, entry) {
            self.bytes -= size(&replaced);
        }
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

    /// Returns the number of keys that have been loaded or written.
    pub(super) fn key_count(&self) -> usize {
        self.entries.len()
    }

    /// Returns the total size of the keys and values, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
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
    // Two positions before the first item would both resolve to 0, and so select that item.
    if is_reversed_from_end(start, end) {
        return 0..0;
    }

    let resolve = |position: i64| {
        let from_start = if position < 0 { position + length as i64 } else { position };
        from_start.max(0) as usize
    };
    let range = resolve(start)..(resolve(end) + 1).min(length);
    if range.is_empty() { 0..0 } else { range }
}

/// Returns the mask of the bit at `offset` within its byte. Redis counts from the highest bit.
fn bit_mask(offset: usize) -> u8 {
    0x80 >> (offset % 8)
}

/// Returns whether the bit at `offset` is 1. The bits beyond the end of the value are 0.
fn is_bit_set(value: &[u8], offset: usize) -> bool {
    value.get(offset / 8).is_some_and(|byte| byte & bit_mask(offset) != 0)
}

/// Returns the number of ones in `value` from the position `start` through `end`.
fn count_ones(value: &[u8], start: i64, end: i64, unit: PositionUnit) -> usize {
    let range = positions(start, end, value.len() * 8 / unit.bits());
    let bits = range.start * unit.bits()..range.end * unit.bits();

    // Whole bytes are fast to count. The first and the last byte may have bits outside the range,
    // whose ones are then taken off again.
    let bytes = bits.start / 8..bits.end.div_ceil(8);
    let outside = (bytes.start * 8..bits.start).chain(bits.end..bytes.end * 8);
    let ones_outside = outside.filter(|offset| is_bit_set(value, *offset)).count();
    let ones: u32 = value[bytes].iter().map(|byte| byte.count_ones()).sum();
    ones as usize - ones_outside
}

/// Adds two numbers in decimal, so that 0.1 + 0.2 is 0.3.
fn add_decimals(a: &[u8], b: &[u8]) -> Result<Bytes, Reply> {
    let not_finite = || err("increment would produce NaN or Infinity");
    let a = parse_decimal(a)?;
    let b = parse_decimal(b)?;
    let (Some(a), Some(b)) = (a, b) else { return Err(not_finite()) };

    let sum = (a + b).normalized().to_plain_string();
    if sum.len() as u64 > MAX_DIGITS {
        return Err(not_finite());
    }
    Ok(sum.into())
}

/// Parses a number of `INCRBYFLOAT`. Returns `None` for infinity, which is valid but has no sum.
fn parse_decimal(text: &[u8]) -> Result<Option<BigDecimal>, Reply> {
    if matches!(text, b"inf" | b"+inf" | b"-inf") {
        return Ok(None);
    }

    // The limits on the length and on the exponent bound the work of the addition.
    let invalid = || err("value is not a valid float");
    let is_numeric = |byte: &u8| byte.is_ascii_digit() || b"+-.eE".contains(byte);
    if text.len() as u64 > MAX_DIGITS || !text.iter().all(is_numeric) {
        return Err(invalid());
    }
    let text = str::from_utf8(text).map_err(|_| invalid())?;
    // The parser of `f64` only checks the grammar. Its value would be rounded to binary.
    if text.parse::<f64>().is_err() {
        return Err(invalid());
    }
    let number: BigDecimal = text.parse().map_err(|_| invalid())?;
    if number.fractional_digit_count().unsigned_abs() > MAX_DIGITS {
        return Err(invalid());
    }

    Ok(Some(number.with_scale_round(FRACTION_DIGITS, RoundingMode::HalfUp)))
}
