//! Which shard a key belongs to: the seam below which keys are spread.

use serde::{Deserialize, Serialize};

use crate::ShardId;

/// Spreads keys over shards. Whoever asks, whenever, must hear the same: a key whose shard changes
/// is lost.
pub trait Partitioner {
    /// The shard of `key` among so many, of which there is one at least.
    fn shard(&self, key: &[u8], shards: u16) -> ShardId;
}

/// The partitioners in the tree. Part of every configuration, so that clients and groups cannot
/// disagree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Scheme {
    /// By CRC-32C of the key, or of what stands between its first `{` and the `}` behind that if
    /// there is anything: keys with the same tag are always together.
    #[default]
    HashTag,
    /// By the key's first byte, as courses do it.
    FirstByte,
}

impl Partitioner for Scheme {
    fn shard(&self, key: &[u8], shards: u16) -> ShardId {
        let shards = u32::from(shards.max(1));
        let hash = match self {
            Self::HashTag => crc32c::crc32c(hash_tag(key)),
            Self::FirstByte => u32::from(key.first().copied().unwrap_or_default()),
        };
        // Smaller than the number of shards, which has sixteen bits.
        ShardId((hash % shards) as u16)
    }
}

/// What decides where a key belongs.
fn hash_tag(key: &[u8]) -> &[u8] {
    let inside = key.iter().position(|byte| *byte == b'{').map(|open| &key[open + 1..]);
    let tag = inside.and_then(|rest| rest.split(|byte| *byte == b'}').next().zip(Some(rest)));
    match tag {
        Some((tag, rest)) if !tag.is_empty() && tag.len() < rest.len() => tag,
        _ => key,
    }
}

/// What every partitioner must do, for whoever writes one.
///
/// # Errors
///
/// What yours does not.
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
                return Err(format!("{key:?} is in {shard}, and there are {shards}"));
            }
            if partitioner.shard(&key, shards) != shard {
                return Err(format!("{key:?} is not always in {shard}"));
            }
        }
    }
    Ok(())
}
