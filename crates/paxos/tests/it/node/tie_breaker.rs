//! A voter whose `Config::can_lead` is off.

use paxos::{
    Applied, ConfigError,
    MembershipChange::{Promote, Remove},
};

use super::*;

const TIE_BREAKER: usize = 0;

/// Returns a running group with its leader and the other node that can lead.
fn elect() -> (Group, [usize; 2]) {
    let (group, [leader, ..]) = Group::elect(|config| {
        config.can_lead = config.me != id(TIE_BREAKER);
        config.tuning.trailing_slots = 0;
    });
    assert_ne!(leader, TIE_BREAKER);
    (group, [leader, 3 - leader])
}

#[track_caller]
fn assert_leads(group: &mut Group, leader: usize) {
    assert_eq!(group.node(TIE_BREAKER).status().consensus.campaigns, 0);
    assert_eq!(group.leader_of(TIE_BREAKER), leader);
    group.commit(leader, &["served"]);
}

#[test]
fn other_voter_takes_over_after_a_timeout_or_a_broken_connection() {
    let (mut group, [mut leader, mut other]) = elect();
    for is_reported in [false, false, true, true] {
        group.isolate(leader);
        let steps = if is_reported { 45 } else { 150 };
        for _ in 0..steps {
            group.run(10);
            if is_reported {
                group.node(TIE_BREAKER).report_unreachable(id(leader));
                group.node(other).report_unreachable(id(leader));
            }
        }
        assert_leads(&mut group, other);
        group.heal();
        group.run(1000);
        (leader, other) = (other, leader);
    }
}

#[test]
fn other_voter_takes_over_although_it_needs_a_slow_snapshot_from_the_tie_breaker() {
    let (mut group, [leader, other]) = elect();
    group.isolate(other);
    let index = group.commit(leader, &["a", "b", "c"]);
    group.commit(leader, &["d"]);
    group.node(TIE_BREAKER).compact(index);
    group.isolate(leader);
    group.run(10_000);
    group.node(TIE_BREAKER).send_snapshot(id(other), index, &b"abc"[..]);
    group.run(1000);
    group.node(other).snapshot_installed(index);
    group.run(3000);
    assert_leads(&mut group, other);
    assert_eq!(group.members[other].commands(), ["d", "served"]);
}

#[test]
fn other_voter_takes_over_although_the_tie_breaker_has_a_newer_membership() {
    let (mut group, [leader, other]) = elect();
    group.configure = |config| config.can_lead = false;
    group.isolate(other);
    let (new, add) = group.join();
    assert_eq!(group.change(leader, add), Ok(1));
    assert_eq!(group.change(leader, Promote(id(new))), Ok(2));
    group.commit(leader, &["a"]);
    group.isolate(leader);
    group.run(2000);
    assert_leads(&mut group, other);
    assert_eq!(group.members[other].commands(), ["a", "served"]);
}

#[test]
fn transfer_to_the_tie_breaker_delays_neither_commands_nor_a_resignation() {
    let (mut group, [leader, other]) = elect();
    group.node(leader).transfer_leadership(id(TIE_BREAKER));
    group.run(100);
    assert_leads(&mut group, leader);
    group.node(leader).resign();
    group.run(100);
    assert_leads(&mut group, other);
}

#[test]
fn leader_is_removed_only_if_another_voter_can_lead() {
    let (mut group, [leader, other]) = elect();
    assert_eq!(group.change(leader, Remove(id(leader))), Err(RequestError::NotLeader(None)));
    assert_eq!(group.change(other, Remove(id(leader))), Ok(1));
    assert_eq!(group.change(other, Remove(id(other))), Err(RequestError::NotLeader(None)));
    assert_leads(&mut group, other);
}

#[test]
fn tie_breaker_is_never_the_only_voter() {
    let is_refused = |config, records| {
        let result =
            RawNode::<()>::open(Config { can_lead: false, ..config }, records, Applied::NOTHING);
        matches!(result, Err(Error::Config(ConfigError::OnlyVoterCannotLead)))
    };
    assert!(is_refused(Config::new(id(0), [id(0)]), Vec::new()));

    let (mut group, [_, other]) = elect();
    assert!(!group.node(TIE_BREAKER).force_membership());
    assert!(group.node(other).force_membership());
    group.run(500);
    assert!(is_refused(config(other), group.members[other].storage.load().unwrap()));
}
