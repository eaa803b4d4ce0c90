//! What clients and other groups know of a group's membership.

use std::collections::BTreeMap;

use paxos::{Membership, agreement::GroupIdentity};
use protocol::{Immediate, NodeId};
use serde::{Deserialize, Serialize};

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
    /// Lists the members of `membership`. An entry of `addresses` overrides a member's own.
    #[must_use]
    pub fn new(membership: &Membership, addresses: &BTreeMap<NodeId, String>) -> Self {
        let addrs = membership
            .members()
            .map(|(node, member)| (node, addresses.get(&node).unwrap_or(&member.address).clone()));
        Self { identity: membership.group, number: membership.number, addrs: addrs.collect() }
    }

    /// Returns whether these members replace those of membership `number`.
    #[must_use]
    pub fn is_newer_than(&self, number: u64) -> bool {
        self.number > number && !self.addrs.is_empty()
    }
}
