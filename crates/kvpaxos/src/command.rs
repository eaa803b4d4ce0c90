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

const _: () = assert!(
    MAX_COMMAND + (1 << 10) <= paxosrsm::single_node::MAX_COMMAND,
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
                let size: usize =
                    pairs.iter().map(|(key, value)| 8 + key.len() + value.len()).sum();
                (1..=MAX_KEYS_PER_CALL).contains(&pairs.len())
                    && 9 + size <= MAX_COMMAND
                    && pairs.iter().all(|(key, value)| is_valid_pair(key, value))
            }
        }
    }
}

const PUT: u8 = 0;
const APPEND: u8 = 1;
const DELETE: u8 = 2;
const CAS: u8 = 3;
const PUT_MANY: u8 = 4;

impl Codec for Command {
    fn encode(&self, into: &mut Vec<u8>) {
        match self {
            Self::Put(key, value) => put_fields(into, PUT, &[key, value]),
            Self::Append(key, value) => put_fields(into, APPEND, &[key, value]),
            Self::Delete(key) => put_fields(into, DELETE, &[key]),
            Self::Cas(key, expect, value) => {
                put_fields(into, CAS, &[key, value]);
                match expect {
                    Expect::Absent => into.push(0),
                    Expect::Value(value) => put_fields(into, 1, &[value]),
                    Expect::Version(version) => {
                        into.push(2);
                        into.extend_from_slice(&version.0.to_le_bytes());
                    }
                }
            }
            Self::PutMany(pairs) => {
                into.push(PUT_MANY);
                into.extend_from_slice(&(pairs.len() as u64).to_le_bytes());
                for (key, value) in pairs {
                    put_bytes(into, key);
                    put_bytes(into, value);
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

fn put_fields(into: &mut Vec<u8>, tag: u8, fields: &[&Bytes]) {
    into.push(tag);
    for field in fields {
        put_bytes(into, field);
    }
}

impl Codec for Response {
    fn encode(&self, into: &mut Vec<u8>) {
        let (tag, number) = match self {
            Self::Written(version) => (0, version.0),
            Self::Deleted(existed) => (1, u64::from(*existed)),
            Self::CompareFailed(Some(version)) => (2, version.0),
            Self::CompareFailed(None) => (3, 0),
            Self::TooLarge => (4, 0),
        };
        into.push(tag);
        into.extend_from_slice(&number.to_le_bytes());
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
pub(crate) fn read_list<T>(
    reader: &mut Reader<'_>,
    mut read_item: impl FnMut(&mut Reader<'_>) -> Option<T>,
) -> Option<Vec<T>> {
    let count = usize::try_from(reader.u64()?).ok()?;
    if !(1..=MAX_KEYS_PER_CALL).contains(&count) {
        return None;
    }
    (0..count).map(|_| read_item(reader)).collect()
}
