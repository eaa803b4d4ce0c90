//! Stands in for the configurations that a survivor has missed, and that no node has any more.
//!
//! A group adopts configurations one by one, and keeps only its latest. But each configuration says
//! when each shard last moved, and from where. That is enough to lead a group from one known
//! configuration to a later one: only the earlier moves of a shard that moved several times are unknown.

#![deny(clippy::disallowed_methods)]

use shardkv::{ConfigNum, Gid, ShardMap};
use shardmaster::{ShardAssignment, ShardMaster};

/// Returns a configuration `num` between two known ones. Each shard stays where it was in `earlier`
/// until its last move before `later`.
pub(super) fn interpolate(earlier: &ShardMap, later: &ShardMap, num: ConfigNum) -> ShardMap {
    let mut map = ShardMap { num, ..later.clone() };
    for (shard, assignment) in later.shards() {
        if assignment.since > num {
            map.assignments[usize::from(shard.0)] = earlier.assignment(shard).unwrap_or_default();
            map.earlier_owners.remove(&shard);
        }
    }
    map
}

/// Gives a recovered shardmaster a configuration that a group has adopted, and all before it. Any
/// group that is behind needs those.
pub(super) fn restore(master: &mut ShardMaster, map: ShardMap) {
    let earlier = master.latest().clone();
    for num in earlier.num.next().0..map.num.0 {
        master.restore_config(interpolate(&earlier, &map, ConfigNum(num)));
    }
    master.restore_config(map);
}

/// Adds to the consecutive `maps` the unknown moves to and from `gid` that a later move implies. The
/// group would otherwise keep an old copy of a shard that returns, or lack one that is expected of it.
///
/// Only the recovered group may see these moves. A running one could wait for ever for such a shard.
pub(super) fn add_implied_moves(gid: Gid, maps: &mut [ShardMap]) {
    for index in 1..maps.len() {
        let [.., map, next] = &mut maps[..=index] else { continue };
        for (shard, assignment) in next.shards() {
            let previous = assignment.previous_owner;
            let moves_in_next = assignment.since == next.num && previous.is_some();
            // If the shard comes from another group than its owner in `map`, a move is unknown.
            let owner = map.owner(shard);
            if !moves_in_next || previous == owner {
                continue;
            }

            // The unknown move matters only if it has brought the shard to `gid` or taken it away.
            let is_source = next.sources(shard).any(|source| source == gid);
            let with_copy = if is_source { gid } else { previous };
            let has_arrived = with_copy == gid && owner != gid;
            let has_left = with_copy != gid && owner == gid;
            if has_arrived || has_left {
                map.assignments[usize::from(shard.0)] =
                    ShardAssignment { gid: with_copy, since: map.num, previous_owner: owner };
            }
        }
    }
}
