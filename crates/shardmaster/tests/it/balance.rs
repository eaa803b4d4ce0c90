//! The assignment of shards to groups.

use std::collections::BTreeSet;

use protocol::{Gid, Rng};
use shardmaster::{Change, Master, Response, Scheme, ShardId, ShardMap};

use crate::fixture::{joining, leaving, told};

/// How many shards moved, and how many had to: every one of a group that is gone, and whatever a
/// group has above its share, the larger shares going to those who had most.
fn moves(before: &[Gid], after: &[Gid], groups: &BTreeSet<Gid>) -> (usize, usize) {
    let moved = before.iter().zip(after).filter(|(one, other)| one != other).count();
    let mut counts: Vec<usize> =
        groups.iter().map(|gid| before.iter().filter(|owner| *owner == gid).count()).collect();
    counts.sort_unstable_by(|one, other| other.cmp(one));
    let (share, larger) = (before.len() / groups.len(), before.len() % groups.len());
    let settled = counts.iter().enumerate().map(|(at, count)| {
        let share = share + usize::from(at < larger);
        (*count).min(share)
    });
    (moved, before.len() - settled.sum::<usize>())
}

fn owners(map: &ShardMap) -> Vec<Gid> {
    map.places.iter().map(|place| place.gid).collect()
}

fn assert_balanced(before: &[Gid], after: &[Gid], groups: &BTreeSet<Gid>) {
    let count = |gid: &Gid| after.iter().filter(|owner| *owner == gid).count();
    let Some(least) = groups.iter().map(count).min() else {
        return assert_eq!(count(&Gid::NONE), after.len());
    };
    assert!(after.iter().all(|gid| groups.contains(gid) && count(gid) <= least + 1), "{after:?}");
    let (moved, needed) = moves(before, after, groups);
    assert_eq!(moved, needed, "{before:?} to {after:?}");
}

/// Covers several groups in one change, more groups than shards, no group, and manual moves.
#[test]
fn changes_are_deterministic_balanced_and_move_the_fewest_shards() {
    sim::seeds(100, |seed| {
        let mut rng = Rng::new(seed);
        let (shards, known) = (rng.range(1, 40), rng.range(1, 20));
        let mut master = Master::new(Scheme::Tagged, shards as u16);
        let (mut twin, mut groups) = (master.clone(), BTreeSet::new());
        for _ in 0..100 {
            let gids: Vec<u32> = (0..=rng.below(3)).map(|_| 1 + rng.below(known) as u32).collect();
            let change = match rng.below(4) {
                0 => joining(&gids),
                1 => leaving(&gids),
                _ => Change::Move(ShardId(rng.below(shards) as u16), Gid(gids[0])),
            };
            let mut before = owners(master.newest());
            let response = told(&mut master, change.clone());
            assert_eq!(told(&mut twin, change.clone()), response);
            let after = owners(master.newest());
            match (response, change) {
                (Response::Refused(_), _) => assert_eq!(after, before),
                (_, Change::Move(shard, to)) => {
                    before[usize::from(shard.0)] = to;
                    assert_eq!(after, before);
                }
                _ => {
                    groups = &groups ^ &gids.into_iter().map(Gid).collect();
                    assert_balanced(&before, &after, &groups);
                }
            }
            assert!(master.newest().groups.keys().eq(&groups));
        }
        assert_eq!(master, twin);
    });
}
