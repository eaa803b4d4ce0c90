//! Chooses the shards to move after a join or leave, by shard count.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use crate::Gid;

/// Assigns every shard to one of `groups` with the fewest moves, so that shard counts differ by at
/// most one.
///
/// `owners` is indexed by shard. It may be uneven, and contain [`Gid::NONE`] and groups that have
/// left. Any tie may go either way, but all replicas must compute the same result.
/// Without groups, every owner becomes [`Gid::NONE`].
pub fn balance(owners: &mut [Gid], groups: &BTreeSet<Gid>) {
    // Count the shards of each group. The shards of all other owners need a new owner.
    let mut counts: BTreeMap<Gid, usize> = groups.iter().map(|gid| (*gid, 0)).collect();
    let mut unassigned = Vec::new();
    for (shard, owner) in owners.iter_mut().enumerate() {
        match counts.get_mut(owner) {
            Some(count) => *count += 1,
            None => {
                *owner = Gid::NONE;
                unassigned.push(shard);
            }
        }
    }
    if counts.is_empty() {
        return;
    }

    for shard in unassigned {
        let smallest = smallest_group(&counts);
        assign(owners, shard, smallest, &mut counts);
    }

    // Move one shard at a time from the largest group to the smallest, until the counts are even.
    loop {
        let smallest = smallest_group(&counts);
        let largest = largest_group(&counts);
        if counts[&largest] <= counts[&smallest] + 1 {
            return;
        }
        let last_shard = owners.iter().rposition(|owner| *owner == largest);
        let Some(shard) = last_shard else { return };
        assign(owners, shard, smallest, &mut counts);
    }
}

/// Gives `shard` to group `to`, and keeps `counts` up to date.
fn assign(owners: &mut [Gid], shard: usize, to: Gid, counts: &mut BTreeMap<Gid, usize>) {
    if let Some(count) = counts.get_mut(&owners[shard]) {
        *count -= 1;
    }
    owners[shard] = to;
    *counts.entry(to).or_default() += 1;
}

/// Returns the group with the fewest shards, preferring the lowest id.
fn smallest_group(counts: &BTreeMap<Gid, usize>) -> Gid {
    let smallest = counts.iter().min_by_key(|(gid, count)| (**count, **gid));
    smallest.map_or(Gid::NONE, |(gid, _)| *gid)
}

/// Returns the group with the most shards, preferring the lowest id.
fn largest_group(counts: &BTreeMap<Gid, usize>) -> Gid {
    let largest = counts.iter().max_by_key(|(gid, count)| (**count, Reverse(**gid)));
    largest.map_or(Gid::NONE, |(gid, _)| *gid)
}
