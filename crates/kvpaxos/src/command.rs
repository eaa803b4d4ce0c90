//! What a store can be told, and what it says to that.

use bytes::Bytes;
use paxosrsm::state_machine::{Codec, Reader, put_bytes};
use serde::{Deserialize, Serialize};

/// The longest key, in bytes.
pub const MAX_KEY: usize = 1 << 10;
/// The longest value, in bytes.
pub const MAX_VALUE: usize = 1 << 20;
/// The longest command, in bytes of its encoded form: room for the longest value under the longest
/// key, and for its session's words within what one slot may hold.
pub const MAX_COMMAND: usize = MAX_VALUE + (8 << 10);
/// The most keys in one call.
pub const MAX_KEYS_PER_CALL: usize = 1024;

const _: () =
    assert!(MAX_COMMAND + (1 << 10) <= paxosrsm::single_node::MAX_COMMAND, "and a session's words");

/// How often the store had been written when a value was last written. Rises over the whole
/// store, so a key's versions rise too, across deletion as well.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Version(pub u64);

/// What changes the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Set `key` to `value`.
    Put(Bytes, Bytes),
    /// Add `value` to the end of what `key` has, or to nothing.
    Append(Bytes, Bytes),
    /// Forget `key`.
    Delete(Bytes),
    /// Set `key` to the value if it is what is expected.
    Cas(Bytes, Expect, Bytes),
    /// Set each key to its value, in this order and all at once. A key that comes twice has the
    /// later value. At least one pair, at most [`MAX_KEYS_PER_CALL`].
    PutMany(Vec<(Bytes, Bytes)>),
}

/// What a compare-and-set expects to find.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expect {
    /// Nothing.
    Absent,
    /// This value.
    Value(Bytes),
    /// Anything of this version.
    Version(Version),
}

/// What a change answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// Written: the key has this version now.
    Written(Version),
    /// Deleted: whether there was anything.
    Deleted(bool),
    /// Not what was expected. The version it has, if it is there.
    CompareFailed(Option<Version>),
    /// A key or a value is beyond its limit, or would be. Nothing happened.
    TooLarge,
}

impl Command {
    /// Whether every part of it, and the whole, is within the limits.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        let is_valid_pair =
            |key: &Bytes, value: &Bytes| key.len() <= MAX_KEY && value.len() <= MAX_VALUE;
        match self {
            Self::Put(key, value) | Self::Append(key, value) => is_valid_pair(key, value),
            Self::Delete(key) => key.len() <= MAX_KEY,
            Self::Cas(key, Expect::Value(old), value) => {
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

/// A count from one to [`MAX_KEYS_PER_CALL`], and as many things.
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
