//! Chooses the shards to move by their load.
//!
//! Three rules keep load-based moves from oscillating. A group must exceed 1.25 times the average
//! load for 30 seconds. Rebalances are at least 30 seconds apart. A shard does not return to its
//! previous owner within five minutes.

use std::{cmp::Reverse, collections::BTreeMap};

use serde::{Deserialize, Serialize};

use crate::{Gid, NoRebalance, ShardId, ShardMap};

/// The maximum number of shards that one rebalance moves.
pub(crate) const MAX_MOVES: usize = 4;
/// The time for which an imbalance must last before shards move. A tick is 10 seconds.
const MIN_IMBALANCE_TICKS: u64 = 3;
/// The time without a report after which a group may be down. Groups report twice per tick.
const REPORT_TIMEOUT_TICKS: u64 = 2;
/// The minimum time between two rebalances.
const COOLDOWN_TICKS: u64 = 3;
/// The time for which a moved shard does not return to its previous owner.
const NO_RETURN_TICKS: u64 = 30;

/// The load of each shard and the history of recent moves. All times are in ticks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LoadBalancer {
    /// Operations per second.
    load: BTreeMap<ShardId, u32>,
    /// The time of each group's latest report.
    last_report: BTreeMap<Gid, u64>,
    /// The duration of the current imbalance.
    imbalanced_ticks: u64,
    /// The time of the latest rebalance.
    last_move: Option<u64>,
    /// The shards that were moved recently.
    recent_moves: BTreeMap<ShardId, RecentMove>,
}

/// Where a shard came from, and when.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RecentMove {
    previous_owner: Gid,
    moved_at: u64,
}

impl LoadBalancer {
    /// Records a group's load, ignoring shards that it does not own.
    pub(crate) fn on_report(
        &mut self,
        map: &ShardMap,
        gid: Gid,
        now: u64,
        load: &[(ShardId, u32)],
    ) {
        self.last_report.retain(|gid, _| map.groups.contains_key(gid));
        self.last_report.insert(gid, now);
        let owned = load.iter().filter(|(shard, _)| map.owner(*shard) == gid);
        self.load.extend(owned.copied());
    }

    /// Returns the total load of each group.
    pub(crate) fn group_loads(&self, map: &ShardMap) -> BTreeMap<Gid, u64> {
        let mut groups: BTreeMap<Gid, u64> = map.groups.keys().map(|gid| (*gid, 0)).collect();
        for (shard, load) in &self.load {
            if let Some(sum) = groups.get_mut(&map.owner(*shard)) {
                *sum += u64::from(*load);
            }
        }
        groups
    }

    /// Updates the duration of the imbalance and expires old moves.
    pub(crate) fn tick(&mut self, map: &ShardMap, now: u64) {
        if is_imbalanced(&self.group_loads(map)) {
            self.imbalanced_ticks += 1;
        } else {
            self.imbalanced_ticks = 0;
        }
        self.recent_moves.retain(|_, recent| recent.moved_at + NO_RETURN_TICKS > now);
    }

    /// Returns the shards to move now, each with its new owner.
    pub(crate) fn plan(
        &self,
        map: &ShardMap,
        now: u64,
    ) -> Result<Vec<(ShardId, Gid)>, NoRebalance> {
        let groups = self.group_loads(map);
        if !is_imbalanced(&groups) {
            return Err(NoRebalance::Balanced);
        }
        if self.imbalanced_ticks < MIN_IMBALANCE_TICKS {
            return Err(NoRebalance::ImbalanceTooRecent);
        }

        // A migration from or to a dead group would never finish.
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

        let moves = self.choose_moves(map, groups);
        if moves.is_empty() {
            return Err(NoRebalance::NoUsefulMove);
        }
        Ok(moves)
    }

    /// Chooses one shard after another to move from the busiest group to the idlest, until the load
    /// is even or no move helps. `groups` has the load of each group.
    fn choose_moves(&self, map: &ShardMap, mut groups: BTreeMap<Gid, u64>) -> Vec<(ShardId, Gid)> {
        let mut moves: Vec<(ShardId, Gid)> = Vec::new();
        while moves.len() < MAX_MOVES && is_imbalanced(&groups) {
            let busiest = groups.iter().max_by_key(|(gid, load)| (**load, Reverse(**gid)));
            let idlest = groups.iter().min_by_key(|(gid, load)| (**load, **gid));
            let Some((&from, &max_load)) = busiest else { break };
            let Some((&to, &min_load)) = idlest else { break };

            // Choose the busiest shard that keeps the receiver below the sender's current load.
            let is_candidate = |shard: ShardId, load: u64| {
                let is_return =
                    self.recent_moves.get(&shard).is_some_and(|recent| recent.previous_owner == to);
                let is_planned = moves.iter().any(|(moved, _)| *moved == shard);
                let is_useful = load > 0 && min_load + load < max_load;
                map.owner(shard) == from && !is_return && !is_planned && is_useful
            };
            let best = self
                .load
                .iter()
                .map(|(shard, load)| (*shard, u64::from(*load)))
                .filter(|&(shard, load)| is_candidate(shard, load))
                .max_by_key(|&(shard, load)| (load, Reverse(shard)));
            let Some((shard, load)) = best else { break };

            groups.insert(from, max_load - load);
            groups.insert(to, min_load + load);
            moves.push((shard, to));
        }
        moves
    }

    /// Records that `moves` were applied to the configuration `before`.
    pub(crate) fn on_moved(&mut self, before: &ShardMap, moves: &[(ShardId, Gid)], now: u64) {
        self.last_move = Some(now);
        self.imbalanced_ticks = 0;
        for (shard, _) in moves {
            let recent = RecentMove { previous_owner: before.owner(*shard), moved_at: now };
            self.recent_moves.insert(*shard, recent);
        }
    }
}

/// Returns whether a group has more than 1.25 times the average load.
fn is_imbalanced(groups: &BTreeMap<Gid, u64>) -> bool {
    let sum: u64 = groups.values().sum();
    let max_load = groups.values().max().copied().unwrap_or_default();
    max_load * 4 * groups.len() as u64 > sum * 5
}
