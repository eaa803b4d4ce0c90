//! Spreading shards over groups: as evenly as can be, with as few moves as can be.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use protocol::planted;

use crate::Gid;

/// Gives every shard to one of `groups` so that no group has two more than another, and moves as few
/// as that takes. `owners` is by shard. The same arguments give the same owners on every machine:
/// ties go by number. Without groups all shards are nobody's.
pub fn balance(owners: &mut [Gid], groups: &BTreeSet<Gid>) {
    let mut counts: BTreeMap<Gid, usize> = groups.iter().map(|gid| (*gid, 0)).collect();
    let mut homeless = Vec::new();
    for (shard, owner) in owners.iter_mut().enumerate() {
        match counts.get_mut(owner) {
            Some(count) => *count += 1,
            None => {
                *owner = Gid::NONE;
                homeless.push(shard);
            }
        }
    }
    if counts.is_empty() {
        return;
    }
    for shard in homeless {
        let emptiest = emptiest(&counts);
        give(owners, shard, emptiest, &mut counts);
    }
    loop {
        let (emptiest, fullest) = (emptiest(&counts), fullest(&counts));
        if counts[&fullest] <= counts[&emptiest] + 1 {
            return;
        }
        let of_fullest = owners.iter().rposition(|owner| *owner == fullest);
        let Some(shard) = of_fullest else { return };
        give(owners, shard, emptiest, &mut counts);
    }
}

fn give(owners: &mut [Gid], shard: usize, to: Gid, counts: &mut BTreeMap<Gid, usize>) {
    if let Some(count) = counts.get_mut(&owners[shard]) {
        *count -= 1;
    }
    owners[shard] = to;
    *counts.entry(to).or_default() += 1;
}

/// Of those with the fewest, the one with the lowest number.
fn emptiest(counts: &BTreeMap<Gid, usize>) -> Gid {
    let ordered = counts.iter().min_by_key(|(gid, count)| (**count, **gid));
    if planted::is("replicas-balance-differently") {
        // What iterating a hash map would do: two runs of one command differ.
        static RUNS: AtomicU64 = AtomicU64::new(0);
        let fewest = counts.values().min();
        let mut all = counts.iter().filter(|it| Some(it.1) == fewest).map(|(gid, _)| *gid);
        let last = RUNS.fetch_add(1, Relaxed).is_multiple_of(3);
        return if last { all.next_back() } else { all.next() }.unwrap_or_default();
    }
    ordered.map_or(Gid::NONE, |(gid, _)| *gid)
}

/// Of those with the most, the one with the lowest number.
fn fullest(counts: &BTreeMap<Gid, usize>) -> Gid {
    let fullest = counts.iter().max_by_key(|(gid, count)| (**count, Reverse(**gid)));
    fullest.map_or(Gid::NONE, |(gid, _)| *gid)
}
