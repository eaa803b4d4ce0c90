//! What clients and other groups know of a group's membership.

use std::collections::BTreeMap;

use protocol::{Immediate, NodeId};
use serde::{Deserialize, Serialize};

/// Temporary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct GroupIdentity(pub u64);

/// The replicas of a group and their addresses, as one of them knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// Tells the group from any other, also from one with the same node ids.
    pub identity: GroupIdentity,
    /// The number of the membership. The founders have 0, and every change raises it.
    pub number: u64,
    /// The voters and learners, with their addresses as `HOST:PORT`.
    pub addrs: BTreeMap<NodeId, String>,
}
impl Immediate for Members {
    const SAFE_BECAUSE: &'static str = "a replica knows only chosen memberships";
}

impl Members {
    /// Returns whether these members replace those of membership `number`.
    #[must_use]
    pub fn is_newer_than(&self, number: u64) -> bool {
        self.number > number && !self.addrs.is_empty()
    }
}
