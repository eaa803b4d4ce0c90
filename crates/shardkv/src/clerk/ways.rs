//! Who has what: by the map, and by what groups have said about shards on their way.

use std::{collections::BTreeSet, time::Duration};

use paxosrsm::RequestNo;
use protocol::NodeId;
use shardmaster::{ConfigNum, Gid, ShardId, ShardMap};

use super::{BACKOFF, Clerk, Job, MAX_DETOURS, Parcel, Step, Why, Wish};
use crate::{Command, MAX_PARTICIPANTS, TxnId, command::Away};

/// Whether this must have all of its shards together. Words about votes are answered shard by shard.
fn is_whole(wish: &Wish) -> bool {
    !matches!(wish, Wish::Bring(Parcel::Tell(_, command)) if !matches!(command, Command::Exec { .. }))
}

impl Clerk {
    /// Who has a shard. A detour to somebody whom the map does not know any more is none.
    pub(super) fn owner(&self, map: &ShardMap, shard: ShardId) -> Gid {
        let detour = self.detours.get(&shard).filter(|gid| map.members(**gid).is_some());
        detour.copied().unwrap_or_else(|| map.owner(shard))
    }

    pub(super) fn shards_of(&self, wish: &Wish) -> BTreeSet<ShardId> {
        let Some(map) = &self.map else { return BTreeSet::new() };
        match wish {
            Wish::Exec(_, body) => body.keys().map(|key| map.shard_of(key)).collect(),
            Wish::Read(keys) => keys.iter().map(|key| map.shard_of(key)).collect(),
            Wish::Scan(shard, ..) => BTreeSet::from([*shard]),
            Wish::Bring(Parcel::Tell(shards, _) | Parcel::Ask(shards, _)) => {
                shards.iter().copied().collect()
            }
            Wish::Bring(Parcel::AskGroup(..)) => BTreeSet::new(),
        }
    }

    /// The one group that has everything that is wished for.
    pub(super) fn group_of(&self, map: &ShardMap, wish: &Wish) -> Result<Gid, ()> {
        let owner = |shard: ShardId| self.owner(map, shard);
        match wish {
            Wish::Exec(_, body) => the_only(body.keys().map(|key| owner(map.shard_of(key)))),
            Wish::Read(keys) => the_only(keys.iter().map(|key| owner(map.shard_of(key)))),
            Wish::Scan(shard, ..) => Ok(owner(*shard)),
            Wish::Bring(Parcel::Tell(shards, _) | Parcel::Ask(shards, _)) => {
                the_only(shards.iter().map(|shard| owner(*shard)))
            }
            Wish::Bring(Parcel::AskGroup(gid, _)) => Ok(*gid),
        }
    }

    /// From here on the shards of this are where the map says. Whether that is another place for any.
    pub(super) fn forget_detours(&mut self, job: &Job) -> bool {
        let (shards, before) = (self.shards_of(&job.wish), self.detours.len());
        self.detours.retain(|shard, _| !shards.contains(shard));
        self.detours.len() < before
    }

    /// Whether it touches more shards than a group takes at a time.
    pub(super) fn is_too_wide(&self, wish: &Wish) -> bool {
        let Wish::Exec(_, body) = wish else { return false };
        let keys = body.conds.len() + body.ops.len();
        keys > MAX_PARTICIPANTS && self.shards_of(wish).len() > MAX_PARTICIPANTS
    }

    /// The group does not serve it: it has gone, or it is not there yet.
    pub(super) fn away(&mut self, job: &mut Job, away: Away) -> Step {
        let known = self.map.as_ref().map_or(ConfigNum(0), |map| map.num);
        let shards = self.shards_of(&job.wish);
        let was_detour = shards.iter().any(|shard| self.detours.get(shard) == Some(&job.gid));
        if was_detour {
            // It has left the old owner by now, so the new one has it, or will in a moment.
            self.detours.retain(|shard, _| !shards.contains(shard));
            if shards.len() > 1 && is_whole(&job.wish) && !job.exposed {
                // Perhaps one has come and another has not: then nobody has both. Whoever can asks for each
                // by itself.
                return self.end(job, Step::Refused(Why::Spread));
            }
            let soon = self.rng.between(Duration::ZERO, BACKOFF.0);
            return self.attempt(job, soon);
        }
        let there = self.map.as_ref().is_some_and(|map| map.members(away.still_at).is_some());
        if there && job.detours < MAX_DETOURS {
            job.detours += 1;
            self.detours.extend(shards.into_iter().map(|shard| (shard, away.still_at)));
            return self.attempt(job, Duration::ZERO);
        }
        if away.config > known || away.config == known && !away.still_at.is_some() {
            return Step::Map(known, self.rest(job));
        }
        // The group has not heard of the map that we go by.
        self.again(job)
    }

    /// Another replica of the same group; when all were tried in vain, perhaps another map.
    pub(super) fn elsewhere(&mut self, job: &mut Job, leader: Option<NodeId>) -> Step {
        let Some(map) = &self.map else { return self.again(job) };
        let Some(members) = map.members(job.gid) else { return self.again(job) };
        let now = self.leaders.get(&job.gid).copied();
        let hint = leader.filter(|leader| members.contains_key(leader) && Some(*leader) != now);
        if let Some(leader) = hint {
            self.leaders.insert(job.gid, leader);
            let soon = self.rng.between(Duration::ZERO, BACKOFF.0);
            return self.attempt(job, soon);
        }
        let behind =
            members.keys().find(|node| Some(**node) > now).or_else(|| members.keys().next());
        if let Some(node) = behind.copied() {
            self.leaders.insert(job.gid, node);
        }
        job.in_vain += 1;
        let known = map.num;
        let detour = self.detours.values().any(|gid| *gid == job.gid);
        // An old owner that is not there is perhaps gone for ever.
        let patience = if detour { members.len() } else { 2 * members.len() };
        let pause = self.rest(job);
        if job.in_vain.is_multiple_of(patience) {
            self.ask_old_owners(job);
            return Step::Map(known, pause);
        }
        self.attempt(job, pause)
    }

    /// Nobody of a group answers: if it has not got its shards yet, who had them before still serves
    /// them.
    pub(super) fn ask_old_owners(&mut self, job: &Job) {
        for shard in self.shards_of(&job.wish) {
            let place = self.map.as_ref().and_then(|map| map.place(shard));
            let old = place.filter(|place| place.from.is_some() && place.gid == job.gid);
            self.detours.remove(&shard);
            self.detours.extend(old.map(|place| (shard, place.from)));
        }
    }
}

fn the_only(mut owners: impl Iterator<Item = Gid>) -> Result<Gid, ()> {
    let first = owners.next().unwrap_or_default();
    owners.all(|gid| gid == first).then_some(first).ok_or(())
}

/// What the client may still ask about under the name of this request, at the least. One that never
/// comes to its end keeps only its own name from forgetting.
pub(super) fn floor_of(open: &BTreeSet<TxnId>, id: TxnId) -> RequestNo {
    let first = open.range(TxnId { seq: RequestNo(0), ..id }..=id).next();
    first.map_or(id.seq, |first| first.seq)
}
