//! The leadership goes to a node whose program can serve.

use paxos::{ChangeError, MembershipChange, RequestError};

use super::{Group, id};

#[test]
fn leader_that_stays_behind_hands_over_to_the_voter_that_is_not() {
    for healthy in 1..=2 {
        let (mut group, members @ [leader, ..]) = Group::elect(|_| {});
        for member in 0..3 {
            group.node(member).set_behind(true);
        }
        group.run(10_000);
        assert_eq!(group.leader_of(leader), leader, "no other node could do better");

        group.node(members[healthy]).set_behind(false);
        group.run(200);
        assert_eq!(group.leader_of(leader), members[healthy]);
    }
}

#[test]
fn load_that_follows_the_leadership_moves_it_from_each_node_once_in_20_s() {
    let (mut group, _) = Group::elect(|_| {});
    for _ in 0..200 {
        for member in 0..3 {
            let is_leader = group.node(member).leader() == Some(id(member));
            group.node(member).set_behind(is_leader);
        }
        group.run(100);
    }
    let elections = group.node(0).status().consensus.ballot.round;
    assert!((3..=4).contains(&elections), "{elections} elections");
}

#[test]
fn leader_that_is_behind_for_moments_keeps_leading() {
    let (mut group, [leader, ..]) = Group::elect(|_| {});
    let ballot = group.node(leader).status().consensus.ballot;
    for _ in 0..10 {
        group.node(leader).set_behind(true);
        group.run(800);
        group.node(leader).set_behind(false);
        group.run(10);
    }
    assert_eq!(group.node(leader).status().consensus.ballot, ballot);
}

#[test]
fn leader_that_is_behind_does_not_hand_over_to_a_tie_breaker_or_a_learner() {
    let mut group = Group::new(|config| config.can_lead = ![id(1), id(2)].contains(&config.me));
    group.run(1000);
    let (_, add) = group.join();
    group.change(0, add).unwrap();
    let ballot = group.node(0).status().consensus.ballot;
    group.node(0).set_behind(true);
    group.run(10_000);
    assert_eq!(group.node(0).status().consensus.ballot, ballot);
}

#[test]
fn learner_is_promoted_only_once_its_program_has_caught_up() {
    let (mut group, [leader, ..]) = Group::elect(|_| {});
    let (new, add) = group.join();
    group.node(new).set_behind(true);
    group.change(leader, add).unwrap();
    let promote = MembershipChange::Promote(id(new));
    let lagging = ChangeError::Lagging { learner: id(new), slots: 0 };
    assert_eq!(group.change(leader, promote.clone()), Err(RequestError::Refused(lagging)));

    group.node(new).set_behind(false);
    group.run(200);
    assert_eq!(group.change(leader, promote), Ok(2));
}
