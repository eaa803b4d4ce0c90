//! The store's commands and queries, with their results, limits and encodings.
//!
//! Queries run on the task that applies commands, so each is bounded in the keys it visits and the
//! bytes it returns.

use bytes::Bytes;
use paxosrsm::state_machine::{Codec, Reader, decode, encode, put_bytes};
use serde::{Deserialize, Serialize};

use crate::{MAX_KEY, MAX_VALUE, Page, Scan, Version};

/// The maximum size of an encoded command in bytes, enough for the largest key and value.
pub const MAX_COMMAND: usize = MAX_VALUE + (8 << 10);
/// The maximum number of keys in one multi-key operation.
pub const MAX_KEYS_PER_CALL: usize = 1024;
/// The maximum total size of the values in one query result, which must fit in a client frame.
pub const MAX_RESULT_BYTES: usize = 3 << 20;

const _: () = assert!(
    MAX_COMMAND + (1 << 10) <= paxosrsm::consensus::MAX_COMMAND_BYTES,
    "a command and its session header must fit in one slot"
);

/// A write to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Sets a key to a value.
    Put(Bytes, Bytes),
    /// Appends to a key's value. An absent key counts as empty.
    Append(Bytes, Bytes),
    /// Deletes a key.
    Delete(Bytes),
    /// Sets a key to a value if the condition holds.
    Cas {
        /// The key to compare and to set.
        key: Bytes,
        /// The condition on the key's current state.
        expect: Expect,
        /// The new value.
        value: Bytes,
    },
    /// Writes 1 to [`MAX_KEYS_PER_CALL`] pairs atomically, in order.
    PutMany(Vec<(Bytes, Bytes)>),
}

/// The condition of a compare-and-set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expect {
    /// The key does not exist.
    Absent,
    /// The key has this value.
    Value(Bytes),
    /// The key has this version.
    Version(Version),
}

/// The result of a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The command was applied, and this is the store's latest version: that of the last key written.
    Written(Version),
    /// Whether the key that was to be deleted existed.
    Existed(bool),
    /// Not applied: the condition is false. Contains the key's version if the key exists.
    CompareFailed(Option<Version>),
    /// Not applied: the command or the resulting value exceeds a size limit.
    TooLarge,
}

impl Command {
    /// Returns whether each key and value, and the command as a whole, is within its size limit.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        let is_valid_pair =
            |key: &Bytes, value: &Bytes| key.len() <= MAX_KEY && value.len() <= MAX_VALUE;
        match self {
            Self::Put(key, value) | Self::Append(key, value) => is_valid_pair(key, value),
            Self::Delete(key) => key.len() <= MAX_KEY,
            Self::Cas { key, expect: Expect::Value(old), value } => {
                // The overhead is two tags and three lengths.
                is_valid_pair(key, value)
                    && old.len() <= MAX_VALUE
                    && 14 + self.size() <= MAX_COMMAND
            }
            Self::Cas { key, value, .. } => is_valid_pair(key, value),
            Self::PutMany(pairs) => {
                // Each pair has two lengths (8 bytes), after a tag and a count (9 bytes).
                (1..=MAX_KEYS_PER_CALL).contains(&pairs.len())
                    && 9 + 8 * pairs.len() + self.size() <= MAX_COMMAND
                    && pairs.iter().all(|(key, value)| is_valid_pair(key, value))
            }
        }
    }

    /// Returns the key, unless the command is a [`PutMany`](Self::PutMany).
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Put(key, _)
            | Self::Append(key, _)
            | Self::Delete(key)
            | Self::Cas { key, .. } => Some(key),
            Self::PutMany(_) => None,
        }
    }

    /// Returns the total size of the command's keys and values, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::Cas { key, expect: Expect::Value(old), value } => {
                key.len() + old.len() + value.len()
            }
            Self::Put(key, value) | Self::Append(key, value) | Self::Cas { key, value, .. } => {
                key.len() + value.len()
            }
            Self::Delete(key) => key.len(),
            Self::PutMany(pairs) => pairs.iter().map(|(key, value)| key.len() + value.len()).sum(),
        }
    }

    /// Returns whether the command can make the store larger.
    #[must_use]
    pub fn needs_space(&self) -> bool {
        !matches!(self, Self::Delete(_))
    }
}

/// A value and the version of its last write.
pub type VersionedValue = (Bytes, Version);

/// A read of the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// Reads one key.
    Get(Bytes),
    /// Reads several keys atomically.
    GetMany(Vec<Bytes>),
    /// Reads one page of a range of keys.
    Scan(Scan),
}

/// The result of a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueryResult {
    /// The result of [`Query::Get`]: the value, if the key exists.
    One(Option<VersionedValue>),
    /// The result of [`Query::GetMany`], in the order of the keys.
    Many(Vec<Option<VersionedValue>>),
    /// The result of [`Query::Scan`].
    Page(Page),
    /// The values exceed [`MAX_RESULT_BYTES`] in total, or the query itself exceeds a limit.
    TooLarge,
}

impl Query {
    /// Returns whether the number and the sizes of the keys are within their limits.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        match self {
            Self::Get(key) => key.len() <= MAX_KEY,
            Self::GetMany(keys) => {
                (1..=MAX_KEYS_PER_CALL).contains(&keys.len())
                    && keys.iter().all(|key| key.len() <= MAX_KEY)
            }
            Self::Scan(scan) => scan.range.is_within_limits(),
        }
    }
}

// The tags of an encoded `Command`. The frequent requests and results are encoded by hand, so that
// decoding copies nothing.
const PUT: u8 = 0;
const APPEND: u8 = 1;
const DELETE: u8 = 2;
const CAS: u8 = 3;
const PUT_MANY: u8 = 4;

// The tags of the `Expect` in an encoded compare-and-set.
const EXPECT_ABSENT: u8 = 0;
const EXPECT_VALUE: u8 = 1;
const EXPECT_VERSION: u8 = 2;

impl Codec for Command {
    fn encode(&self, buf: &mut Vec<u8>) {
        match self {
            Self::Put(key, value) => put_fields(buf, PUT, &[key, value]),
            Self::Append(key, value) => put_fields(buf, APPEND, &[key, value]),
            Self::Delete(key) => put_fields(buf, DELETE, &[key]),
            Self::Cas { key, expect, value } => {
                put_fields(buf, CAS, &[key, value]);
                match expect {
                    Expect::Absent => buf.push(EXPECT_ABSENT),
                    Expect::Value(expected) => put_fields(buf, EXPECT_VALUE, &[expected]),
                    Expect::Version(version) => {
                        buf.push(EXPECT_VERSION);
                        buf.extend_from_slice(&version.0.to_le_bytes());
                    }
                }
            }
            Self::PutMany(pairs) => {
                buf.push(PUT_MANY);
                buf.extend_from_slice(&(pairs.len() as u64).to_le_bytes());
                for (key, value) in pairs {
                    put_bytes(buf, key);
                    put_bytes(buf, value);
                }
            }
        }
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        let command = match reader.u8()? {
            PUT => Self::Put(reader.bytes()?, reader.bytes()?),
            APPEND => Self::Append(reader.bytes()?, reader.bytes()?),
            DELETE => Self::Delete(reader.bytes()?),
            CAS => {
                let key = reader.bytes()?;
                let value = reader.bytes()?;
                let expect = match reader.u8()? {
                    EXPECT_ABSENT => Expect::Absent,
                    EXPECT_VALUE => Expect::Value(reader.bytes()?),
                    EXPECT_VERSION => Expect::Version(Version(reader.u64()?)),
                    _ => return None,
                };
                Self::Cas { key, expect, value }
            }
            PUT_MANY => {
                let pairs =
                    read_list(&mut reader, |reader| Some((reader.bytes()?, reader.bytes()?)))?;
                Self::PutMany(pairs)
            }
            _ => return None,
        };
        reader.finish(command)
    }
}

/// Writes `tag`, and then each field with its length.
fn put_fields(buf: &mut Vec<u8>, tag: u8, fields: &[&Bytes]) {
    buf.push(tag);
    for field in fields {
        put_bytes(buf, field);
    }
}

/// Reads a count between 1 and [`MAX_KEYS_PER_CALL`], followed by that many items.
fn read_list<T>(
    reader: &mut Reader<'_>,
    mut read_item: impl FnMut(&mut Reader<'_>) -> Option<T>,
) -> Option<Vec<T>> {
    let count = usize::try_from(reader.u64()?).ok()?;
    if !(1..=MAX_KEYS_PER_CALL).contains(&count) {
        return None;
    }
    (0..count).map(|_| read_item(reader)).collect()
}

// The tags of an encoded `Query`.
const GET: u8 = 0;
const GET_MANY: u8 = 1;
const SCAN: u8 = 2;

impl Codec for Query {
    fn encode(&self, buf: &mut Vec<u8>) {
        match self {
            Self::Get(key) => put_fields(buf, GET, &[key]),
            Self::GetMany(keys) => {
                buf.push(GET_MANY);
                buf.extend_from_slice(&(keys.len() as u64).to_le_bytes());
                for key in keys {
                    put_bytes(buf, key);
                }
            }
            Self::Scan(scan) => encode(&(SCAN, scan), buf),
        }
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        let query = match reader.u8()? {
            GET => Self::Get(reader.bytes()?),
            GET_MANY => Self::GetMany(read_list(&mut reader, |reader| reader.bytes())?),
            SCAN => return decode(&bytes[1..]).map(Self::Scan),
            _ => return None,
        };
        reader.finish(query)
    }
}

// The tags of an encoded `QueryResult`.
const ABSENT: u8 = 0;
const PRESENT: u8 = 1;
const MANY: u8 = 2;
const PAGE: u8 = 3;
const TOO_LARGE: u8 = 4;

impl Codec for QueryResult {
    fn encode(&self, buf: &mut Vec<u8>) {
        match self {
            Self::One(None) => buf.push(ABSENT),
            Self::One(Some((value, version))) => {
                buf.push(PRESENT);
                buf.extend_from_slice(&version.0.to_le_bytes());
                buf.extend_from_slice(value);
            }
            Self::Many(values) => {
                // 16 bytes per value are enough for its flag, version and length.
                let value_bytes: usize =
                    values.iter().flatten().map(|(value, _)| value.len()).sum();
                buf.reserve(16 * values.len() + value_bytes);

                buf.push(MANY);
                buf.extend_from_slice(&(values.len() as u64).to_le_bytes());
                for value in values {
                    put_optional_value(buf, value.as_ref());
                }
            }
            Self::Page(page) => encode(&(PAGE, page), buf),
            Self::TooLarge => buf.push(TOO_LARGE),
        }
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        let result = match reader.u8()? {
            ABSENT => Self::One(None),
            PRESENT => {
                let version = Version(reader.u64()?);
                return Some(Self::One(Some((reader.remaining(), version))));
            }
            MANY => Self::Many(read_list(&mut reader, read_optional_value)?),
            PAGE => return decode(&bytes[1..]).map(Self::Page),
            TOO_LARGE => Self::TooLarge,
            _ => return None,
        };
        reader.finish(result)
    }
}

/// Writes whether a key exists, and if so its version and value.
fn put_optional_value(buf: &mut Vec<u8>, value: Option<&VersionedValue>) {
    match value {
        None => buf.push(ABSENT),
        Some((value, version)) => {
            buf.push(PRESENT);
            buf.extend_from_slice(&version.0.to_le_bytes());
            put_bytes(buf, value);
        }
    }
}

/// Reverses [`put_optional_value`]. Returns `Some(None)` for an absent key, and `None` for invalid
/// input.
fn read_optional_value(reader: &mut Reader<'_>) -> Option<Option<VersionedValue>> {
    match reader.u8()? {
        ABSENT => Some(None),
        PRESENT => {
            let version = Version(reader.u64()?);
            Some(Some((reader.bytes()?, version)))
        }
        _ => None,
    }
}
