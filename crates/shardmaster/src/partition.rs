//! The mapping from keys to shards.

use serde::{Deserialize, Serialize};

use crate::ShardId;

/// Maps keys to shards. The mapping must never change, or stored keys become unreachable.
pub trait Partitioner {
    /// Returns the shard of `key`, in `0..shards`. `shards` is at least 1.
    fn shard(&self, key: &[u8], shards: u16) -> ShardId;
}

/// The built-in partitioners. Every configuration names one, so clients and groups cannot disagree.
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

impl Partitioner for Scheme {
    fn shard(&self, key: &[u8], shards: u16) -> ShardId {
        let shards = u32::from(shards.max(1));
        let hash = match self {
            Self::HashTag => crc32c::crc32c(hash_tag(key)),
            Self::FirstByte => u32::from(key.first().copied().unwrap_or_default()),
        };
        // The remainder fits in a `u16`, because the shard count does.
        ShardId((hash % shards) as u16)
    }
}

/// Returns the key's hash tag, or the whole key if it has none.
fn hash_tag(key: &[u8]) -> &[u8] {
    let Some(open) = key.iter().position(|byte| *byte == b'{') else { return key };
    let after_open = &key[open + 1..];
    match after_open.iter().position(|byte| *byte == b'}') {
        Some(close) if close > 0 => &after_open[..close],
        _ => key,
    }
}

/// Tests that a partitioner is deterministic and returns only valid shard ids.
///
/// # Errors
///
/// A description of the first violation.
pub fn conformance(partitioner: &impl Partitioner) -> Result<(), String> {
    let keys = (0..2000_u32).map(|number| match number % 4 {
        0 => number.to_le_bytes().to_vec(),
        1 => format!("{{{}}}/{number}", number % 100).into_bytes(),
        2 => vec![number as u8; number as usize % 1024],
        _ => format!("key {number}").into_bytes(),
    });
    for key in keys {
        for shards in [1, 2, 7, 256, u16::MAX] {
            let shard = partitioner.shard(&key, shards);
            if shard.0 >= shards {
                return Err(format!("{key:?} maps to {shard}, out of range for {shards} shards"));
            }
            if partitioner.shard(&key, shards) != shard {
                return Err(format!("{key:?} does not always map to {shard}"));
            }
        }
    }
    Ok(())
}
