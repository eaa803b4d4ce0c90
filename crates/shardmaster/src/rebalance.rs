//! Moving work: which shards to move so that no group has much more to do than the others, and when
//! to leave them alone.
//!
//! Three dampers keep shards from going to and fro. Work is moved only when one group has had more
//! than 1.25 times the average for half a minute; then everybody is left in peace for half a minute;
//! and no shard goes back to where it was within five minutes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Gid, NoRebalance, ShardId, ShardMap};

/// Shards moved at a time, at most.
pub const MAX_MOVES: usize = 4;
/// Ticks for which one group must have had too much before anything is moved.
const MIN_IMBALANCE_TICKS: u64 = 3;
/// Ticks after which a group that says nothing may be dead. They count every half tick.
const REPORT_TIMEOUT_TICKS: u64 = 2;
/// Ticks between two times that shards are moved.
const COOLDOWN_TICKS: u64 = 3;
/// Ticks for which a shard does not go back.
const NO_RETURN_TICKS: u64 = 30;

/// The work on each shard, and what was done about it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LoadBalancer {
    /// Operations a second.
    load: BTreeMap<ShardId, u32>,
    /// When each group counted last.
    last_report: BTreeMap<Gid, u64>,
    /// For how many ticks one group has had too much.
    imbalanced_ticks: u64,
    /// The tick of the latest moves.
    last_move: Option<u64>,
    /// Where a shard was before its latest move, and when it left.
    previous_owners: BTreeMap<ShardId, (Gid, u64)>,
}

impl LoadBalancer {
    /// A group has counted.
    pub(crate) fn on_report(
        &mut self,
        map: &ShardMap,
        (gid, now): (Gid, u64),
        load: &[(ShardId, u32)],
    ) {
        self.last_report.retain(|gid, _| map.groups.contains_key(gid));
        self.last_report.insert(gid, now);
        let owned = load.iter().filter(|(shard, _)| map.owner(*shard) == gid);
        self.load.extend(owned.copied());
    }

    /// The work of each group.
    pub(crate) fn group_loads(&self, map: &ShardMap) -> BTreeMap<Gid, u64> {
        let mut groups: BTreeMap<Gid, u64> = map.groups.keys().map(|gid| (*gid, 0)).collect();
        for (shard, load) in &self.load {
            if let Some(sum) = groups.get_mut(&map.owner(*shard)) {
                *sum += u64::from(*load);
            }
        }
        groups
    }

    /// Time passes.
    pub(crate) fn tick(&mut self, map: &ShardMap, now: u64) {
        self.imbalanced_ticks =
            if is_imbalanced(&self.group_loads(map)) { self.imbalanced_ticks + 1 } else { 0 };
        self.previous_owners.retain(|_, (_, moved_at)| *moved_at + NO_RETURN_TICKS > now);
    }

    /// What to move now.
    pub(crate) fn plan(
        &self,
        map: &ShardMap,
        now: u64,
    ) -> Result<Vec<(ShardId, Gid)>, NoRebalance> {
        let mut groups = self.group_loads(map);
        if !is_imbalanced(&groups) {
            return Err(NoRebalance::Balanced);
        }
        if self.imbalanced_ticks < MIN_IMBALANCE_TICKS {
            return Err(NoRebalance::ImbalanceTooRecent);
        }
        // Nothing can be fetched from one that is dead, and whoever tries can do nothing else.
        let is_overdue = |gid: &Gid| {
            self.last_report
                .get(gid)
                .is_none_or(|last_report| last_report + REPORT_TIMEOUT_TICKS <= now)
        };
        if let Some(gid) = map.groups.keys().find(|gid| is_overdue(gid)) {
            return Err(NoRebalance::NoRecentReport(*gid));
        }
        if self.last_move.is_some_and(|last_move| last_move + COOLDOWN_TICKS > now) {
            return Err(NoRebalance::Cooldown);
        }
        let mut moves: Vec<(ShardId, Gid)> = Vec::new();
        while moves.len() < MAX_MOVES {
            let busiest =
                groups.iter().max_by_key(|(gid, load)| (**load, std::cmp::Reverse(**gid)));
            let idlest = groups.iter().min_by_key(|(gid, load)| (**load, **gid));
            let (Some((from, max_load)), Some((to, min_load))) = (busiest, idlest) else { break };
            let (from, max_load, to, min_load) = (*from, *max_load, *to, *min_load);
            // The largest piece that leaves the receiver with less than the giver had.
            let best = self
                .load
                .iter()
                .filter(|(shard, load)| {
                    let is_return =
                        self.previous_owners.get(shard).is_some_and(|(gid, _)| *gid == to);
                    let is_planned = moves.iter().any(|(moved, _)| moved == *shard);
                    map.owner(**shard) == from
                        && !is_return
                        && !is_planned
                        && min_load + u64::from(**load) < max_load
                })
                .max_by_key(|(shard, load)| (**load, std::cmp::Reverse(**shard)));
            let Some((shard, load)) = best.filter(|(_, load)| **load > 0) else { break };
            groups.insert(from, max_load - u64::from(*load));
            groups.insert(to, min_load + u64::from(*load));
            moves.push((*shard, to));
            if !is_imbalanced(&groups) {
                break;
            }
        }
        if moves.is_empty() { Err(NoRebalance::NoUsefulMove) } else { Ok(moves) }
    }

    /// These were moved.
    pub(crate) fn on_moved(&mut self, before: &ShardMap, moves: &[(ShardId, Gid)], now: u64) {
        self.last_move = Some(now);
        self.imbalanced_ticks = 0;
        for (shard, _) in moves {
            self.previous_owners.insert(*shard, (before.owner(*shard), now));
        }
    }
}

/// Whether one group has more than 1.25 times the average.
fn is_imbalanced(groups: &BTreeMap<Gid, u64>) -> bool {
    let sum: u64 = groups.values().sum();
    let max_load = groups.values().max().copied().unwrap_or_default();
    max_load * 4 * groups.len() as u64 > sum * 5
}
