//! The shard map: who serves what, in one configuration.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    ConfigNum, Gid, Members, ShardId,
    partition::{Partitioner, Scheme},
};

/// Where one shard is, and how it came there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ShardAssignment {
    /// Who serves it.
    pub gid: Gid,
    /// Since which configuration.
    pub since: ConfigNum,
    /// Which group had it before: whose image the new one must have. Nobody if none ever did; the
    /// same group if it is back after nobody was there.
    pub previous_owner: Gid,
}

/// A group that is there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct GroupInfo {
    /// What was before this configuration does not concern it: it came with it.
    pub since: ConfigNum,
    /// The configuration with which it came last. It may have left in between, and been needed still.
    pub joined_at: ConfigNum,
    /// Its replicas.
    pub members: Members,
}

/// A group that left, and that somebody may still need.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RemovedGroup {
    /// What it was.
    pub info: GroupInfo,
    /// The configuration with which it left.
    pub left_at: ConfigNum,
}

/// Who serves which shard. Once made it never changes; a change is the next one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ShardMap {
    /// Its number.
    pub num: ConfigNum,
    /// How keys are spread over shards.
    pub scheme: Scheme,
    /// Each shard's place, by its number.
    pub assignments: Vec<ShardAssignment>,
    /// Every group.
    pub groups: BTreeMap<Gid, GroupInfo>,
    /// Groups that left, as long as somebody may need something that only they have.
    pub removed: BTreeMap<Gid, RemovedGroup>,
}

impl ShardMap {
    /// The first configuration: no groups, and every shard with nobody.
    #[must_use]
    pub fn initial(scheme: Scheme, shards: u16) -> Self {
        let assignments = vec![ShardAssignment::default(); usize::from(shards.max(1))];
        Self { scheme, assignments, ..Self::default() }
    }

    /// The shard that `key` belongs to.
    #[must_use]
    pub fn shard_of(&self, key: &[u8]) -> ShardId {
        self.scheme.shard(key, u16::try_from(self.assignments.len()).unwrap_or(u16::MAX))
    }

    /// The shards that these keys belong to, in order and each once.
    pub fn shards_of_keys<'a>(&self, keys: impl IntoIterator<Item = &'a Bytes>) -> Vec<ShardId> {
        let mut shards = Vec::new();
        for shard in keys.into_iter().map(|key| self.shard_of(key)) {
            if let Err(index) = shards.binary_search(&shard) {
                shards.insert(index, shard);
            }
        }
        shards
    }

    /// Where a shard is; `None` if there is no such shard.
    #[must_use]
    pub fn assignment(&self, shard: ShardId) -> Option<ShardAssignment> {
        self.assignments.get(usize::from(shard.0)).copied()
    }

    /// Who serves a shard: [`Gid::NONE`] if nobody does, or it does not exist.
    #[must_use]
    pub fn owner(&self, shard: ShardId) -> Gid {
        self.assignment(shard).map_or(Gid::NONE, |assignment| assignment.gid)
    }

    /// Every shard and its place.
    pub fn shards(&self) -> impl Iterator<Item = (ShardId, ShardAssignment)> {
        (0..).map(ShardId).zip(self.assignments.iter().copied())
    }

    /// The shards of one group.
    pub fn shards_of(&self, gid: Gid) -> impl Iterator<Item = ShardId> {
        self.shards().filter(move |(_, assignment)| assignment.gid == gid).map(|(shard, _)| shard)
    }

    /// A group that is there, or that left and may still be needed.
    fn group_info(&self, gid: Gid) -> Option<&GroupInfo> {
        let removed = || self.removed.get(&gid).map(|removed| &removed.info);
        self.groups.get(&gid).or_else(removed)
    }

    /// The replicas of a group that is there, or that left and may still be needed.
    #[must_use]
    pub fn members(&self, gid: Gid) -> Option<&Members> {
        self.group_info(gid).map(|group| &group.members)
    }

    /// With which configuration a group came that is there, or that left and may still be needed.
    #[must_use]
    pub fn since(&self, gid: Gid) -> Option<ConfigNum> {
        self.group_info(gid).map(|group| group.since)
    }

    /// The next configuration, in which these groups serve these shards. Of those who left before, only
    /// who is `needed` is still on it.
    #[must_use]
    pub(crate) fn next(
        &self,
        owners: &[Gid],
        groups: BTreeMap<Gid, GroupInfo>,
        draining: &BTreeSet<Gid>,
    ) -> Self {
        let num = self.num.next();
        let reassign = |(old, gid): (&ShardAssignment, &Gid)| {
            if old.gid == *gid {
                return *old;
            }
            let previous_owner = if old.gid.is_some() { old.gid } else { old.previous_owner };
            ShardAssignment { gid: *gid, since: num, previous_owner }
        };
        let assignments = self.assignments.iter().zip(owners).map(reassign).collect();
        let leaving = self
            .groups
            .iter()
            .map(|(gid, info)| (*gid, RemovedGroup { info: info.clone(), left_at: num }));
        let still_draining = self.removed.iter().filter(|(gid, _)| draining.contains(gid));
        let still_draining = still_draining.map(|(gid, removed)| (*gid, removed.clone()));
        let removed =
            leaving.chain(still_draining).filter(|(gid, _)| !groups.contains_key(gid)).collect();
        Self { num, scheme: self.scheme, assignments, groups, removed }
    }

    /// The groups that left and are still needed. `installed` says up to which configuration each has
    /// everything.
    ///
    /// A shard that one had last is not whole anywhere else yet; or somebody who is needed himself has
    /// not come as far as its leaving, and may find that he must ask it for something.
    #[must_use]
    pub(crate) fn draining_groups(&self, installed: &BTreeMap<Gid, ConfigNum>) -> BTreeSet<Gid> {
        let has_installed = |gid: Gid, num: ConfigNum| {
            installed.get(&gid).is_some_and(|installed| *installed >= num)
        };
        // Who came later, when nobody else was there, was given what had been left behind.
        let may_need = |gid: Gid, joined_at: ConfigNum, left_at: ConfigNum| {
            !has_installed(gid, left_at.max(joined_at))
        };
        let is_needed_directly = |removed_gid: &Gid, left_at: ConfigNum| {
            let is_untransferred = |assignment: &ShardAssignment| {
                assignment.previous_owner == *removed_gid
                    && !has_installed(assignment.gid, assignment.since)
            };
            let is_lagging =
                |(gid, group): (&Gid, &GroupInfo)| may_need(*gid, group.joined_at, left_at);
            self.assignments.iter().any(is_untransferred) || self.groups.iter().any(is_lagging)
        };
        let removed = || self.removed.iter().map(|(gid, removed)| (*gid, removed));
        let mut draining: BTreeSet<Gid> = removed()
            .filter(|(gid, it)| is_needed_directly(gid, it.left_at))
            .map(|(gid, _)| gid)
            .collect();
        loop {
            let count = draining.len();
            for (removed_gid, it) in removed() {
                let is_needed_by = |other: &Gid| {
                    let RemovedGroup { info, left_at } = &self.removed[other];
                    *other != removed_gid
                        && may_need(*other, info.joined_at, it.left_at.min(*left_at))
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
