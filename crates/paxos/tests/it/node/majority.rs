//! `Config::can_found_with_majority`, and what it gives up.

use std::assert_matches;

use paxos::ConfigError;

use super::*;

fn with_majority(config: &mut Config) {
    config.can_found_with_majority = true;
}

#[test]
fn waiting_founders_can_turn_the_option_on_and_the_late_founder_votes() {
    let mut group = Group::new(|_| {});
    group.isolate(2);
    group.run(2000);
    assert_eq!(group.node(0).leader(), None);
    group.configure = with_majority;
    for member in 0..3 {
        group.restart(member, 0);
    }
    group.run(2000);
    let leader = group.leader_of(0);
    group.commit(leader, &["a"]);
    assert_eq!(group.node(2).status().consensus.waiting_for, [id(0), id(1)]);

    group.isolate(leader);
    group.run(4000);
    let successor = group.leader_of(2);
    group.commit(successor, &["b"]);
    assert_eq!(group.members[2].commands(), ["a", "b"]);
}

#[test]
fn founders_that_differ_in_the_option_found_nothing() {
    let mut group = Group::new(|config| config.can_found_with_majority = config.me == id(0));
    group.run(2000);
    let differs =
        |it: &Member| matches!(it.error, Some(Error::Config(ConfigError::PeerDiffers(_))));
    assert!(group.members.iter().any(differs));
    assert!((0..3).all(|member| group.node(member).status().consensus.membership.is_none()));
}

#[test]
fn late_founder_with_another_origin_is_refused() {
    let mut group = Group::new(|config| {
        with_majority(config);
        config.origin = if config.me == id(2) { "blue" } else { "red" }.to_owned();
    });
    group.isolate(2);
    group.run(2000);
    group.heal();
    group.run(2000);
    let error = &group.members[2].error;
    assert_matches!(error, Some(Error::Config(ConfigError::PeerDiffers(_))));
    let leader = group.leader_of(0);
    group.commit(leader, &["a"]);
}

/// This is the example in the documentation of the option.
#[test]
fn emptied_founder_can_break_agreement() {
    let mut group = Group::new(with_majority);
    let mut commit_without = |absent, command| {
        group.members[1] = group.open(1, MemoryStorage::default(), 0);
        group.isolate(absent);
        group.run(4000);
        let leader = group.leader_of(1);
        group.commit(leader, &[command])
    };
    assert_eq!(commit_without(2, "a"), commit_without(0, "b"));
}
