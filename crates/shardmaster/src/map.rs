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
pub struct Place {
    /// Who serves it.
    pub gid: Gid,
    /// Since which configuration.
    pub since: ConfigNum,
    /// Which group had it before: whose image the new one must have. Nobody if none ever did; the
    /// same group if it is back after nobody was there.
    pub from: Gid,
}

/// A group that is there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Joined {
    /// What was before this configuration does not concern it: it came with it.
    pub since: ConfigNum,
    /// The configuration with which it came last. It may have left in between, and been needed still.
    pub came: ConfigNum,
    /// Its replicas.
    pub members: Members,
}

/// A group that left, and that somebody may still need.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Departed {
    /// What it was.
    pub was: Joined,
    /// The configuration with which it left.
    pub left: ConfigNum,
}

/// Who serves which shard. Once made it never changes; a change is the next one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ShardMap {
    /// Its number.
    pub num: ConfigNum,
    /// How keys are spread over shards.
    pub scheme: Scheme,
    /// Each shard's place, by its number.
    pub places: Vec<Place>,
    /// Every group.
    pub groups: BTreeMap<Gid, Joined>,
    /// Groups that left, as long as somebody may need something that only they have.
    pub departed: BTreeMap<Gid, Departed>,
}

impl ShardMap {
    /// The first configuration: no groups, and every shard with nobody.
    #[must_use]
    pub fn first(scheme: Scheme, shards: u16) -> Self {
        let places = vec![Place::default(); usize::from(shards.max(1))];
        Self { scheme, places, ..Self::default() }
    }

    /// The shard that `key` belongs to.
    #[must_use]
    pub fn shard_of(&self, key: &[u8]) -> ShardId {
        self.scheme.shard(key, u16::try_from(self.places.len()).unwrap_or(u16::MAX))
    }

    /// The shards that these keys belong to, in order and each once.
    pub fn shards_of_keys<'a>(&self, keys: impl IntoIterator<Item = &'a Bytes>) -> Vec<ShardId> {
        let mut shards = Vec::new();
        for shard in keys.into_iter().map(|key| self.shard_of(key)) {
            if let Err(at) = shards.binary_search(&shard) {
                shards.insert(at, shard);
            }
        }
        shards
    }

    /// Where a shard is; `None` if there is no such shard.
    #[must_use]
    pub fn place(&self, shard: ShardId) -> Option<Place> {
        self.places.get(usize::from(shard.0)).copied()
    }

    /// Who serves a shard: [`Gid::NONE`] if nobody does, or it does not exist.
    #[must_use]
    pub fn owner(&self, shard: ShardId) -> Gid {
        self.place(shard).map_or(Gid::NONE, |place| place.gid)
    }

    /// Every shard and its place.
    pub fn shards(&self) -> impl Iterator<Item = (ShardId, Place)> {
        (0..).map(ShardId).zip(self.places.iter().copied())
    }

    /// The shards of one group.
    pub fn shards_of(&self, gid: Gid) -> impl Iterator<Item = ShardId> {
        self.shards().filter(move |(_, place)| place.gid == gid).map(|(shard, _)| shard)
    }

    /// A group that is there, or that left and may still be needed.
    fn known(&self, gid: Gid) -> Option<&Joined> {
        let departed = || self.departed.get(&gid).map(|departed| &departed.was);
        self.groups.get(&gid).or_else(departed)
    }

    /// The replicas of a group that is there, or that left and may still be needed.
    #[must_use]
    pub fn members(&self, gid: Gid) -> Option<&Members> {
        self.known(gid).map(|joined| &joined.members)
    }

    /// With which configuration a group came that is there, or that left and may still be needed.
    #[must_use]
    pub fn since(&self, gid: Gid) -> Option<ConfigNum> {
        self.known(gid).map(|joined| joined.since)
    }

    /// The next configuration, in which these groups serve these shards. Of those who left before, only
    /// who is `needed` is still on it.
    #[must_use]
    pub(crate) fn next(
        &self,
        owners: &[Gid],
        groups: BTreeMap<Gid, Joined>,
        needed: &BTreeSet<Gid>,
    ) -> Self {
        let num = self.num.next();
        let place = |(old, gid): (&Place, &Gid)| {
            if old.gid == *gid {
                return *old;
            }
            let from = if old.gid.is_some() { old.gid } else { old.from };
            Place { gid: *gid, since: num, from }
        };
        let places = self.places.iter().zip(owners).map(place).collect();
        let leaving =
            self.groups.iter().map(|(gid, was)| (*gid, Departed { was: was.clone(), left: num }));
        let before = self.departed.iter().filter(|(gid, _)| needed.contains(gid));
        let before = before.map(|(gid, departed)| (*gid, departed.clone()));
        let departed = leaving.chain(before).filter(|(gid, _)| !groups.contains_key(gid)).collect();
        Self { num, scheme: self.scheme, places, groups, departed }
    }

    /// The groups that left and are still needed. `reached` says up to which configuration each has
    /// everything.
    ///
    /// A shard that one had last is not whole anywhere else yet; or somebody who is needed himself has
    /// not come as far as its leaving, and may find that he must ask it for something.
    #[must_use]
    pub(crate) fn needed(&self, reached: &BTreeMap<Gid, ConfigNum>) -> BTreeSet<Gid> {
        let has =
            |gid: Gid, num: ConfigNum| reached.get(&gid).is_some_and(|reached| *reached >= num);
        // Who came later, when nobody else was there, was given what had been left behind.
        let needs = |gid: Gid, came: ConfigNum, left: ConfigNum| !has(gid, left.max(came));
        let first = |gone: &Gid, left: ConfigNum| {
            let last = |place: &Place| place.from == *gone && !has(place.gid, place.since);
            let behind = |(gid, joined): (&Gid, &Joined)| needs(*gid, joined.came, left);
            self.places.iter().any(last) || self.groups.iter().any(behind)
        };
        let departed = || self.departed.iter().map(|(gid, departed)| (*gid, departed));
        let mut needed: BTreeSet<Gid> =
            departed().filter(|(gid, it)| first(gid, it.left)).map(|(gid, _)| gid).collect();
        loop {
            let before = needed.len();
            for (gone, it) in departed() {
                let by = |other: &Gid| {
                    let Departed { was, left } = &self.departed[other];
                    *other != gone && needs(*other, was.came, it.left.min(*left))
                };
                if needed.iter().any(by) {
                    needed.insert(gone);
                }
            }
            if needed.len() == before {
                return needed;
            }
        }
    }
}
