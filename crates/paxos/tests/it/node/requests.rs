//! Proposals and reads: their order, their clients and their failures.

use std::assert_matches;

use paxos::{
    Event,
    RequestError::{Busy, NotLeader, OutcomeUnknown, TooLarge},
};

use super::{Committed, Group, id};

#[test]
fn restart_continues_in_the_middle_of_a_batch() {
    let (mut group, [leader, follower, _]) = Group::elect(|_| {});
    for (client, command) in (1..).zip(["a", "", "c"]) {
        group.node(leader).propose(command, client);
    }
    group.run(10);
    group.commit(leader, &["d"]);

    let log = [(1, "a", 1), (2, "", 2), (3, "c", 3), ((1 << 16) + 1, "d", 0)];
    let with_clients = log.map(|(index, command, client)| Committed {
        index,
        command: command.into(),
        client: Some(client),
    });
    let without = with_clients.clone().map(|committed| Committed { client: None, ..committed });
    assert_eq!(group.members[leader].committed(), with_clients);
    assert_eq!(group.members[follower].committed(), without);

    for (skipped, applied) in [0, 1, 2, 3, without[3].index].into_iter().enumerate() {
        group.restart(leader, applied);
        group.run(2000);
        assert_eq!(group.members[leader].committed(), without[skipped..]);
    }
}

#[test]
fn requests_wait_for_the_first_leader_and_followers_name_it() {
    let mut group = Group::new(|_| {});
    for member in 0..3 {
        group.node(member).propose("a", 1);
        group.node(member).read(2);
    }
    group.run(200);
    let leader = group.leader_of(0);
    let hint = Some(id(leader));
    for (i, member) in group.members.iter().enumerate() {
        assert_matches!(member.events[0], Event::MembershipChanged { client: None, .. });
        assert_matches!(member.events[1], Event::LeaderChanged { leader } if leader == hint);
        let client = (i == leader).then_some(1);
        assert_eq!(member.committed(), [Committed { index: 1, command: "a".into(), client }]);
        let refusals = [(1, NotLeader(hint)), (2, NotLeader(hint))];
        assert_eq!(member.failed(), refusals[..if i == leader { 0 } else { 2 }]);
    }
}

#[test]
fn read_follows_the_commands_that_a_new_leader_recovers() {
    let (mut group, [leader, ..]) = Group::elect(|_| {});
    group.commit(leader, &["a", "b"]);
    for member in 0..3 {
        group.restart(member, 0);
        group.node(member).read(7);
    }
    group.run(1000);
    let leader = group.leader_of(0);
    assert_eq!(group.members[leader].commands(), ["a", "b"]);
    assert_matches!(group.members[leader].events[..], [.., Event::ReadReady { client: 7 }]);
}

#[test]
fn request_that_found_no_leader_is_never_committed() {
    let mut group = Group::new(|_| {});
    group.isolate(0);
    for member in 0..3 {
        group.node(member).propose("late", 1);
    }
    group.run(4999);
    assert_eq!(group.members[0].failed(), []);
    group.run(1);
    assert!(group.members.iter().all(|member| member.failed() == [(1, NotLeader(None))]));
    group.heal();
    group.run(1000);
    let leader = group.leader_of(0);
    group.commit(leader, &["a"]);
    assert_eq!(group.members[leader].commands(), ["a"]);
}

#[test]
fn command_that_timed_out_is_committed_without_its_client() {
    let (mut group, [leader, first, second]) = Group::elect(|_| {});
    group.members[first].is_disk_stalled = true;
    group.members[second].is_disk_stalled = true;
    group.node(leader).propose("a", 1);
    group.run(5000);
    assert_eq!(group.members[leader].failed(), [(1, OutcomeUnknown)]);
    assert_eq!(group.members[leader].committed(), []);
    group.members[first].is_disk_stalled = false;
    group.run(3000);
    let without_client = Committed { index: 1, command: "a".into(), client: None };
    assert_eq!(group.members[leader].committed(), [without_client]);
}

#[test]
fn isolated_leader_returns_each_client_once() {
    let (mut group, [leader, ..]) = Group::elect(|_| {});
    group.isolate(leader);
    group.members[leader].events.clear();
    group.node(leader).propose("a", 1);
    group.node(leader).read(2);
    group.run(6000);
    let member = &group.members[leader];
    assert_matches!(member.events[..], [Event::LeaderChanged { leader: None }, _, _]);
    assert_eq!(member.failed(), [(1, OutcomeUnknown), (2, NotLeader(None))]);
}

#[test]
fn queue_is_bounded_without_a_leader() {
    let mut group = Group::new(|config| {
        config.tuning.max_queue_commands = 2;
        config.tuning.max_queue_bytes = 1 << 20;
    });
    group.isolate(0);
    for _ in 0..2 {
        group.node(0).propose(vec![0; (1 << 20) + 1], 1);
        group.node(0).propose(vec![0; 1 << 20], 2);
        group.node(0).propose("a", 3);
        group.node(0).read(4);
        group.node(0).read(5);
        group.run(0);
        assert_eq!(group.members[0].failed(), [(1, TooLarge), (3, Busy), (5, Busy)]);
        group.run(5000); // The timeouts empty the queue.
        group.members[0].events.clear();
    }
}
