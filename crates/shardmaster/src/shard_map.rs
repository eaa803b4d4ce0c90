//! One configuration, a [`ShardMap`], with its ids and limits.
//!
//! A group *adopts* configurations one by one, and has *installed* one once it has received all
//! shards assigned to it. A group that has left is *draining* while others may still need its data.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use paxosrsm::{Members, paxos::agreement::GroupIdentity};
use protocol::NodeId;
use serde::{Deserialize, Serialize};

use crate::{
    Gid,
    partition::{Scheme, ShardId},
};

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
pub type GroupMembers = BTreeMap<NodeId, String>;

/// The maximum number of replicas in a joining group.
pub const MAX_MEMBERS: usize = 9;
/// The maximum length of an address in bytes.
pub const MAX_ADDRESS_LEN: usize = 255;
/// The maximum number of groups in one join or leave.
pub const MAX_GROUPS_PER_CHANGE: usize = 64;
/// The maximum number of shards.
pub const MAX_SHARDS: u16 = 4096;
/// The default number of shards.
pub const DEFAULT_SHARDS: u16 = 256;

/// The current and the previous owner of a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ShardAssignment {
    /// The owner, or [`Gid::NONE`] if there are no groups.
    pub gid: Gid,
    /// The configuration in which the owner last changed.
    pub since: ConfigNum,
    /// The group that owned the shard before, or [`Gid::NONE`] for the first owner.
    ///
    /// It equals `gid` if the group regained the shard after a period without any groups.
    pub previous_owner: Gid,
}

/// The replicas of a group, and when it joined.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct GroupInfo {
    /// The first configuration that the group must adopt.
    pub since: ConfigNum,
    /// The configuration of the latest join. Later than `since` if the group rejoined while
    /// draining.
    pub joined_at: ConfigNum,
    /// The group's replicas.
    pub members: GroupMembers,
    /// The number of the membership that last changed `members`, or 0 if none has since the join.
    pub membership: u64,
    /// Tells the group from an earlier one with the same group id and node ids, unless it is
    /// [`NO_IDENTITY`](crate::NO_IDENTITY).
    pub identity: GroupIdentity,
}

/// A group that has left but may still be draining.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RemovedGroup {
    /// The group's entry at the time it left.
    pub info: GroupInfo,
    /// The configuration in which the group left.
    pub left_at: ConfigNum,
    /// The last configuration in which a new owner may have to ask this group for a shard.
    pub needed_until: ConfigNum,
}

/// A configuration: an immutable, numbered assignment of shards to groups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ShardMap {
    /// The configuration's number.
    pub num: ConfigNum,
    /// The mapping from keys to shards.
    pub scheme: Scheme,
    /// The assignment of each shard, indexed by shard id.
    pub assignments: Vec<ShardAssignment>,
    /// For shards that were reassigned before they had arrived: the owners before the previous one,
    /// newest first. See [`sources`](Self::sources).
    pub earlier_owners: BTreeMap<ShardId, Vec<Gid>>,
    /// The current groups.
    pub groups: BTreeMap<Gid, GroupInfo>,
    /// The groups that have left but may still have to hand over shards, and the
    /// [lost](Self::is_lost) ones.
    pub removed: BTreeMap<Gid, RemovedGroup>,
}

impl ShardMap {
    /// Returns configuration 0, which has no groups and no assigned shards.
    #[must_use]
    pub fn initial(scheme: Scheme, shards: u16) -> Self {
        let assignments = vec![ShardAssignment::default(); usize::from(shards.max(1))];
        Self { scheme, assignments, ..Self::default() }
    }

    /// Returns whether a group has ever joined. From then on, the shard of a key never changes.
    #[must_use]
    pub fn is_sharding_fixed(&self) -> bool {
        self.assignments.iter().any(|assignment| *assignment != ShardAssignment::default())
    }

    /// Returns the shard that `key` belongs to.
    #[must_use]
    pub fn shard_of(&self, key: &[u8]) -> ShardId {
        self.scheme.shard(key, u16::try_from(self.assignments.len()).unwrap_or(u16::MAX))
    }

    /// Returns the shards of `keys`, sorted and without duplicates.
    pub fn shards_of_keys<'a>(&self, keys: impl IntoIterator<Item = &'a Bytes>) -> Vec<ShardId> {
        let mut shards = Vec::new();
        for key in keys {
            let shard = self.shard_of(key);
            if let Err(index) = shards.binary_search(&shard) {
                shards.insert(index, shard);
            }
        }
        shards
    }

    /// Returns the assignment of `shard`, or `None` if the id is out of range.
    #[must_use]
    pub fn assignment(&self, shard: ShardId) -> Option<ShardAssignment> {
        self.assignments.get(usize::from(shard.0)).copied()
    }

    /// Returns the owner of `shard`, or [`Gid::NONE`] if it is unassigned or out of range.
    #[must_use]
    pub fn owner(&self, shard: ShardId) -> Gid {
        self.assignment(shard).map_or(Gid::NONE, |assignment| assignment.gid)
    }

    /// Returns the owner of each shard, indexed by shard id.
    pub(crate) fn owners(&self) -> Vec<Gid> {
        self.assignments.iter().map(|assignment| assignment.gid).collect()
    }

    /// Iterates over all shards and their assignments.
    pub fn shards(&self) -> impl Iterator<Item = (ShardId, ShardAssignment)> {
        (0..).map(ShardId).zip(self.assignments.iter().copied())
    }

    /// Iterates over the shards of one group.
    pub fn shards_of(&self, gid: Gid) -> impl Iterator<Item = ShardId> {
        self.shards().filter(move |(_, assignment)| assignment.gid == gid).map(|(shard, _)| shard)
    }

    /// Iterates over the *sources* of `shard`, newest first: the earlier owners, one of which has
    /// the shard until its current owner receives it.
    pub fn sources(&self, shard: ShardId) -> impl Iterator<Item = Gid> {
        let ShardAssignment { gid: owner, previous_owner, .. } =
            self.assignment(shard).unwrap_or_default();
        let earlier = self.earlier_owners.get(&shard).into_iter().flatten().copied();
        let owners = std::iter::once(previous_owner).chain(earlier);
        owners.filter(move |gid| *gid != owner && self.group_info(*gid).is_some())
    }

    /// Iterates over the shards that their owners have not yet reported as installed.
    fn moving_shards(&self, installed: &BTreeMap<Gid, ConfigNum>) -> impl Iterator<Item = ShardId> {
        self.shards()
            .filter(|(_, assignment)| {
                installed.get(&assignment.gid).is_none_or(|num| *num < assignment.since)
            })
            .map(|(shard, _)| shard)
    }

    /// Looks up a current or draining group.
    #[must_use]
    pub fn group_info(&self, gid: Gid) -> Option<&GroupInfo> {
        let removed = || self.removed.get(&gid).map(|removed| &removed.info);
        self.groups.get(&gid).or_else(removed)
    }

    /// Returns the replicas of a current or draining group.
    #[must_use]
    pub fn members(&self, gid: Gid) -> Option<&GroupMembers> {
        self.group_info(gid).map(|group| &group.members)
    }

    /// Replaces the replicas of a current or draining group, if `members` are newer ones of the same
    /// group. Returns whether they are.
    pub fn update_members(&mut self, gid: Gid, members: &Members) -> bool {
        let removed = self.removed.get_mut(&gid).map(|removed| &mut removed.info);
        let Some(group) = self.groups.get_mut(&gid).or(removed) else { return false };
        let is_newer =
            members.identity == group.identity && members.is_newer_than(group.membership);
        if is_newer {
            group.members = members.addrs.clone();
            group.membership = members.number;
        }
        is_newer
    }

    /// Returns whether the group was declared lost. It then stays listed, without replicas.
    #[must_use]
    pub fn is_lost(&self, gid: Gid) -> bool {
        self.removed.get(&gid).is_some_and(|group| group.info.members.is_empty())
    }

    /// Returns the first configuration that a current or draining group must adopt.
    #[must_use]
    pub fn since(&self, gid: Gid) -> Option<ConfigNum> {
        self.group_info(gid).map(|group| group.since)
    }

    /// Returns the next configuration, with these owners and groups. Groups that left earlier stay
    /// listed only if they are draining or lost.
    #[must_use]
    pub(crate) fn next(
        &self,
        owners: &[Gid],
        groups: BTreeMap<Gid, GroupInfo>,
        installed: &BTreeMap<Gid, ConfigNum>,
    ) -> Self {
        let num = self.num.next();
        let assignments = self.next_assignments(owners);
        let mut next = Self {
            num,
            scheme: self.scheme,
            earlier_owners: self.next_earlier_owners(&assignments, installed),
            assignments,
            removed: self.next_removed(&groups, installed),
            groups,
        };

        // The new owner of a reassigned shard will ask all its sources, also those that have left.
        let sources: BTreeSet<Gid> = next
            .shards()
            .filter(|(_, assignment)| assignment.since == num)
            .flat_map(|(shard, _)| next.sources(shard))
            .collect();
        for (gid, group) in &mut next.removed {
            if sources.contains(gid) {
                group.needed_until = num;
            }
        }
        next
    }

    /// Returns the assignments of the next configuration, which has these `owners`.
    fn next_assignments(&self, owners: &[Gid]) -> Vec<ShardAssignment> {
        let mut assignments = Vec::with_capacity(owners.len());
        for (&old, &gid) in self.assignments.iter().zip(owners) {
            if old.gid == gid {
                assignments.push(old);
            } else {
                // A shard without an owner is still to be fetched from the last owner that it had.
                let previous_owner = if old.gid.is_some() { old.gid } else { old.previous_owner };
                assignments.push(ShardAssignment { gid, since: self.num.next(), previous_owner });
            }
        }
        assignments
    }

    /// Returns the [`earlier_owners`](Self::earlier_owners) of the next configuration, which has these
    /// `assignments`. A shard that may not have arrived keeps all its sources.
    fn next_earlier_owners(
        &self,
        assignments: &[ShardAssignment],
        installed: &BTreeMap<Gid, ConfigNum>,
    ) -> BTreeMap<ShardId, Vec<Gid>> {
        let mut earlier_owners = BTreeMap::new();
        for shard in self.moving_shards(installed) {
            let previous_owner = assignments[usize::from(shard.0)].previous_owner;
            let earlier: Vec<Gid> =
                self.sources(shard).filter(|gid| *gid != previous_owner).collect();
            if !earlier.is_empty() {
                earlier_owners.insert(shard, earlier);
            }
        }
        earlier_owners
    }

    /// Returns the [`removed`](Self::removed) groups of the next configuration, whose current groups
    /// are `groups`.
    fn next_removed(
        &self,
        groups: &BTreeMap<Gid, GroupInfo>,
        installed: &BTreeMap<Gid, ConfigNum>,
    ) -> BTreeMap<Gid, RemovedGroup> {
        let num = self.num.next();
        let mut removed = BTreeMap::new();
        for (gid, info) in &self.groups {
            if !groups.contains_key(gid) {
                let leaving = RemovedGroup { info: info.clone(), left_at: num, needed_until: num };
                removed.insert(*gid, leaving);
            }
        }

        let draining = self.draining_groups(installed);
        for (gid, group) in &self.removed {
            let has_rejoined = groups.contains_key(gid);
            if !has_rejoined && (draining.contains(gid) || self.is_lost(*gid)) {
                removed.insert(*gid, group.clone());
            }
        }
        removed
    }

    /// Returns the groups that have left but may still have to hand over shards.
    ///
    /// A removed group G is draining in two cases:
    ///
    /// - G is a [source](Self::sources) of a shard that the new owner has not yet received.
    /// - Another current or draining group has not installed G's
    ///   [`needed_until`](RemovedGroup::needed_until), and so may still ask G for a shard.
    #[must_use]
    pub(crate) fn draining_groups(&self, installed: &BTreeMap<Gid, ConfigNum>) -> BTreeSet<Gid> {
        // Whether `gid` may still ask for a shard of a removed group whose `needed_until` is
        // `until`.
        let may_need = |gid: Gid, joined_at: ConfigNum, until: ConfigNum| {
            installed.get(&gid).is_none_or(|installed| *installed < until.max(joined_at))
        };
        let candidates = self.removed.iter().filter(|(gid, _)| !self.is_lost(**gid));

        // First find the groups that a moving shard or a current group needs.
        let mut draining = BTreeSet::new();
        for (&removed_gid, removed) in candidates.clone() {
            let is_source = |shard| self.sources(shard).any(|gid| gid == removed_gid);
            let is_lagging = |(gid, group): (&Gid, &GroupInfo)| {
                may_need(*gid, group.joined_at, removed.needed_until)
            };
            if self.moving_shards(installed).any(is_source) || self.groups.iter().any(is_lagging) {
                draining.insert(removed_gid);
            }
        }

        // Draining groups can depend on each other, so iterate to a fixed point.
        loop {
            let count = draining.len();
            for (&removed_gid, removed) in candidates.clone() {
                let is_needed_by = |other: &Gid| {
                    let RemovedGroup { info, left_at, .. } = &self.removed[other];
                    *other != removed_gid
                        && may_need(*other, info.joined_at, removed.needed_until.min(*left_at))
                };
                if draining.iter().any(is_needed_by) {
                    draining.insert(removed_gid);
                }
            }
            if draining.len() == count {
                return draining;
            }
        }
    }
}
