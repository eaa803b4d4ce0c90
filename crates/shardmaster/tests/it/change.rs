//! Joining, leaving, moving; what is refused; what is forgotten.

use std::collections::BTreeMap;

use paxosrsm::StateMachine;
use protocol::Gid;

use crate::fixture::{changed, joining, leaving, members, refused, report};
use shardmaster::{
    Answer, Change, ConfigNum, Master, Members, Question, Refusal, Scheme, ShardId, ShardMap,
    core::{KEPT_MAPS, MAX_MAPS},
};

#[test]
fn what_cannot_be_is_refused_and_makes_no_configuration() {
    let mut master = Master::new(Scheme::Tagged, 10);
    changed(&mut master, joining(&[1, 2]));
    refused(&mut master, joining(&[2]), Refusal::Present(Gid(2)));
    refused(&mut master, joining(&[3, 2]), Refusal::Present(Gid(2)));
    refused(&mut master, joining(&[0]), Refusal::Unsound(Gid(0)));
    refused(&mut master, joining(&[]), Refusal::TooMany);
    refused(&mut master, joining(&(3..68).collect::<Vec<_>>()), Refusal::TooMany);
    refused(&mut master, leaving(&[3]), Refusal::Absent(Gid(3)));
    refused(&mut master, leaving(&[1, 3]), Refusal::Absent(Gid(3)));
    refused(&mut master, leaving(&[]), Refusal::TooMany);
    let owner = master.newest().owner(ShardId(0));
    refused(&mut master, Change::Move(ShardId(0), owner), Refusal::There(ShardId(0), owner));
    refused(&mut master, Change::Move(ShardId(0), Gid(9)), Refusal::Absent(Gid(9)));
    refused(&mut master, Change::Move(ShardId(0), Gid(0)), Refusal::Absent(Gid(0)));
    refused(&mut master, Change::Move(ShardId(10), Gid(1)), Refusal::NoShard(ShardId(10)));
    let nobody = Change::Join(BTreeMap::from([(Gid(3), Members::new())]));
    refused(&mut master, nobody, Refusal::Unsound(Gid(3)));
}

#[test]
fn a_map_says_whose_image_is_needed() {
    let mut master = Master::new(Scheme::Tagged, 4);
    let first = changed(&mut master, joining(&[1]));
    assert!(first.places.iter().all(|place| place.gid == Gid(1) && !place.from.is_some()));
    let moved = changed(&mut master, joining(&[2]));
    let of_two: Vec<_> = moved.places.iter().filter(|place| place.gid == Gid(2)).collect();
    assert_eq!(of_two.len(), 2);
    assert!(of_two.iter().all(|place| place.from == Gid(1) && place.since == ConfigNum(2)));
    // Nobody is there: each shard remembers who had it last, and that group is still needed.
    let nobody = changed(&mut master, leaving(&[1, 2]));
    assert!(nobody.groups.is_empty() && nobody.places.iter().all(|place| !place.gid.is_some()));
    assert_eq!(nobody.departed.keys().collect::<Vec<_>>(), [&Gid(1), &Gid(2)]);
    let third = changed(&mut master, joining(&[3]));
    assert!(third.places.iter().all(|place| place.gid == Gid(3) && place.from.is_some()));
    assert_eq!(third.members(Gid(1)), Some(&members(1)));
    // Once the third has everything, those who left are forgotten with the next change.
    assert_eq!(changed(&mut master, joining(&[4])).departed.len(), 2);
    report(&mut master, 3, 5, &[]);
    report(&mut master, 4, 5, &[]);
    assert!(changed(&mut master, joining(&[5])).departed.is_empty());
}

fn next(master: &Master, gid: u32, has: u64) -> Option<u64> {
    let question = Question::News { gid: Gid(gid), has: ConfigNum(has) };
    let Answer::News(map, _) = master.query(question) else { panic!("it is asked for news") };
    map.map(|map| map.num.0)
}

fn installed(master: &Master, num: u64) -> bool {
    let Answer::Overview(seen) = master.query(Question::Overview) else { panic!("it is asked") };
    seen.is_installed(ConfigNum(num))
}

#[test]
fn a_group_goes_from_one_to_the_next_from_where_it_came() {
    let mut master = Master::new(Scheme::Tagged, 4);
    changed(&mut master, joining(&[1]));
    changed(&mut master, joining(&[2]));
    assert_eq!(
        [next(&master, 1, 0), next(&master, 1, 1), next(&master, 1, 2)],
        [Some(1), Some(2), None]
    );
    assert_eq!([next(&master, 2, 0), next(&master, 3, 0)], [Some(2), None]);
    // Who left and is still needed goes on as before, also when it comes back.
    changed(&mut master, leaving(&[1]));
    assert_eq!([next(&master, 1, 0), next(&master, 1, 2)], [Some(1), Some(3)]);
    changed(&mut master, joining(&[1]));
    assert_eq!([next(&master, 1, 0), next(&master, 1, 2)], [Some(1), Some(3)]);
    // Who left, was needed no more and comes again begins anew: what it once had, others have.
    report(&mut master, 1, 4, &[]);
    report(&mut master, 2, 4, &[]);
    changed(&mut master, leaving(&[1]));
    report(&mut master, 2, 5, &[]);
    assert!(changed(&mut master, joining(&[3])).departed.is_empty());
    changed(&mut master, joining(&[1]));
    assert_eq!([next(&master, 1, 0), next(&master, 1, 4)], [Some(7), Some(7)]);
    assert!(!installed(&master, 7), "it has nothing yet, whatever it once had");
}

#[test]
fn nobody_may_be_stopped_who_has_the_only_copy() {
    let mut master = Master::new(Scheme::Tagged, 1);
    changed(&mut master, joining(&[1]));
    report(&mut master, 1, 1, &[]);
    assert!(installed(&master, 1));
    // Nobody is left to give it to.
    changed(&mut master, leaving(&[1]));
    report(&mut master, 1, 2, &[]);
    assert!(!installed(&master, 2));
    // The second leaves before it has got the shard: the third will have it from the second, and the
    // second must have it from the first.
    changed(&mut master, joining(&[2]));
    assert!(!installed(&master, 2), "the second has come, and has nothing yet");
    changed(&mut master, joining(&[3]));
    changed(&mut master, leaving(&[2]));
    report(&mut master, 3, 4, &[]);
    assert!(!installed(&master, 3) && !installed(&master, 4), "the second still waits for it");
    changed(&mut master, joining(&[4]));
    assert!(master.newest().departed.contains_key(&Gid(1)), "and the first is not forgotten");
    report(&mut master, 2, 5, &[]);
    report(&mut master, 3, 6, &[]);
    report(&mut master, 4, 6, &[]);
    assert!(installed(&master, 3) && installed(&master, 6));
}

/// A number stands for a machine, and a group that others still need stands for its machines.
#[test]
fn nobody_is_taken_for_somebody_else() {
    let mut master = Master::new(Scheme::Tagged, 10);
    changed(&mut master, joining(&[1, 2]));
    (1..=2).for_each(|gid| report(&mut master, gid, 1, &[]));
    let (node, _) = members(1).pop_first().expect("three");
    let join = |gid: u32, members: Members| Change::Join(BTreeMap::from([(Gid(gid), members)]));
    let namesake = Members::from([(node, "another:1".to_owned())]);
    refused(&mut master, join(3, namesake), Refusal::Namesake(node));
    changed(&mut master, leaving(&[1]));
    refused(&mut master, join(1, members(7)), Refusal::Elsewhere(Gid(1)));
    report(&mut master, 2, 2, &[]);
    changed(&mut master, join(1, members(7)));
}

/// Its disks were replaced. What it is to serve it would show as empty.
#[test]
fn who_has_less_than_it_had_is_told_nothing() {
    let mut master = Master::new(Scheme::Tagged, 10);
    changed(&mut master, joining(&[1]));
    assert_eq!(next(&master, 1, 0), Some(1));
    report(&mut master, 1, 1, &[]);
    changed(&mut master, joining(&[2]));
    assert_eq!((next(&master, 1, 1), next(&master, 1, 0)), (Some(2), None));
}

/// The shard of the first is to go to the second, which is away, leaves, and comes again.
#[test]
fn who_came_again_has_not_got_what_it_was_to_get_before() {
    let mut master = Master::new(Scheme::Tagged, 1);
    changed(&mut master, joining(&[1, 2, 3]));
    let owner = master.newest().owner(ShardId(0)).0;
    (1..=3).for_each(|gid| report(&mut master, gid, 1, &[]));
    changed(&mut master, leaving(&[owner]));
    let left = master.newest().num.0;
    let heir = master.newest().owner(ShardId(0)).0;
    let others = (1..=3).filter(|gid| ![owner, heir].contains(gid));
    others.for_each(|gid| report(&mut master, gid, left, &[]));
    changed(&mut master, leaving(&[heir]));
    changed(&mut master, joining(&[heir]));
    assert!(!installed(&master, left), "only the one that left has the shard");
}

/// Moves shard 0 between the groups 1 and 2 until configuration `num` exists.
fn move_until(master: &mut Master, num: usize) {
    while master.newest().num.0 < num as u64 {
        let to = Gid(3 - master.newest().owner(ShardId(0)).0);
        changed(master, Change::Move(ShardId(0), to));
    }
}

#[test]
fn old_configuration_is_dropped_once_no_group_needs_it() {
    let mut master = Master::new(Scheme::Tagged, 4);
    changed(&mut master, joining(&[3]));
    changed(&mut master, joining(&[1, 2]));
    changed(&mut master, leaving(&[3]));
    move_until(&mut master, KEPT_MAPS + 9);
    assert_eq!(master.oldest(), ConfigNum(1), "group 3 has left, but has the only copy");
    for (gid, reached, oldest) in [(3, 3, 2), (1, 50, 2), (2, 5, 5), (2, 50, 10)] {
        report(&mut master, gid, reached, &[]);
        assert_eq!(master.oldest(), ConfigNum(oldest), "after group {gid} reached {reached}");
    }
    assert_eq!(master.query(Question::Map(Some(ConfigNum(9)))), Answer::Gone(ConfigNum(10)));
}

#[test]
fn what_was_told_once_is_told_for_ever() {
    let mut master = Master::new(Scheme::Tagged, 10);
    let mut told: BTreeMap<ConfigNum, ShardMap> = BTreeMap::new();
    for gid in 1..=6 {
        let map = changed(&mut master, joining(&[gid]));
        told.insert(map.num, map);
        for (num, map) in &told {
            assert_eq!(master.query(Question::Map(Some(*num))), Answer::Map(map.clone()));
        }
    }
    let newest = Answer::Map(master.newest().clone());
    for beyond in [None, Some(ConfigNum(6)), Some(ConfigNum(7)), Some(ConfigNum(u64::MAX))] {
        assert_eq!(master.query(Question::Map(beyond)), newest);
    }
}

#[test]
fn a_report_counts_only_if_it_can_be_true() {
    let mut master = Master::new(Scheme::Tagged, 4);
    changed(&mut master, joining(&[1]));
    let before = master.clone();
    report(&mut master, 9, 1, &[(0, 7)]);
    report(&mut master, 1, 2, &[(0, 7)]);
    assert_eq!(master, before, "a stranger, and a configuration that is not there yet");
    report(&mut master, 1, 1, &[]);
    report(&mut master, 1, 0, &[]);
    let Answer::Overview(overview) = master.query(Question::Overview) else {
        panic!("it is asked")
    };
    assert!(overview.is_installed(ConfigNum(1)), "nobody goes back");
    assert!(!overview.is_installed(ConfigNum(2)));
}

#[test]
fn the_table_of_configurations_is_bounded() {
    let mut master = Master::new(Scheme::Tagged, 2);
    changed(&mut master, joining(&[1, 2]));
    move_until(&mut master, MAX_MAPS);
    refused(&mut master, joining(&[3]), Refusal::Full(Gid(1)));
    changed(&mut master.clone(), leaving(&[1]));
    (1..=2).for_each(|gid| report(&mut master, gid, 5, &[]));
    changed(&mut master, joining(&[3]));
}

#[test]
fn the_number_of_shards_is_decided_before_anybody_comes() {
    let mut master = Master::new(Scheme::Tagged, 256);
    refused(&mut master, Change::Found(Scheme::FirstByte, 0), Refusal::Begun);
    let founded = changed(&mut master, Change::Found(Scheme::FirstByte, 10));
    assert_eq!((founded.places.len(), founded.scheme), (10, Scheme::FirstByte));
    changed(&mut master, joining(&[1]));
    refused(&mut master, Change::Found(Scheme::Tagged, 16), Refusal::Begun);
    changed(&mut master, leaving(&[1]));
    refused(&mut master, Change::Found(Scheme::Tagged, 16), Refusal::Begun);
}
