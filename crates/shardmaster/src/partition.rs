//! The mapping from keys to shards.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// The id of a shard: a subset of the keys, and the unit of migration.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ShardId(pub u16);

protocol::display_newtype!(ShardId, "shard {}");

/// The function that maps keys to shards. Every configuration names one, so clients and groups
/// cannot disagree. A mapping must never change, or stored keys become unreachable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Scheme {
    /// Partitions by the CRC-32C of the key's hash tag, or of the whole key if it has none.
    ///
    /// The tag is the non-empty text between the first `{` and the next `}`. Keys with the same tag
    /// are in the same shard.
    #[default]
    HashTag,
    /// Partitions by the key's first byte, as the MIT 6.824 labs do.
    FirstByte,
}

impl Scheme {
    /// Returns the shard of `key`, in `0..shards`.
    #[must_use]
    pub fn shard(self, key: &[u8], shards: u16) -> ShardId {
        let shards = u32::from(shards.max(1));
        let hash = match self {
            Self::HashTag => crc32c::crc32c(hash_tag(key).map_or(key, |tag| &key[tag])),
            Self::FirstByte => u32::from(key.first().copied().unwrap_or_default()),
        };
        // The remainder fits in a `u16`, because the shard count does.
        ShardId((hash % shards) as u16)
    }

    /// Returns the beginning of `key` that puts every key with that beginning into the same shard,
    /// if there is one.
    #[must_use]
    pub fn deciding_prefix(self, key: &[u8]) -> Option<&[u8]> {
        match self {
            Self::HashTag => hash_tag(key).map(|tag| &key[..=tag.end]),
            Self::FirstByte => key.get(..1),
        }
    }
}

/// Returns the position of the key's hash tag, without its braces.
fn hash_tag(key: &[u8]) -> Option<Range<usize>> {
    let start = key.iter().position(|byte| *byte == b'{')? + 1;
    let length = key[start..].iter().position(|byte| *byte == b'}')?;
    (length > 0).then_some(start..start + length)
}
