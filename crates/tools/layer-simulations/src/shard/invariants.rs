//! Invariants of the sharded store, and the checks at the end of a run.
//!
//! These are checked after every event:
//!
//! - **Single owner:** at most one group serves a shard.
//! - **Assigned owner:** a group starts serving only shards that the shardmaster assigned to it.
//! - **Exact transfer:** an installed shard equals the frozen one, except for what only expired
//!   clients needed.
//! - **Configuration order:** a group skips no configuration.
//! - **No lost shards:** at least one group has the data of each shard.
//! - **Monotonic versions:** a shard's version clock never decreases.
//! - **Continuous service:** a group keeps serving the shards that do not move.
//!
//! Replicas may lag, so the checks use the most advanced replica of each group.
//!
//! Three more properties are covered indirectly:
//!
//! - Only log entries start or stop the service of a shard. Otherwise replicas would diverge.
//! - Reads check ownership. Otherwise clients with stale maps would violate linearizability.
//! - Migration requests are idempotent. The simulated network duplicates them, and so does the
//!   model check in `shardkv`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use paxosrsm::Slot;
use protocol::Gid;
use shardkv::{
    ConfigNum, ShardId,
    layer::{Fate, Phase},
};
use shardmaster::ShardMap;
use simulator::{CheckResult, ClusterView, CodeProbes, World};
use table::Version;

use super::{
    Node, ShardedStore,
    node::{AnyGroup, AnyShard, Former, Frozen, Installed, Machine, Transfers},
};
use crate::history::{assert_appended_once, assert_linearizable};

/// The shards of a group after it has applied its log up to `upto`.
#[derive(Clone, Debug, Default)]
struct GroupShards {
    upto: Slot,
    config: ConfigNum,
    serving: BTreeSet<ShardId>,
    /// The shards that the group no longer serves but still stores.
    former: BTreeSet<ShardId>,
    /// The former shards that have no new owner.
    unassigned: BTreeSet<ShardId>,
    incoming: BTreeSet<ShardId>,
}

/// Tracks the location of each shard and checks the migration invariants.
#[derive(Debug, Default)]
pub(crate) struct MigrationChecker {
    groups: BTreeMap<Gid, GroupShards>,
    /// The state of each shard when it was frozen.
    frozen: BTreeMap<(ShardId, ConfigNum), Box<dyn AnyShard>>,
    versions: BTreeMap<ShardId, Version>,
    ever_served: BTreeSet<ShardId>,
    /// The successive owners of each shard.
    owners: BTreeMap<ShardId, Vec<Gid>>,
}

impl MigrationChecker {
    /// Checks a replica's state if it has applied more than any other replica of its group.
    pub(crate) fn check(
        &mut self,
        gid: Gid,
        upto: Slot,
        group: &dyn AnyGroup,
        map: Option<&ShardMap>,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        let before = self.groups.entry(gid).or_default();
        if before.upto >= upto {
            return Ok(());
        }
        let before = std::mem::take(before);
        let after = group_shards(upto, group);

        check_config_order(gid, &before, &after, group.map())?;
        for shard in after.serving.difference(&before.serving) {
            // The last owner of an unassigned shard serves it again while it hands the shard over
            // to the next owner.
            if !before.unassigned.contains(shard) {
                self.check_new_owner(gid, *shard, group, map, probes)?;
            }
        }
        check_continuous_service(gid, &before, &after, group.map())?;

        for (_, former) in group.former() {
            match former.fate {
                Fate::FrozenFor(_) => {}
                Fate::Unassigned => probes.hit("frozen shard had no new owner"),
                Fate::Dropped => probes.hit("migrated shard dropped"),
            }
        }

        self.check_versions(gid, group)?;
        self.groups.insert(gid, after);
        self.check_single_owner()
    }

    /// Checks that the clock of each shard that `group` serves has not gone back.
    fn check_versions(&mut self, gid: Gid, group: &dyn AnyGroup) -> CheckResult {
        for (shard, owned) in group.owned().filter(|(_, owned)| owned.phase.is_serving()) {
            let version = self.versions.entry(shard).or_default();
            if owned.table.last_version() < *version {
                return Err(format!("monotonic versions: the clock of {shard} went back at {gid}"));
            }
            *version = owned.table.last_version();
        }
        Ok(())
    }

    /// Checks that each shard that this replica installed equals the one that its previous owner
    /// froze, except for what only expired clients needed.
    pub(crate) fn check_transfers(&mut self, gid: Gid, transfers: &Transfers) -> CheckResult {
        for Frozen { shard, config, state } in &transfers.frozen {
            self.frozen.entry((*shard, *config)).or_insert_with(|| state.boxed());
        }

        for Installed { shard, config, state, expired, is_compared } in &transfers.installed {
            // The freeze may not have been observed yet.
            let Some(frozen) = self.frozen.get(&(*shard, *config)) else { continue };
            if is_compared.get() {
                continue;
            }
            is_compared.set(true);

            let old = frozen.debug_dump(*expired);
            let new = state.debug_dump(*expired);
            if new != old {
                let difference = simulator::text_difference(&new, &old);
                return Err(format!(
                    "exact transfer: {shard} changed on its way to {gid}\n{difference}"
                ));
            }
        }
        Ok(())
    }

    /// Checks a group that has just started serving a shard.
    fn check_new_owner(
        &mut self,
        gid: Gid,
        shard: ShardId,
        group: &dyn AnyGroup,
        map: Option<&ShardMap>,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        let assignment = group.map().assignment(shard).unwrap_or_default();
        if assignment.gid != gid {
            return Err(format!(
                "assigned owner: {gid} serves {shard}, which belongs to {}",
                assignment.gid
            ));
        }
        let is_known_map = map.is_none_or(|map| map == group.map());
        if !is_known_map {
            return Err(format!(
                "assigned owner: {gid} follows a map that the shardmaster never made"
            ));
        }
        if self.ever_served.contains(&shard) && assignment.previous_owner == Gid::NONE {
            return Err(format!(
                "assigned owner: {gid} created {shard} empty, although it was served before"
            ));
        }

        let owners = self.owners.entry(shard).or_default();
        if owners.contains(&gid) && owners.last() != Some(&gid) {
            probes.hit("shard returned to an earlier owner");
        }
        owners.push(gid);
        self.ever_served.insert(shard);
        Ok(())
    }

    /// Checks that at most one group serves each shard and at least one has its data.
    fn check_single_owner(&self) -> CheckResult {
        let mut serving = BTreeMap::new();
        let mut stored: BTreeSet<ShardId> = BTreeSet::new();
        for (gid, shards) in &self.groups {
            for shard in &shards.serving {
                if let Some(other) = serving.insert(*shard, *gid) {
                    return Err(format!("single owner: {other} and {gid} both serve {shard}"));
                }
            }
            stored.extend(shards.serving.iter().chain(&shards.former));
        }

        if let Some(shard) = self.ever_served.difference(&stored).next() {
            return Err(format!("no lost shards: no group stores {shard}"));
        }
        Ok(())
    }

    /// Returns whether the most advanced replica of this group serves `shard`.
    #[cfg(feature = "txn2pc")]
    pub(crate) fn is_serving(&self, gid: Gid, shard: ShardId) -> bool {
        self.groups.get(&gid).is_some_and(|shards| shards.serving.contains(&shard))
    }

    /// Returns whether a shard is migrating to this group.
    pub(crate) fn is_receiving(&self, gid: Gid) -> bool {
        self.groups.get(&gid).is_some_and(|shards| !shards.incoming.is_empty())
    }

    /// Returns whether a shard is migrating away from this group.
    pub(crate) fn is_sending(&self, gid: Gid) -> bool {
        let Some(own) = self.groups.get(&gid) else { return false };
        self.groups
            .iter()
            .filter(|(other, _)| **other != gid)
            .flat_map(|(_, shards)| &shards.incoming)
            .any(|shard| own.serving.contains(shard) || own.former.contains(shard))
    }
}

/// Checks that a group has skipped no configuration on its way to `map`.
fn check_config_order(
    gid: Gid,
    before: &GroupShards,
    after: &GroupShards,
    map: &ShardMap,
) -> CheckResult {
    let has_skipped = after.config != before.config && after.config != before.config.next();
    // A rejoining group may skip configurations. `check_single_owner` detects if that loses data.
    let has_rejoined = map.since(gid) == Some(after.config) && before.serving.is_empty();
    if has_skipped && !has_rejoined && before.upto > Slot(0) {
        return Err(format!(
            "configuration order: {gid} went from {} to {}",
            before.config, after.config
        ));
    }
    Ok(())
}

/// Checks that a group has stopped serving only shards that move.
fn check_continuous_service(
    gid: Gid,
    before: &GroupShards,
    after: &GroupShards,
    map: &ShardMap,
) -> CheckResult {
    for shard in before.serving.difference(&after.serving) {
        let assignment = map.assignment(*shard).unwrap_or_default();
        // The shard may have moved away and be migrating back.
        if assignment.gid == gid && !after.incoming.contains(shard) {
            return Err(format!(
                "continuous service: {gid} stopped serving {shard}, which it still owns"
            ));
        }
    }
    Ok(())
}

fn group_shards(upto: Slot, group: &dyn AnyGroup) -> GroupShards {
    let mut shards = GroupShards { upto, config: group.map().num, ..GroupShards::default() };
    for (shard, owned) in group.owned() {
        match owned.phase {
            Phase::Incoming { .. } => shards.incoming.insert(shard),
            _ => shards.serving.insert(shard),
        };
    }
    for (shard, former) in group.former().filter(|(_, former)| former.fate != Fate::Dropped) {
        shards.former.insert(shard);
        if former.fate == Fate::Unassigned {
            shards.unassigned.insert(shard);
        }
    }
    shards
}

/// Checks that all migrations have finished.
pub(super) fn check_quiescent(
    view: &ClusterView<'_, Node>,
    newest: Option<&ShardMap>,
) -> CheckResult {
    let Some(newest) = newest else { return Ok(()) };
    for group in view.cores().filter_map(|(_, core)| core.machine::<Machine>()?.group()) {
        check_migrations_done(group, newest)?;
    }
    Ok(())
}

fn check_migrations_done(group: &dyn AnyGroup, newest: &ShardMap) -> CheckResult {
    let gid = group.gid();
    let map = group.map();
    // A group that has left needs no further configurations once it has handed over its shards.
    if map.num != newest.num && newest.groups.contains_key(&gid) {
        return Err(format!("{gid} is at {}, the newest is {}", map.num, newest.num));
    }

    if let Some((shard, owned)) = group.owned().find(|(_, owned)| *owned.phase != Phase::Serving) {
        return Err(format!("{gid} has {shard} {:?}", owned.phase));
    }
    if let Some((shard, Former { config, .. })) = group.former().next() {
        return Err(format!("{gid} has not dropped {shard}, which it lost in {config}"));
    }

    // The last map of a group that has left may list shards that skipped it.
    let serving = group.owned().count();
    let assigned = newest.shards_of(gid).count();
    if serving != assigned {
        return Err(format!("{gid} serves {serving} shards, and the map gives it {assigned}"));
    }
    Ok(())
}

/// Returns the value of `key` at the group that serves it.
pub(super) fn final_value(world: &World<ShardedStore>, key: &[u8]) -> Bytes {
    let view = world.view();
    let mut groups = view.cores().filter_map(|(_, core)| core.machine::<Machine>()?.group());
    let table = groups.find_map(|group| group.served_table(group.map().shard_of(key)));
    table.and_then(|table| Some(table.get(key)?.value)).unwrap_or_default()
}

/// Asserts that the operations are linearizable, and what the higher layers guarantee.
pub(super) fn verify(world: &World<ShardedStore>) -> CodeProbes {
    let store = &world.system;
    let mut operations = store.workload.history.operations();
    operations.retain(|op| op.key().is_none_or(|key| !store.shared_keys.contains(key)));
    assert_appended_once(&operations, &|key| Some(final_value(world, key)));
    assert_linearizable(&operations);

    let mut probes = store.probes.clone();
    for group in world.view().cores().filter_map(|(_, core)| core.machine::<Machine>()?.group()) {
        probes.add("retry answered after a move", group.transfers().retries_after_migration);
    }
    for extension in store.extensions() {
        extension.verify(world, &mut probes);
    }
    probes
}
