//! Reports that a peer is unreachable.

use std::mem;

use super::{Group, id};

/// Lets time pass, and reports each message that is held back to its sender.
fn run_with_reports(group: &mut Group, millis: u64) {
    for _ in 0..millis {
        group.run(1);
        for message in mem::take(&mut group.held) {
            group.node(usize::from(message.from().0) - 1).report_unreachable(message.to());
        }
    }
}

#[test]
fn unreachable_leader_is_replaced_before_the_election_timeout() {
    let (mut group, [leader, follower, _]) = Group::elect(|_| {});
    group.isolate(leader);
    run_with_reports(&mut group, 250);
    let successor = group.leader_of(follower);
    assert_ne!(successor, leader);
    group.commit(successor, &["a"]);
}

#[test]
fn reports_of_one_follower_do_not_depose_the_leader() {
    let (mut group, [leader, follower, _]) = Group::elect(|_| {});
    let ballot = group.node(leader).status().consensus.ballot;
    group.hold =
        Box::new(move |message| message.from() == id(follower) && message.to() == id(leader));
    run_with_reports(&mut group, 300);
    assert_eq!(group.node(follower).leader(), None);
    run_with_reports(&mut group, 2000);
    group.commit(leader, &["a"]);
    assert_eq!(group.node(leader).status().consensus.ballot, ballot);
}

#[test]
fn leader_whose_last_probe_as_a_follower_failed_can_step_down() {
    let (mut group, [old, new, _]) = Group::elect(|_| {});
    group.hold = Box::new(move |message| {
        message.from() == id(new) && format!("{message:?}").contains("Probe(Probe")
    });
    assert!((0..100).any(|_| {
        group.run(1);
        !group.held.is_empty()
    }));
    group.node(old).transfer_leadership(id(new));
    group.run(20);
    assert_eq!(group.leader_of(new), new);
    group.node(new).report_unreachable(id(old));
    group.isolate(new);
    group.run(2000);
    assert_eq!(group.node(new).leader(), None);
}
