//! The nouns: shards, the members of a group, and the numbers of configurations.

use std::collections::BTreeMap;

use protocol::NodeId;
use serde::{Deserialize, Serialize};

/// The id of a shard: a subset of the keys, and the unit of migration.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ShardId(pub u16);

protocol::display_newtype!(ShardId, "shard {}");

/// The number of a configuration. Configuration 0 has no groups.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ConfigNum(pub u64);

impl ConfigNum {
    /// Returns the number of the following configuration.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

protocol::display_newtype!(ConfigNum, "configuration {}");

/// The replicas of a group and their addresses as `HOST:PORT`.
pub type Members = BTreeMap<NodeId, String>;

/// The maximum number of replicas in a group.
pub const MAX_MEMBERS: usize = 9;
/// The maximum length of an address in bytes.
pub const MAX_ADDRESS_LEN: usize = 255;
/// The maximum number of groups in a configuration.
pub const MAX_GROUPS: usize = 1024;
/// The maximum number of groups in one join or leave.
pub const MAX_GROUPS_PER_CHANGE: usize = 64;
/// The maximum number of shards.
pub const MAX_SHARDS: u16 = 4096;
/// The default number of shards.
pub const DEFAULT_SHARDS: u16 = 256;
