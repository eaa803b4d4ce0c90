//! The store's commands and queries, with their results, limits and encodings.
//!
//! Queries run on the task that applies commands, so each is bounded in the keys it visits and the
//! bytes it returns.

use bytes::Bytes;
use paxosrsm::state_machine::{Codec, Reader, put_bytes};
use serde::{Deserialize, Serialize};

/// The maximum size of a key in bytes.
pub const MAX_KEY: usize = 1 << 10;
/// The maximum size of a value in bytes.
pub const MAX_VALUE: usize = 1 << 20;
/// The maximum size of an encoded command in bytes, enough for the largest key and value.
pub const MAX_COMMAND: usize = MAX_VALUE + (8 << 10);
/// The maximum number of keys in one multi-key operation.
pub const MAX_KEYS_PER_CALL: usize = 1024;
/// The maximum total size of the values in one query result, which must fit in a client frame.
pub const MAX_RESULT_BYTES: usize = 3 << 20;
/// The maximum number of keys that one scan page visits, including those without the prefix.
pub const MAX_SCAN_KEYS: usize = 2048;
/// The total size of keys and values at which a scan page ends.
pub const MAX_SCAN_BYTES: usize = 1 << 20;

const _: () = assert!(
    MAX_COMMAND + (1 << 10) <= paxosrsm::consensus::MAX_COMMAND_BYTES,
    "a command and its session header must fit in one slot"
);

/// The store's write counter at the time a key was last written.
///
/// The counter is shared by all keys, so a key's version increases even across deletion.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Version(pub u64);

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
    Cas(Bytes, Expect, Bytes),
    /// Writes 1 to [`MAX_KEYS_PER_CALL`] pairs atomically, in order.
    PutMany(Vec<(Bytes, Bytes)>),
}

/// The condition of a compare-and-set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expect {
    /// The key does not exist.
    Absent,
    /// The key has this value.
    Value(Bytes),
    /// The key has this version.
    Version(Version),
}

/// The result of a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The key was written and has this version. For `PutMany` it is the version of the last pair.
    Written(Version),
    /// The key is now absent. The flag tells whether it existed.
    Deleted(bool),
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
            Self::Cas(key, Expect::Value(old), value) => {
                // The overhead is two tags and three lengths.
                let size = 14 + key.len() + old.len() + value.len();
                is_valid_pair(key, value) && old.len() <= MAX_VALUE && size <= MAX_COMMAND
            }
            Self::Cas(key, _, value) => is_valid_pair(key, value),
            Self::PutMany(pairs) => {
                // Each pair has two lengths (8 bytes), after a tag and a count (9 bytes).
                let size: usize =
                    pairs.iter().map(|(key, value)| 8 + key.len() + value.len()).sum();
                (1..=MAX_KEYS_PER_CALL).contains(&pairs.len())
                    && 9 + size <= MAX_COMMAND
                    && pairs.iter().all(|(key, value)| is_valid_pair(key, value))
            }
        }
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
    /// Reads one page of the keys that start with `prefix`.
    Scan {
        /// The prefix to match. An empty prefix matches all keys.
        prefix: Bytes,
        /// The position at which the page starts.
        cursor: Cursor,
        /// The fields to return.
        projection: Projection,
    },
}

/// The position of a scan.
///
/// The store keeps its keys in an array. A new key is appended, and a deleted key is replaced by
/// the last one, so keys only move toward the front. A scan runs from back to front and therefore
/// cannot miss an unvisited key. The array is the same on all replicas and in snapshots, so a
/// cursor stays valid after a restart or a change of leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Cursor(pub u64);

impl Cursor {
    /// The position before the first page.
    pub const START: Self = Self(u64::MAX);
}

/// The fields that a scan returns for each key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Projection {
    /// Keys and versions.
    Keys,
    /// Keys, versions and values.
    Values,
}

/// One page of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The matching keys, unordered. May be empty even if more pages follow.
    pub entries: Vec<ScanEntry>,
    /// The cursor of the next page, or `None` if the scan is complete.
    pub next: Option<Cursor>,
}

/// A key returned by a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanEntry {
    /// The key.
    pub key: Bytes,
    /// The version of the key's last write.
    pub version: Version,
    /// The value, if the scan used [`Projection::Values`].
    pub value: Option<Bytes>,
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
            Self::Scan { prefix, .. } => prefix.len() <= MAX_KEY,
        }
    }
}

// The tags of an encoded `Command`.
const PUT: u8 = 0;
const APPEND: u8 = 1;
const DELETE: u8 = 2;
const CAS: u8 = 3;
const PUT_MANY: u8 = 4;

impl Codec for Command {
    fn encode(&self, buf: &mut Vec<u8>) {
        match self {
            Self::Put(key, value) => put_fields(buf, PUT, &[key, value]),
            Self::Append(key, value) => put_fields(buf, APPEND, &[key, value]),
            Self::Delete(key) => put_fields(buf, DELETE, &[key]),
            Self::Cas(key, expect, value) => {
                put_fields(buf, CAS, &[key, value]);
                match expect {
                    Expect::Absent => buf.push(0),
                    Expect::Value(value) => put_fields(buf, 1, &[value]),
                    Expect::Version(version) => {
                        buf.push(2);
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
        let tag = reader.u8()?;
        if tag == PUT_MANY {
            let pairs = read_list(&mut reader, |reader| Some((reader.bytes()?, reader.bytes()?)))?;
            return reader.finish(Self::PutMany(pairs));
        }
        let key = reader.bytes()?;
        let command = match tag {
            PUT => Self::Put(key, reader.bytes()?),
            APPEND => Self::Append(key, reader.bytes()?),
            DELETE => Self::Delete(key),
            CAS => {
                let value = reader.bytes()?;
                let expect = match reader.u8()? {
                    0 => Expect::Absent,
                    1 => Expect::Value(reader.bytes()?),
                    2 => Expect::Version(Version(reader.u64()?)),
                    _ => return None,
                };
                Self::Cas(key, expect, value)
            }
            _ => return None,
        };
        reader.finish(command)
    }
}

fn put_fields(buf: &mut Vec<u8>, tag: u8, fields: &[&Bytes]) {
    buf.push(tag);
    for field in fields {
        put_bytes(buf, field);
    }
}

impl Codec for Response {
    fn encode(&self, buf: &mut Vec<u8>) {
        let (tag, number) = match self {
            Self::Written(version) => (0, version.0),
            Self::Deleted(existed) => (1, u64::from(*existed)),
            Self::CompareFailed(Some(version)) => (2, version.0),
            Self::CompareFailed(None) => (3, 0),
            Self::TooLarge => (4, 0),
        };
        buf.push(tag);
        buf.extend_from_slice(&number.to_le_bytes());
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        let (tag, number) = (reader.u8()?, reader.u64()?);
        let response = match (tag, number) {
            (0, version) => Self::Written(Version(version)),
            (1, 0) => Self::Deleted(false),
            (1, 1) => Self::Deleted(true),
            (2, version) => Self::CompareFailed(Some(Version(version))),
            (3, 0) => Self::CompareFailed(None),
            (4, 0) => Self::TooLarge,
            _ => return None,
        };
        reader.finish(response)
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
            Self::Get(key) => {
                buf.push(GET);
                put_bytes(buf, key);
            }
            Self::GetMany(keys) => {
                buf.push(GET_MANY);
                buf.extend_from_slice(&(keys.len() as u64).to_le_bytes());
                keys.iter().for_each(|key| put_bytes(buf, key));
            }
            Self::Scan { prefix, cursor, projection } => {
                buf.push(SCAN);
                put_bytes(buf, prefix);
                buf.extend_from_slice(&cursor.0.to_le_bytes());
                buf.push(u8::from(*projection == Projection::Values));
            }
        }
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        let query = match reader.u8()? {
            GET => Self::Get(reader.bytes()?),
            GET_MANY => Self::GetMany(read_list(&mut reader, |reader| reader.bytes())?),
            SCAN => {
                let (prefix, cursor) = (reader.bytes()?, Cursor(reader.u64()?));
                let projection = match reader.u8()? {
                    0 => Projection::Keys,
                    1 => Projection::Values,
                    _ => return None,
                };
                Self::Scan { prefix, cursor, projection }
            }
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
                let size = |entry: &VersionedValue| entry.0.len();
                buf.reserve(values.iter().map(|entry| 16 + entry.as_ref().map_or(0, size)).sum());
                buf.push(MANY);
                buf.extend_from_slice(&(values.len() as u64).to_le_bytes());
                for entry in values {
                    let value = entry.as_ref().map(|(value, version)| (*version, value));
                    put_optional_value(buf, value);
                }
            }
            Self::Page(page) => {
                // 32 and 24 are upper bounds for the fixed fields of the page and of an entry.
                let size = |entry: &ScanEntry| {
                    entry.key.len() + entry.value.as_ref().map_or(0, Bytes::len)
                };
                buf.reserve(32 + page.entries.iter().map(|entry| 24 + size(entry)).sum::<usize>());
                buf.push(PAGE);
                // 0 stands for `None`: a scan that has reached position 0 is complete.
                let next = page.next.map_or(0, |next| next.0);
                for number in [next, page.entries.len() as u64] {
                    buf.extend_from_slice(&number.to_le_bytes());
                }
                for ScanEntry { key, version, value } in &page.entries {
                    put_bytes(buf, key);
                    buf.extend_from_slice(&version.0.to_le_bytes());
                    buf.push(u8::from(value.is_some()));
                    value.iter().for_each(|value| put_bytes(buf, value));
                }
            }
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
            PAGE => Self::Page(read_page(&mut reader)?),
            TOO_LARGE => Self::TooLarge,
            _ => return None,
        };
        reader.finish(result)
    }
}

fn put_optional_value(buf: &mut Vec<u8>, value: Option<(Version, &Bytes)>) {
    buf.push(u8::from(value.is_some()));
    if let Some((version, value)) = value {
        buf.extend_from_slice(&version.0.to_le_bytes());
        put_bytes(buf, value);
    }
}

/// Reverses [`put_optional_value`]. Returns `Some(None)` for an absent key, and `None` for invalid
/// input.
fn read_optional_value(reader: &mut Reader<'_>) -> Option<Option<VersionedValue>> {
    match reader.u8()? {
        0 => Some(None),
        1 => {
            let version = Version(reader.u64()?);
            Some(Some((reader.bytes()?, version)))
        }
        _ => None,
    }
}

fn read_page(reader: &mut Reader<'_>) -> Option<Page> {
    let next = Some(Cursor(reader.u64()?)).filter(|next| next.0 > 0);
    let count = usize::try_from(reader.u64()?).ok().filter(|count| *count <= MAX_SCAN_KEYS)?;
    let mut entries = Vec::new();
    for _ in 0..count {
        let (key, version) = (reader.bytes()?, Version(reader.u64()?));
        let value = match reader.u8()? {
            0 => None,
            1 => Some(reader.bytes()?),
            _ => return None,
        };
        entries.push(ScanEntry { key, version, value });
    }
    Some(Page { entries, next })
}
