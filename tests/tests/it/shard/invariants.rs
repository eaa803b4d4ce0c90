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
use shardkv::{ConfigNum, Group, ShardId, Version, state_machine::Phase};
use shardmaster::ShardMap;
use sim::CheckResult;

use super::node::ObservedGroup;
use crate::code_probes::CodeProbes;

/// A group after its longest prefix.
#[derive(Clone, Debug, Default)]
struct GroupShards {
    upto: Index,
    config: ConfigNum,
    serving: BTreeSet<ShardId>,
    /// Has the data, although it does not serve it.
    retired: BTreeSet<ShardId>,
    incoming: BTreeSet<ShardId>,
}

/// Remembers where shards were.
#[derive(Debug, Default)]
pub(crate) struct MigrationChecker {
    groups: BTreeMap<Gid, GroupShards>,
    /// What each shard was when it was given away.
    frozen_digests: BTreeMap<(ShardId, ConfigNum), u64>,
    clocks: BTreeMap<ShardId, Version>,
    /// Shards that were ever served.
    ever_served: BTreeSet<ShardId>,
    /// Groups that had each shard, in order.
    owners: BTreeMap<ShardId, Vec<Gid>>,
    /// Times that a shard began to be served.
    pub(crate) handovers: u64,
}

impl MigrationChecker {
    /// Looks at a replica that may have applied more than any before.
    ///
    /// # Errors
    ///
    /// The invariant that is broken, by name.
    pub(crate) fn check(
        &mut self,
        gid: Gid,
        upto: Index,
        group: &Group,
        map: Option<&ShardMap>,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        let before = self.groups.entry(gid).or_default();
        if before.upto >= upto {
            return Ok(());
        }
        let before = std::mem::take(before);
        let after = group_shards(upto, group);
        let has_skipped = after.config != before.config && after.config != before.config.next();
        // Who was let go and comes again begins anew; `check_single_owner` knows if anything was still needed.
        let has_rejoined =
            group.map().since(gid) == Some(after.config) && before.serving.is_empty();
        if has_skipped && !has_rejoined && before.upto > Index(0) {
            return Err(format!(
                "M6 in order: {gid} went from {} to {}",
                before.config, after.config
            ));
        }
        for shard in after.serving.difference(&before.serving) {
            self.check_new_owner((gid, *shard), group, map, probes)?;
        }
        for shard in before.serving.difference(&after.serving) {
            let assignment = group.map().assignment(*shard).unwrap_or_default();
            // It may have been given away and be on its way back.
            if assignment.gid == gid && !after.incoming.contains(shard) {
                return Err(format!(
                    "M10 left alone: {gid} stopped serving {shard}, which nobody took away"
                ));
            }
        }
        for (.., retired) in group.retired() {
            if retired.is_dropped {
                probes.hit("handed-over shard freed");
            } else if !retired.to.is_some() {
                probes.hit("shard waited for a group");
            }
        }
        for (shard, owned) in group.owned().filter(|(_, owned)| owned.phase.is_serving()) {
            let clock = self.clocks.entry(shard).or_default();
            if owned.shard.clock() < *clock {
                return Err(format!("M9 clocks: {shard} fell behind itself at {gid}"));
            }
            *clock = owned.shard.clock();
        }
        self.groups.insert(gid, after);
        self.check_single_owner()
    }

    /// M5: what a group got is what another gave, to the letter. Every replica sees that for itself.
    ///
    /// # Errors
    ///
    /// The shard that is not what it was.
    pub(crate) fn check_transfers(&mut self, gid: Gid, observed: &ObservedGroup) -> CheckResult {
        for (shard, config, digest) in &observed.frozen {
            self.frozen_digests.entry((*shard, *config)).or_insert(*digest);
        }
        for (shard, config, digest) in &observed.installed {
            // Who gave it may only now be seen to have done so.
            let frozen = self.frozen_digests.get(&(*shard, *config));
            if frozen.is_some_and(|frozen| frozen != digest) {
                return Err(format!("M5 whole images: {shard} is not at {gid} what it was before"));
            }
        }
        Ok(())
    }

    /// A group has begun to serve a shard.
    fn check_new_owner(
        &mut self,
        (gid, shard): (Gid, ShardId),
        group: &Group,
        map: Option<&ShardMap>,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        self.handovers += 1;
        let assignment = group.map().assignment(shard).unwrap_or_default();
        if assignment.gid != gid {
            return Err(format!(
                "M2 by the map: {gid} serves {shard}, which is with {}",
                assignment.gid
            ));
        }
        let is_known_map = map.is_none_or(|map| map == group.map());
        if !is_known_map {
            return Err(format!(
                "M2 by the map: {gid} follows a map that the shardmaster never made"
            ));
        }
        if self.ever_served.contains(&shard) && !assignment.previous_owner.is_some() {
            return Err(format!(
                "M2 by the map: {gid} begins {shard} anew, which was served before"
            ));
        }
        let owners = self.owners.entry(shard).or_default();
        if owners.iter().rev().skip(1).any(|old| *old == gid) && owners.last() != Some(&gid) {
            probes.hit("shard came back to an earlier owner");
        }
        owners.push(gid);
        self.ever_served.insert(shard);
        Ok(())
    }

    /// M1 and M8: at most one group serves a shard, and at least one has its data.
    fn check_single_owner(&self) -> CheckResult {
        let mut serving = BTreeMap::new();
        let mut stored: BTreeSet<ShardId> = BTreeSet::new();
        for (gid, shards) in &self.groups {
            for shard in &shards.serving {
                if let Some(other) = serving.insert(*shard, *gid) {
                    return Err(format!("M1 one owner: {other} and {gid} both serve {shard}"));
                }
            }
            stored.extend(shards.serving.iter().chain(&shards.retired));
        }
        match self.ever_served.iter().find(|shard| !stored.contains(shard)) {
            Some(shard) => Err(format!("M8 nothing lost: {shard} is nowhere")),
            None => Ok(()),
        }
    }

    /// Whether a shard is on its way to this group, as far as is known.
    pub(crate) fn is_receiving(&self, gid: Gid) -> bool {
        self.groups.get(&gid).is_some_and(|shards| !shards.incoming.is_empty())
    }

    /// Whether this group gives a shard to somebody.
    pub(crate) fn is_sending(&self, gid: Gid) -> bool {
        let mut others = self.groups.iter().filter(|(other, _)| **other != gid);
        let own = self.groups.get(&gid);
        others.any(|(_, shards)| {
            shards.incoming.iter().any(|shard| {
                own.is_some_and(|own| own.serving.contains(shard) || own.retired.contains(shard))
            })
        })
    }
}

fn group_shards(upto: Index, group: &Group) -> GroupShards {
    let mut shards = GroupShards { upto, config: group.map().num, ..GroupShards::default() };
    for (shard, owned) in group.owned() {
        match owned.phase {
            Phase::Incoming { .. } => shards.incoming.insert(shard),
            _ => shards.serving.insert(shard),
        };
    }
    let retired = group.retired().filter(|(_, _, retired)| !retired.is_dropped);
    shards.retired = retired.map(|(shard, ..)| shard).collect();
    shards
}
