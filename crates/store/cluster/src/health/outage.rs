//! Tells why a group of a cluster does not serve this program.
//!
//! The fault may lie with the group, or between the group and this program. The difference matters: after
//! the loss of a majority, the last resort is `synod node recover`, which gives up acknowledged writes. So
//! that command is named only if too few voters have answered, and no node that has answered knows of a
//! leader.

use std::collections::{BTreeMap, BTreeSet};

use protocol::{Gid, NodeId};

use super::{GroupStatus, MemberState};
use crate::{overview::Overview, registry::GroupId};

/// The reason why a group does not serve this program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outage {
    /// No node at all has answered, so nothing is known of the group.
    NothingReached,
    /// The group has a leader, but this program does not reach enough of its nodes.
    NotReached,
    /// The leader has answered and has a majority, but did not serve a read in time.
    Slow,
    /// The group has no leader, as far as any node that has answered knows.
    NoLeader {
        /// Whether its majority may be gone for good.
        may_be_lost: bool,
    },
}

/// All that can show that a group has a leader.
pub(super) struct Evidence<'a> {
    /// What the registry's leader has last seen. It may be from just before the outage.
    pub(super) view: &'a Overview,
    /// What the replicas have replied to this program.
    pub(super) groups: &'a BTreeMap<GroupId, GroupStatus>,
    /// The groups that the leader of each set's shards cannot reach, if that leader has answered.
    pub(super) unreached: &'a BTreeMap<Gid, BTreeSet<GroupId>>,
}

impl Evidence<'_> {
    /// Returns the outage of each group that does not serve.
    pub(super) fn outages(&self) -> BTreeMap<GroupId, Outage> {
        let failing = self.groups.iter().filter(|(_, group)| !group.availability().is_serving());
        failing.map(|(id, group)| (*id, self.outage(*id, group))).collect()
    }

    fn outage(&self, id: GroupId, group: &GroupStatus) -> Outage {
        // The group's own replicas know best.
        if group.has_working_leader() {
            return if group.leader_status().is_some() { Outage::Slow } else { Outage::NotReached };
        }
        if group.has_majority_replied() {
            return Outage::NoLeader { may_be_lost: false };
        }

        // The leaders of the other sets have just tried, and so know better than the view.
        let has_leader_in_view = self.has_leader_in_view(id);
        if self.is_reached_by_other_sets(id.set()).unwrap_or(has_leader_in_view) {
            return Outage::NotReached;
        }

        let has_reply = self.groups.values().any(|group| group.statuses().next().is_some());
        if !has_reply && self.view.rooms.is_empty() {
            return Outage::NothingReached;
        }

        // If only spares have answered, the sets may be working behind a firewall.
        let may_be_lost = has_reply && !has_leader_in_view && !self.has_majority_of_nodes(group);
        Outage::NoLeader { may_be_lost }
    }

    /// Returns whether the nodes of a majority have answered a poll. Their replicas may still be starting.
    fn has_majority_of_nodes(&self, group: &GroupStatus) -> bool {
        let has_answered = |node: &NodeId| {
            self.view.rooms.contains_key(node) && group.state(*node) != MemberState::Down
        };
        let count = group.voters().into_iter().filter(has_answered).count();
        count >= group.majority() && !self.is_deposed(GroupId::Registry)
    }

    /// Returns whether the leader of any other set reaches the shards of `set`, if one has answered.
    fn is_reached_by_other_sets(&self, set: Gid) -> Option<bool> {
        let others = self.unreached.iter().filter(|(other, _)| **other != set);
        others.map(|(_, unreached)| !unreached.contains(&GroupId::Shards(set))).max()
    }

    /// Returns whether the view shows a leader of the group, and no newer reply contradicts the view.
    fn has_leader_in_view(&self, id: GroupId) -> bool {
        // A leader of the registry that has lost its majority no longer renews its view.
        self.view.leader(id).is_some()
            && !self.is_deposed(id)
            && !self.is_deposed(GroupId::Registry)
    }

    /// Returns whether the group's leader in the view has since replied, and has no majority.
    fn is_deposed(&self, id: GroupId) -> bool {
        let (Some(leader), Some(group)) = (self.view.leader(id), self.groups.get(&id)) else {
            return false;
        };
        group.has_replied(leader.node) && !group.has_working_leader()
    }
}
