//! Acceptance 8.6, as far as it is about the machine by itself.

use std::collections::{BTreeMap, BTreeSet};

use paxosrsm::StateMachine;
use protocol::{Gid, Rng};

use super::{changed, joining, leaving, recorded, refused, told};
use crate::{
    Change, Master, Members, Refusal, Response, Scheme, ShardId, ShardMap,
    core::{gids, shares},
};

/// The most and the fewest shards that a group has.
fn spread(map: &ShardMap) -> (usize, usize) {
    let counts: Vec<usize> = shares(map).values().map(Vec::len).collect();
    (counts.iter().copied().max().unwrap_or(0), counts.iter().copied().min().unwrap_or(0))
}

fn even(map: &ShardMap) {
    let (most, least) = spread(map);
    assert!(most - least <= 1, "{:?}", shares(map));
    let groups = gids(map);
    let owned = |owner: &Gid| groups.contains(owner) || groups.is_empty() && !owner.is_some();
    assert!(map.places.iter().all(|place| owned(&place.gid)), "{:?}", map.places);
}

/// Shards that are with somebody else now: from whom to whom.
fn moved(before: &ShardMap, after: &ShardMap) -> Vec<(Gid, Gid)> {
    let both = before.places.iter().zip(&after.places);
    both.filter(|(old, new)| old.gid != new.gid).map(|(old, new)| (old.gid, new.gid)).collect()
}

#[test]
fn groups_come_and_go_and_shards_are_even() {
    let mut master = Master::new(Scheme::Tagged, 10);
    assert!(gids(master.newest()).is_empty());
    assert!(master.newest().places.iter().all(|place| !place.gid.is_some()));
    let one = changed(&mut master, joining(&[1]));
    assert_eq!(one.groups[&Gid(1)].members, super::members(1));
    even(&one);
    even(&changed(&mut master, joining(&[2])));
    refused(&mut master, joining(&[2]), Refusal::Present(Gid(2)));
    even(&changed(&mut master, leaving(&[1])));
    refused(&mut master, leaving(&[1]), Refusal::Absent(Gid(1)));
    let again = changed(&mut master, joining(&[1]));
    even(&again);
    assert_eq!(gids(&again), BTreeSet::from([Gid(1), Gid(2)]));
    recorded(
        "s8_6_01_groups_come_and_go_and_shards_are_even",
        (1, 7),
        "even after each of five configurations",
    );
}

#[test]
fn a_move_moves_one_shard_and_the_next_join_evens_out() {
    let mut master = Master::new(Scheme::Tagged, 16);
    changed(&mut master, joining(&[1, 2]));
    for number in 0..32 {
        let (shard, to) = (ShardId(number % 16), Gid(1 + u32::from(number / 16)));
        let before = master.newest().clone();
        if before.owner(shard) == to {
            refused(&mut master, Change::Move(shard, to), Refusal::There(shard, to));
            continue;
        }
        let after = changed(&mut master, Change::Move(shard, to));
        assert_eq!(moved(&before, &after), [(before.owner(shard), to)]);
    }
    assert_eq!(spread(master.newest()), (16, 0), "all are with the second now");
    even(&changed(&mut master, joining(&[3])));
    changed(&mut master, Change::Move(ShardId(0), Gid(1)));
    even(&changed(&mut master, leaving(&[3])));
    recorded(
        "s8_6_05_a_move_moves_one_shard_and_the_next_join_evens_out",
        (1, 32),
        "16 shards moved one by one, and even again after the next join",
    );
}

#[test]
fn the_newcomer_gets_its_share_and_the_leaver_gives_his() {
    for shards in [10, 16, 100] {
        let mut master = Master::new(Scheme::Tagged, shards);
        let mut before = changed(&mut master, joining(&[1]));
        for gid in 2..=8 {
            let after = changed(&mut master, joining(&[gid]));
            let moves = moved(&before, &after);
            assert_eq!(moves.len(), usize::from(shards) / gid as usize);
            assert!(moves.iter().all(|(_, to)| *to == Gid(gid)), "{moves:?}");
            before = after;
        }
        for gid in [3, 1, 8] {
            let had = before.shards_of(Gid(gid)).count();
            let after = changed(&mut master, leaving(&[gid]));
            let moves = moved(&before, &after);
            assert_eq!(moves.len(), had);
            assert!(moves.iter().all(|(from, _)| *from == Gid(gid)), "{moves:?}");
            before = after;
        }
    }
    recorded(
        "s8_6_06_the_newcomer_gets_its_share_and_the_leaver_gives_his",
        (3, 30),
        "as many moves as there must be, for 10, 16 and 100 shards",
    );
}

#[test]
fn beyond_one_group_a_shard_nobody_else_is_disturbed() {
    let mut master = Master::new(Scheme::Tagged, 10);
    let ten = changed(&mut master, joining(&(1..=10).collect::<Vec<_>>()));
    for gid in 11..=15 {
        assert_eq!(moved(&ten, &changed(&mut master, joining(&[gid]))), []);
    }
    for gid in 11..=15 {
        assert_eq!(moved(&ten, &changed(&mut master, leaving(&[gid]))), []);
    }
    recorded(
        "s8_6_08_beyond_one_group_a_shard_nobody_else_is_disturbed",
        (1, 11),
        "no shard moved",
    );
}

#[test]
fn more_groups_than_shards_and_none_at_all() {
    for (groups, shards) in [(15, 10), (20, 10), (20, 16)] {
        let mut master = Master::new(Scheme::Tagged, shards);
        for gid in 1..=groups {
            even(&changed(&mut master, joining(&[gid])));
        }
        assert_eq!(spread(master.newest()), (1, 0));
        for gid in 1..=groups {
            even(&changed(&mut master, leaving(&[gid])));
        }
        assert!(master.newest().places.iter().all(|place| !place.gid.is_some()));
        even(&changed(&mut master, joining(&[1])));
    }
    recorded(
        "s8_6_09_more_groups_than_shards_and_none_at_all",
        (3, 110),
        "never more than one shard apart",
    );
}

#[test]
fn several_groups_come_and_go_at_once() {
    let mut master = Master::new(Scheme::Tagged, 24);
    let first = changed(&mut master, joining(&[1, 2, 3]));
    assert_eq!(spread(&first), (8, 8));
    let six = changed(&mut master, joining(&[4, 5, 6]));
    even(&six);
    assert_eq!(moved(&first, &six).len(), 12, "what three newcomers need, and no more");
    let four = changed(&mut master, leaving(&[1, 4]));
    even(&four);
    assert_eq!(moved(&six, &four).len(), 8, "what the two had, and no more");
    recorded(
        "s8_6_10_several_groups_come_and_go_at_once",
        (1, 3),
        "12 shards moved for three newcomers, 8 for two leavers",
    );
}

/// Whatever somebody could ask for.
fn any(rng: &mut Rng) -> Change {
    let gid = |rng: &mut Rng| 1 + rng.below(12) as u32;
    match rng.below(5) {
        0 | 1 => joining(
            &(0..=rng.below(3))
                .map(|_| gid(rng))
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect::<Vec<_>>(),
        ),
        2 => leaving(&[gid(rng)]),
        3 => Change::Move(ShardId(rng.below(100) as u16), Gid(gid(rng))),
        _ => Change::Rebalance,
    }
}

#[test]
fn the_same_commands_make_the_same_configurations() {
    for seed in 0..20 {
        let mut rng = Rng::new(seed);
        let changes: Vec<Change> = (0..500).map(|_| any(&mut rng)).collect();
        let mut first: Option<(Vec<Response>, Vec<u8>)> = None;
        for _ in 0..10 {
            let mut master = Master::new(Scheme::Tagged, 100);
            let said = changes.iter().map(|change| told(&mut master, change.clone())).collect();
            let made = (said, master.freeze().write());
            let made_first = first.get_or_insert_with(|| made.clone());
            assert!(*made_first == made, "seed {seed}");
        }
    }
    recorded(
        "s8_6_11_the_same_commands_make_the_same_configurations",
        (20, 100000),
        "the same bytes ten times over",
    );
}

#[test]
fn what_was_told_is_not_changed_by_whoever_heard_it() {
    let mut master = Master::new(Scheme::Tagged, 10);
    let mut heard = changed(&mut master, joining(&[1, 2]));
    let kept = heard.clone();
    heard.places.clear();
    heard.groups = BTreeMap::new();
    assert_eq!(master.newest(), &kept);
    let mut members: Members = super::members(1);
    members.clear();
    assert_eq!(master.map(kept.num), Some(&kept));
    recorded(
        "s8_6_19_what_was_told_is_not_changed_by_whoever_heard_it",
        (1, 1),
        "the same as before",
    );
}
