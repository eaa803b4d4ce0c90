//! The assignment of shards to groups.

use std::collections::BTreeSet;

use protocol::{Gid, Rng};
use shardmaster::{Change, Response, Scheme, ShardId, ShardMap, ShardMaster};

use crate::fixture::{apply, join, leave};

/// Returns the number of shards that moved, and the minimum number that had to move.
///
/// At best each group keeps shards up to its share, and the largest groups get the larger shares.
fn count_moves(before: &[Gid], after: &[Gid], groups: &BTreeSet<Gid>) -> (usize, usize) {
    let moved = before.iter().zip(after).filter(|(a, b)| a != b).count();
    let mut counts: Vec<usize> =
        groups.iter().map(|gid| before.iter().filter(|owner| *owner == gid).count()).collect();
    counts.sort_unstable_by(|a, b| b.cmp(a));
    let (share, remainder) = (before.len() / groups.len(), before.len() % groups.len());
    let kept = counts.iter().enumerate().map(|(rank, count)| {
        let share = share + usize::from(rank < remainder);
        (*count).min(share)
    });
    (moved, before.len() - kept.sum::<usize>())
}

fn owners(map: &ShardMap) -> Vec<Gid> {
    map.assignments.iter().map(|assignment| assignment.gid).collect()
}

fn assert_balanced(before: &[Gid], after: &[Gid], groups: &BTreeSet<Gid>) {
    let count = |gid: &Gid| after.iter().filter(|owner| *owner == gid).count();
    let Some(min_count) = groups.iter().map(count).min() else {
        return assert_eq!(count(&Gid::NONE), after.len());
    };
    assert!(
        after.iter().all(|gid| groups.contains(gid) && count(gid) <= min_count + 1),
        "{after:?}"
    );
    let (moved, minimum) = count_moves(before, after, groups);
    assert_eq!(moved, minimum, "{before:?} to {after:?}");
}

/// Covers several groups in one change, more groups than shards, no group, and manual moves.
#[test]
fn balancing_is_deterministic_even_and_minimal() {
    sim::seeds(100, |seed| {
        let mut rng = Rng::new(seed);
        let (shards, max_gid) = (rng.range(1, 40), rng.range(1, 20));
        let mut master = ShardMaster::new(Scheme::HashTag, shards as u16);
        let (mut replica, mut groups) = (master.clone(), BTreeSet::new());
        for _ in 0..100 {
            let gids: Vec<u32> =
                (0..=rng.below(3)).map(|_| 1 + rng.below(max_gid) as u32).collect();
            let change = match rng.below(4) {
                0 => join(&gids),
                1 => leave(&gids),
                _ => Change::Move(ShardId(rng.below(shards) as u16), Gid(gids[0])),
            };
            let mut before = owners(master.latest());
            let response = apply(&mut master, change.clone());
            assert_eq!(apply(&mut replica, change.clone()), response);
            let after = owners(master.latest());
            match (response, change) {
                (Response::Refused(_), _) => assert_eq!(after, before),
                (_, Change::Move(shard, to)) => {
                    before[usize::from(shard.0)] = to;
                    assert_eq!(after, before);
                }
                _ => {
                    // An accepted join adds all of `gids`, and an accepted leave removes them all.
                    groups = &groups ^ &gids.into_iter().map(Gid).collect();
                    assert_balanced(&before, &after, &groups);
                }
            }
            assert!(master.latest().groups.keys().eq(&groups));
        }
        assert_eq!(master, replica);
    });
}
