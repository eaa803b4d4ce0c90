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
    /// Tells the group from an earlier one with the same group id and node ids.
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
        for shard in keys.into_iter().map(|key| self.shard_of(key)) {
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
        self.shards().filter_map(|(shard, ShardAssignment { gid, since, .. })| {
            installed.get(&gid).is_none_or(|num| *num < since).then_some(shard)
        })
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
        let reassign = |(old, gid): (&ShardAssignment, &Gid)| {
            if old.gid == *gid {
                return *old;
            }
            let previous_owner = if old.gid.is_some() { old.gid } else { old.previous_owner };
            ShardAssignment { gid: *gid, since: num, previous_owner }
        };
        let assignments: Vec<_> = self.assignments.iter().zip(owners).map(reassign).collect();
        let earlier_owners = self.moving_shards(installed).filter_map(|shard| {
            let previous_owner = assignments[usize::from(shard.0)].previous_owner;
            let earlier: Vec<Gid> =
                self.sources(shard).filter(|gid| *gid != previous_owner).collect();
            (!earlier.is_empty()).then_some((shard, earlier))
        });
        let earlier_owners = earlier_owners.collect();
        let leaving = self.groups.iter().map(|(gid, info)| {
            (*gid, RemovedGroup { info: info.clone(), left_at: num, needed_until: num })
        });
        let draining = self.draining_groups(installed);
        let kept =
            self.removed.iter().filter(|(gid, _)| draining.contains(gid) || self.is_lost(**gid));
        let kept = kept.map(|(gid, removed)| (*gid, removed.clone()));
        let removed = leaving.chain(kept).filter(|(gid, _)| !groups.contains_key(gid)).collect();
        let mut next =
            Self { num, scheme: self.scheme, assignments, earlier_owners, groups, removed };
        let reassigned = next.shards().filter(|(_, assignment)| assignment.since == num);
        let sources: BTreeSet<Gid> =
            reassigned.flat_map(|(shard, _)| next.sources(shard)).collect();
        for (_, group) in next.removed.iter_mut().filter(|(gid, _)| sources.contains(gid)) {
            group.needed_until = num;
        }
        next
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
        let has_installed = |gid: Gid, num: ConfigNum| {
            installed.get(&gid).is_some_and(|installed| *installed >= num)
        };
        // Whether `gid` may still ask for a shard of a removed group whose `needed_until` is
        // `until`.
        let may_need = |gid: Gid, joined_at: ConfigNum, until: ConfigNum| {
            !has_installed(gid, until.max(joined_at))
        };
        let is_needed_directly = |removed_gid: &Gid, until: ConfigNum| {
            let is_source = |shard| self.sources(shard).any(|gid| gid == *removed_gid);
            let is_lagging =
                |(gid, group): (&Gid, &GroupInfo)| may_need(*gid, group.joined_at, until);
            self.moving_shards(installed).any(is_source) || self.groups.iter().any(is_lagging)
        };
        let removed = || {
            let groups = self.removed.iter().map(|(gid, removed)| (*gid, removed));
            groups.filter(|(gid, _)| !self.is_lost(*gid))
        };
        let mut draining: BTreeSet<Gid> = removed()
            .filter(|(gid, group)| is_needed_directly(gid, group.needed_until))
            .map(|(gid, _)| gid)
            .collect();
        // Draining groups can depend on each other, so iterate to a fixed point.
        loop {
            let count = draining.len();
            for (removed_gid, group) in removed() {
                let is_needed_by = |other: &Gid| {
                    let RemovedGroup { info, left_at, .. } = &self.removed[other];
                    *other != removed_gid
                        && may_need(*other, info.joined_at, group.needed_until.min(*left_at))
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
