//! What must be true of shards after every event: M1, M2, M5, M6 and M8 to M10 of a sharded store.
//!
//! The others hold for other reasons. M3, that only a log ends and begins service: a machine has no clock
//! and hears nothing but its log, and replicas that applied the same are compared. M4, that reads are
//! checked like writes: clients of any map read all the time, and an old value is no linearizable answer.
//! M7, that what comes again changes nothing: letters do come again, and the search in `shardkv` repeats
//! every word at any later time.
//!
//! Replicas lag behind each other, and that is no contradiction. So each group is judged by its longest
//! log prefix that any replica has ever applied.

use std::collections::{BTreeMap, BTreeSet};

use paxosrsm::Index;
use protocol::Gid;
use shardkv::{ConfigNum, Group, ShardId, Version, core::Phase};
use shardmaster::ShardMap;
use sim::Checked;

use super::tower::Witnessed;
use crate::rare::Rare;

/// A group after its longest prefix.
#[derive(Clone, Debug, Default)]
struct Seen {
    upto: Index,
    config: ConfigNum,
    serving: BTreeSet<ShardId>,
    /// Has the data, although it does not serve it.
    keeping: BTreeSet<ShardId>,
    arriving: BTreeSet<ShardId>,
}

/// Remembers where shards were.
#[derive(Debug, Default)]
pub(crate) struct Moves {
    groups: BTreeMap<Gid, Seen>,
    /// What each shard was when it was given away.
    gave: BTreeMap<(ShardId, ConfigNum), u64>,
    clocks: BTreeMap<ShardId, Version>,
    /// Shards that were ever served.
    known: BTreeSet<ShardId>,
    /// Groups that had each shard, in order.
    owners: BTreeMap<ShardId, Vec<Gid>>,
    /// Times that a shard began to be served.
    pub(crate) handovers: u64,
}

impl Moves {
    /// Looks at a replica that may have applied more than any before.
    ///
    /// # Errors
    ///
    /// The invariant that is broken, by name.
    pub(crate) fn look(
        &mut self,
        gid: Gid,
        upto: Index,
        group: &Group,
        map: Option<&ShardMap>,
        rare: &mut Rare,
    ) -> Checked {
        let before = self.groups.entry(gid).or_default();
        if before.upto >= upto {
            return Ok(());
        }
        let before = std::mem::take(before);
        let now = seen(upto, group);
        let jumped = now.config != before.config && now.config != before.config.next();
        // Who was let go and comes again begins anew; `one_owner` knows if anything was still needed.
        let anew = group.map().since(gid) == Some(now.config) && before.serving.is_empty();
        if jumped && !anew && before.upto > Index(0) {
            return Err(format!(
                "M6 in order: {gid} went from {} to {}",
                before.config, now.config
            ));
        }
        for shard in now.serving.difference(&before.serving) {
            self.begun((gid, *shard), group, map, rare)?;
        }
        for shard in before.serving.difference(&now.serving) {
            let place = group.map().place(*shard).unwrap_or_default();
            // It may have been given away and be on its way back.
            if place.gid == gid && !now.arriving.contains(shard) {
                return Err(format!(
                    "M10 left alone: {gid} stopped serving {shard}, which nobody took away"
                ));
            }
        }
        for (.., left) in group.left() {
            if left.dropped {
                rare.saw("handed-over shard freed");
            } else if !left.to.is_some() {
                rare.saw("shard waited for a group");
            }
        }
        for (shard, held) in group.held().filter(|(_, held)| held.phase.serves()) {
            let clock = self.clocks.entry(shard).or_default();
            if held.shard.clock() < *clock {
                return Err(format!("M9 clocks: {shard} fell behind itself at {gid}"));
            }
            *clock = held.shard.clock();
        }
        self.groups.insert(gid, now);
        self.one_owner()
    }

    /// M5: what a group got is what another gave, to the letter. Every replica sees that for itself.
    ///
    /// # Errors
    ///
    /// The shard that is not what it was.
    pub(crate) fn compare(&mut self, gid: Gid, seen: &Witnessed) -> Checked {
        for (shard, at, digest) in &seen.gave {
            self.gave.entry((*shard, *at)).or_insert(*digest);
        }
        for (shard, at, digest) in &seen.got {
            // Who gave it may only now be seen to have done so.
            let gave = self.gave.get(&(*shard, *at));
            if gave.is_some_and(|gave| gave != digest) {
                return Err(format!("M5 whole images: {shard} is not at {gid} what it was before"));
            }
        }
        Ok(())
    }

    /// A group has begun to serve a shard.
    fn begun(
        &mut self,
        (gid, shard): (Gid, ShardId),
        group: &Group,
        map: Option<&ShardMap>,
        rare: &mut Rare,
    ) -> Checked {
        self.handovers += 1;
        let place = group.map().place(shard).unwrap_or_default();
        if place.gid != gid {
            return Err(format!(
                "M2 by the map: {gid} serves {shard}, which is with {}",
                place.gid
            ));
        }
        let same = map.is_none_or(|map| map == group.map());
        if !same {
            return Err(format!(
                "M2 by the map: {gid} follows a map that the shardmaster never made"
            ));
        }
        if self.known.contains(&shard) && !place.from.is_some() {
            return Err(format!(
                "M2 by the map: {gid} begins {shard} anew, which was served before"
            ));
        }
        let owners = self.owners.entry(shard).or_default();
        if owners.iter().rev().skip(1).any(|old| *old == gid) && owners.last() != Some(&gid) {
            rare.saw("shard came back to an earlier owner");
        }
        owners.push(gid);
        self.known.insert(shard);
        Ok(())
    }

    /// M1 and M8: at most one group serves a shard, and at least one has its data.
    fn one_owner(&self) -> Checked {
        let mut serving = BTreeMap::new();
        let mut somewhere: BTreeSet<ShardId> = BTreeSet::new();
        for (gid, seen) in &self.groups {
            for shard in &seen.serving {
                if let Some(other) = serving.insert(*shard, *gid) {
                    return Err(format!("M1 one owner: {other} and {gid} both serve {shard}"));
                }
            }
            somewhere.extend(seen.serving.iter().chain(&seen.keeping));
        }
        match self.known.iter().find(|shard| !somewhere.contains(shard)) {
            Some(shard) => Err(format!("M8 nothing lost: {shard} is nowhere")),
            None => Ok(()),
        }
    }

    /// Whether a shard is on its way to this group, as far as is known.
    pub(crate) fn is_receiving(&self, gid: Gid) -> bool {
        self.groups.get(&gid).is_some_and(|seen| !seen.arriving.is_empty())
    }

    /// Whether this group gives a shard to somebody.
    pub(crate) fn is_giving(&self, gid: Gid) -> bool {
        let mut all = self.groups.iter().filter(|(other, _)| **other != gid);
        let mine = self.groups.get(&gid);
        all.any(|(_, seen)| {
            seen.arriving.iter().any(|shard| {
                mine.is_some_and(|mine| {
                    mine.serving.contains(shard) || mine.keeping.contains(shard)
                })
            })
        })
    }
}

fn seen(upto: Index, group: &Group) -> Seen {
    let mut seen = Seen { upto, config: group.map().num, ..Seen::default() };
    for (shard, held) in group.held() {
        match held.phase {
            Phase::Arriving { .. } => seen.arriving.insert(shard),
            _ => seen.serving.insert(shard),
        };
    }
    let left = group.left().filter(|(_, _, left)| !left.dropped);
    seen.keeping = left.map(|(shard, ..)| shard).collect();
    seen
}
