//! The nouns: shards, the members of a group, and the numbers of configurations.

use std::collections::BTreeMap;

use protocol::NodeId;
use serde::{Deserialize, Serialize};

/// A part of all keys: the smallest that moves.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ShardId(pub u16);

protocol::display_newtype!(ShardId, "shard {}");

/// Counts configurations from 0, which has no groups.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ConfigNum(pub u64);

impl ConfigNum {
    /// The one behind it. No group ever skips one.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

protocol::display_newtype!(ConfigNum, "configuration {}");

/// The replicas of a group, and where each listens: `HOST:PORT`.
pub type Members = BTreeMap<NodeId, String>;

/// Replicas of one group, at most.
pub const MAX_MEMBERS: usize = 9;
/// The longest address, in bytes.
pub const MAX_ADDRESS_LEN: usize = 255;
/// Groups at a time, at most.
pub const MAX_GROUPS: usize = 1024;
/// Groups that one command may bring or send away, at most.
pub const MAX_GROUPS_PER_CHANGE: usize = 64;
/// Shards, at most.
pub const MAX_SHARDS: u16 = 4096;
/// Shards, unless somebody wants another number.
pub const DEFAULT_SHARDS: u16 = 256;
