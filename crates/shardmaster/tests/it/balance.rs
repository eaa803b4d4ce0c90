//! The assignment of shards to groups.

use std::collections::BTreeSet;

use protocol::{Gid, Rng};
use shardmaster::{Change, Response, Scheme, ShardId, ShardMap, ShardMaster, balance};

use crate::fixture::{apply, join, leave};

const REPLICAS_DIFFER: &str =
    "deterministic apply: two replicas balance the same shards differently";

/// Returns the number of shards that moved, and the minimum number that had to move.
///
/// At best each group keeps shards up to its share, and the largest groups get the larger shares.
fn count_moves(before: &[Gid], after: &[Gid], groups: &BTreeSet<Gid>) -> (usize, usize) {
    let moved = before.iter().zip(after).filter(|(a, b)| a != b).count();
    let mut counts: Vec<usize> = groups.iter().map(|gid| count(before, gid)).collect();
    counts.sort_unstable_by(|a, b| b.cmp(a));
    let share = before.len() / groups.len();
    let remainder = before.len() % groups.len();
    let kept = counts.iter().enumerate().map(|(rank, count)| {
        let share = share + usize::from(rank < remainder);
        (*count).min(share)
    });
    (moved, before.len() - kept.sum::<usize>())
}

fn owners(map: &ShardMap) -> Vec<Gid> {
    map.assignments.iter().map(|assignment| assignment.gid).collect()
}

fn count(owners: &[Gid], gid: &Gid) -> usize {
    owners.iter().filter(|owner| *owner == gid).count()
}

fn ids<'a>(gids: impl IntoIterator<Item = &'a Gid>) -> Vec<u32> {
    gids.into_iter().map(|gid| gid.0).collect()
}

/// Returns a line for each group, with its shard counts.
fn describe_counts(before: &[Gid], after: &[Gid], groups: &BTreeSet<Gid>) -> String {
    let line = |gid: &Gid| {
        let had = count(before, gid);
        let has = count(after, gid);
        let kept = before.iter().zip(after).filter(|owners| *owners == (gid, gid)).count();
        let name = if gid.is_some() { gid.to_string() } else { "no owner".to_owned() };
        format!("\n{name}: {had} before, {has} after (lost {}, gained {})", had - kept, has - kept)
    };
    before
        .iter()
        .chain(after)
        .chain(groups)
        .collect::<BTreeSet<_>>()
        .into_iter()
        .map(line)
        .collect()
}

fn assert_balanced(before: &[Gid], after: &[Gid], groups: &BTreeSet<Gid>) {
    let groups = if groups.is_empty() { &BTreeSet::from([Gid::NONE]) } else { groups };
    let counts = || describe_counts(before, after, groups);
    let fewest = groups.iter().map(|gid| count(after, gid)).min().unwrap_or(0);
    if let Some(shard) = after.iter().position(|gid| !groups.contains(gid)) {
        panic!("even shards: the owner of shard {shard} is no current group{}", counts());
    }
    if let Some(gid) = groups.iter().find(|gid| count(after, gid) > fewest + 1) {
        panic!("even shards: {gid} has too many, since another has only {fewest}{}", counts());
    }
    let (moved, minimum) = count_moves(before, after, groups);
    assert!(
        moved == minimum,
        "fewest moves: too many moves, {moved} instead of {minimum}{}",
        counts()
    );
}

/// Tries all owners of up to five shards and all subsets of three groups, the fewest shards first.
#[test]
fn every_small_assignment_is_balanced_with_the_fewest_moves() {
    for shards in 1..=5 {
        for number in 0..8 << (2 * shards) {
            // Three bits select the groups, and two more bits the owner of each shard.
            let groups = (1..=3).filter(|gid| (number >> (gid - 1)) & 1 == 1).map(Gid).collect();
            let before: Vec<_> = (0..shards).map(|at| Gid((number >> (3 + 2 * at)) & 3)).collect();
            simulator::begin_run();
            simulator::event!(
                "balance the owners {:?} among the groups {:?}",
                ids(&before),
                ids(&groups)
            );

            let [after, again] = ["one", "another"].map(|replica| {
                let mut owners = before.clone();
                balance(&mut owners, &groups);
                simulator::event!("  {replica} replica gets {:?}", ids(&owners));
                owners
            });
            simulator::assert_same!(after, again, "{REPLICAS_DIFFER}");
            assert_balanced(&before, &after, &groups);
        }
    }
}

/// Covers several groups in one change, more groups than shards, no group, and manual moves.
#[test]
fn balancing_is_deterministic_even_and_minimal() {
    simulator::seeds(100, |seed| {
        let mut rng = Rng::new(seed);
        let shards = rng.range(1, 40);
        let max_gid = rng.range(1, 20);
        let mut master = ShardMaster::new(Scheme::HashTag, shards as u16);
        let mut replica = master.clone();
        let mut groups = BTreeSet::new();

        for _ in 0..100 {
            let gids: Vec<u32> =
                (0..=rng.below(3)).map(|_| 1 + rng.below(max_gid) as u32).collect();
            let change = match rng.below(4) {
                0 => join(&gids),
                1 => leave(&gids),
                _ => Change::Move(ShardId(rng.below(shards) as u16), Gid(gids[0])),
            };

            let mut before = owners(master.latest());
            match &change {
                Change::Move(shard, to) => simulator::event!("move {shard} to {to}"),
                Change::Join(_) => simulator::event!("the groups {gids:?} join"),
                _ => simulator::event!("the groups {gids:?} leave"),
            }
            let response = apply(&mut master, change.clone());
            let after = owners(master.latest());
            match &response {
                Response::Refused(refusal) => simulator::event!("  refused: {refusal}"),
                _ => simulator::event!("  the owners are {:?}", ids(&after)),
            }

            simulator::assert_same!(
                apply(&mut replica, change.clone()),
                response,
                "{REPLICAS_DIFFER}"
            );
            simulator::assert_same!(owners(replica.latest()), after, "{REPLICAS_DIFFER}");

            match (response, change) {
                (Response::Refused(_), _) => {
                    simulator::assert_same!(
                        after,
                        before,
                        "fewest moves: a refused change has moved a shard"
                    );
                }
                (_, Change::Move(shard, to)) => {
                    before[usize::from(shard.0)] = to;
                    simulator::assert_same!(
                        after,
                        before,
                        "fewest moves: exactly {shard} had to move"
                    );
                }
                _ => {
                    // An accepted join adds all of `gids`, and an accepted leave removes them all.
                    groups = &groups ^ &gids.into_iter().map(Gid).collect();
                    assert_balanced(&before, &after, &groups);
                }
            }
            assert!(master.latest().groups.keys().eq(&groups));
        }

        simulator::assert_same!(
            master,
            replica,
            "deterministic apply: two replicas end in different states"
        );
    });
}
