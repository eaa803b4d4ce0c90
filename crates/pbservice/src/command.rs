//! What a store can be told, and what it says to that.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The maximum key length, in bytes.
pub const MAX_KEY: usize = 1 << 10;
/// The maximum value length, in bytes.
pub const MAX_VALUE: usize = 1 << 20;

/// Identifies a client session. Ids are never reused, so a request from an evicted session is
/// always detected.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct SessionId(pub u64);

/// A request's sequence number within its session. A retry keeps the number.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct SeqNum(pub u64);

/// A write to the store.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Command {
    /// Sets the key to the value.
    Put(Bytes, Bytes),
    /// Appends to the key's value, creating the key if needed.
    Append(Bytes, Bytes),
    /// Removes the key.
    Delete(Bytes),
}

/// The result of applying a [`Command`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Response {
    /// The put or append took effect.
    Written,
    /// The key is now absent. Holds whether it existed.
    Deleted(bool),
    /// The append would have exceeded [`MAX_VALUE`]. The value is unchanged.
    TooLarge,
}

impl Command {
    /// Returns the key that the command writes.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put(key, _) | Self::Append(key, _) | Self::Delete(key) => key,
        }
    }

    /// Returns the combined length of key and value, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::Put(key, value) | Self::Append(key, value) => key.len() + value.len(),
            Self::Delete(key) => key.len(),
        }
    }

    /// Returns whether the command respects [`MAX_KEY`] and [`MAX_VALUE`].
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        match self {
            Self::Put(key, value) | Self::Append(key, value) => {
                key.len() <= MAX_KEY && value.len() <= MAX_VALUE
            }
            Self::Delete(key) => key.len() <= MAX_KEY,
        }
    }
}
