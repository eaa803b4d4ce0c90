//! Nodes that keep their compacted log, but restart with the initial state.

use std::assert_matches;

use paxos::{Applied, Config, Error, Event, MemoryStorage, Node};

use super::{Group, id};

/// A group whose members have all compacted their logs up to `index`.
struct Compacted {
    group: Group,
    /// The leader comes first.
    members: [usize; 3],
    index: u64,
}

fn compacted() -> Compacted {
    let (mut group, members) = Group::elect(|config| config.tuning.trailing_slots = 0);
    let index = group.commit(members[0], &["a", "b", "c"]);
    for member in 0..3 {
        group.node(member).compact(index);
    }
    group.run(10);
    Compacted { group, members, index }
}

fn count(group: &Group, member: usize, is_wanted: fn(&Event<u32>) -> bool) -> usize {
    group.members[member].events.iter().filter(|event| is_wanted(event)).count()
}

#[test]
fn node_without_state_votes_and_delivers_only_after_a_snapshot() {
    let Compacted { mut group, members: [leader, other, damaged], index } = compacted();
    group.restart(damaged, 0);
    group.run(300);
    group.isolate(other);
    group.commit(leader, &["d"]);
    assert!(group.members[damaged].commands().is_empty());
    assert!(!group.node(damaged).force_membership());

    group.node(leader).send_snapshot(id(damaged), index, &b"abc"[..]);
    group.run(10);
    group.node(damaged).snapshot_installed(index);
    group.run(10_000);
    assert_eq!(group.members[damaged].commands(), ["d"]);
    assert_eq!(count(&group, damaged, |event| matches!(event, Event::StateMissing)), 0);
}

#[test]
fn group_without_any_state_says_so_and_serves_nothing_until_one_is_restored() {
    let Compacted { mut group, index, .. } = compacted();
    for member in 0..3 {
        group.restart(member, 0);
    }
    for member in (0..3).cycle().take(120) {
        group.node(member).read(1);
        group.node(member).propose("d", 2);
        group.run(100);
    }
    for member in 0..3 {
        assert_eq!(count(&group, member, |event| matches!(event, Event::StateMissing)), 2);
        assert_eq!(count(&group, member, |event| matches!(event, Event::ReadReady { .. })), 0);
        assert!(group.members[member].commands().is_empty());
    }
    group.restart(0, index);
    group.run(3000);
    assert_eq!(count(&group, 0, |event| matches!(event, Event::SnapshotRequested { .. })), 2);
}

#[test]
fn state_that_is_rebuilt_from_a_peers_log_is_due_to_be_saved() {
    let (mut group, [leader, _, damaged]) = Group::elect(|config| config.tuning.trailing_slots = 0);
    let index = group.commit(leader, &["a", "b", "c"]);
    group.node(damaged).compact(index);
    group.run(10);
    group.restart(damaged, 0);
    group.run(1000);
    group.commit(leader, &["d"]);
    assert_eq!(group.members[damaged].commands(), ["a", "b", "c", "d"]);
    assert_eq!(count(&group, damaged, |event| matches!(event, Event::CompactionDue)), 1);
}

#[test]
fn node_without_state_does_not_ask_its_program_for_a_snapshot() {
    let Compacted { mut group, members: [leader, _, damaged], .. } = compacted();
    let is_request = |event: &Event<u32>| matches!(event, Event::SnapshotRequested { .. });
    group.restart(damaged, 0);
    group.delivered.clear();
    group.run(300);
    assert_eq!(count(&group, leader, is_request), 1);
    group.restart(leader, 0);
    let late = std::mem::take(&mut group.delivered);
    group.run(1);
    group.deliver(late);
    group.run(10);
    assert_eq!(count(&group, leader, is_request), 0);
}

#[test]
fn only_member_does_not_open_without_its_state() {
    let mut config = Config::new(id(0), [id(0)]);
    config.tuning.trailing_slots = 0;
    let mut node = Node::open(config.clone(), MemoryStorage::default(), Applied::NOTHING).unwrap();
    for command in ["a", "b", "c"] {
        node.propose(command, ());
        while node.poll().unwrap().is_some() {}
        node.compact(node.status().applied);
    }
    let reopened = Node::<_, ()>::open(config, node.into_storage(), Applied::NOTHING);
    assert_matches!(reopened, Err(Error::StateTooOld));
}
