//! The first start of a group, and storages that are lost, swapped or damaged.

use std::assert_matches;

use paxos::{
    Applied, Config, ConfigError, Error, GroupIdentity, MemoryStorage, Mode, Storage, StoredRecord,
    raw_node::RawNode,
};

use super::{Group, config, id};

fn open_error(config: Config, records: &[StoredRecord], applied: Applied) -> Option<Error> {
    RawNode::<u32>::open(config, records.to_vec(), applied).err()
}

#[test]
fn first_start_needs_all_members_and_later_ones_a_majority() {
    let mut group = Group::new(|_| {});
    group.isolate(2);
    group.run(2000);
    assert_eq!(group.node(0).leader(), None);
    assert_eq!(group.node(0).status().consensus.waiting_for, [id(2)]);
    group.heal();
    group.run(500);
    assert_eq!(group.node(0).status().consensus.waiting_for, []);

    group.isolate(2);
    for member in 0..2 {
        group.restart(member, 0);
    }
    group.run(2000);
    let leader = group.leader_of(0);
    group.commit(leader, &["a"]);
}

#[test]
fn crash_before_the_first_write_does_not_block_the_group() {
    let mut group = Group::new(|_| {});
    group.members[0].is_disk_stalled = true;
    group.run(100);
    group.restart(0, 0);
    group.run(1000);
    let leader = group.leader_of(0);
    group.commit(leader, &["a"]);
}

#[test]
fn emptied_majority_is_refused_even_if_it_gets_all_old_messages() {
    let (mut group, [leader, first, second]) = Group::elect(|_| {});
    group.commit(leader, &["a"]);
    for member in [first, second] {
        group.members[member] = group.open(member, MemoryStorage::default(), 0);
    }
    group.node(leader).propose("b", 1);
    for old_messages in [Vec::new(), group.delivered.clone()] {
        group.deliver(old_messages);
        group.run(2000);
        for member in [first, second] {
            assert_matches!(group.members[member].error, Some(Error::StorageLost));
            group.restart(member, 0);
        }
    }
    assert!(group.members[leader].error.is_none());
    assert_eq!(group.members[leader].commands(), ["a"]);
}

#[test]
fn messages_of_another_group_with_the_same_ids_are_ignored() {
    let (mut other, [leader, ..]) = Group::elect(|config| *config.seed.as_mut().unwrap() += 100);
    other.commit(leader, &["foreign"]);
    let (mut group, _) = Group::elect(|_| {});
    group.delivered.clear();
    group.deliver(other.delivered);
    for member in &mut group.members {
        let replies = member.turn(group.now);
        let is_refusal =
            |reply: String| reply.contains("Founded(") || reply.contains("Membership(");
        assert!(replies.iter().all(|reply| is_refusal(format!("{reply:?}"))));
        assert!(member.error.is_none() && member.committed().is_empty());
    }
}

/// A new log would give the same indexes to other commands, and the nodes would skip those.
#[test]
fn states_without_logs_do_not_found_a_group() {
    let mut group = Group::new(|_| {});
    for member in 0..3 {
        group.restart(member, 2);
    }
    group.run(500);
    assert!(group.members.iter().all(|member| matches!(member.error, Some(Error::StorageLost))));
}

#[test]
fn new_node_reports_a_peer_with_other_members() {
    let mut group = Group::new(|config| {
        if config.me == id(0) {
            config.members.pop();
        }
    });
    group.run(500);
    let Some(Error::Config(error)) = &group.members[1].error else { panic!("no error") };
    assert_eq!(*error, ConfigError::PeerDiffers(id(0)));
}

#[test]
fn compacted_storage_opens_only_with_its_configuration_and_records() {
    let (mut group, [leader, follower, _]) =
        Group::elect(|config| config.tuning.trailing_slots = 0);
    let old = group.commit(leader, &["a"]);
    let applied = group.commit(leader, &["b"]);
    let first_record = group.members[leader].storage.load().unwrap().remove(0);
    group.node(leader).compact(applied);
    group.commit(leader, &["c", "d"]);
    let records = group.members[leader].storage.load().unwrap();
    assert!(records[0].number > 2);
    let [old, applied] = [old, applied].map(|index| Applied { group: group.identity(), index });
    assert!(open_error(config(leader), &records, applied).is_none());
    let with_leftover = [&[first_record], &records[..]].concat();
    assert!(open_error(config(leader), &with_leftover, applied).is_none());

    assert!(open_error(config(leader), &records, old).is_none(), "the peers have the state");
    for wrong in [config(follower), Config { mode: Mode::Explicit, ..config(leader) }] {
        assert_matches!(open_error(wrong, &records, applied), Some(Error::WrongStorage));
    }
    let other_founders = Config::new(id(leader), (0..5).map(id));
    assert!(open_error(other_founders, &records, applied).is_none(), "the log has the members");
    let damages: [fn(&mut Vec<StoredRecord>, usize); 3] = [
        |records, i| {
            records.remove(i);
        },
        |records, i| records.swap(i, i + 1),
        |records, i| records[i].data.truncate(2),
    ];
    for damage in damages {
        for i in 0..records.len() - 1 {
            let mut damaged = records.clone();
            damage(&mut damaged, i);
            let error = open_error(config(leader), &damaged, applied);
            assert_matches!(error, Some(Error::Storage(_)), "record {i}: {error:?}");
        }
    }
}

#[test]
fn sole_member_refuses_a_log_that_is_older_than_its_state() {
    let mut group = Group::new(|config| config.members = vec![config.me]);
    group.commit(0, &["a"]);
    let backup = group.members[0].storage.clone();
    let applied = group.commit(0, &["b"]);
    group.restart(0, applied);
    group.commit(0, &["c"]);
    group.members[0] = group.open(0, backup, applied);
    group.run(0);
    assert_matches!(group.members[0].error, Some(Error::StorageLost));
}

#[test]
fn older_copy_is_refused_for_good_but_the_original_is_not() {
    for role in 0..2 {
        let (mut group, members @ [leader, _, other]) = Group::elect(|_| {});
        let restored = members[role];
        let copy = group.members[restored].storage.clone();
        group.commit(leader, &["a"]);
        group.run(200);
        let original = group.members[restored].storage.clone();
        group.members[restored] = group.open(restored, copy, 0);
        group.run(500);
        assert_matches!(group.members[restored].error, Some(Error::StorageLost));
        group.isolate(restored);
        group.restart(restored, 0);
        group.run(0);
        assert_matches!(group.members[restored].error, Some(Error::StorageLost));

        group.heal();
        group.members[restored] = group.open(restored, original, 0);
        group.run(2000);
        let leader = group.leader_of(other);
        group.commit(leader, &["b"]);
        group.run(500);
        assert!(group.members.iter().all(|m| m.error.is_none() && m.commands() == ["a", "b"]));
    }
}

/// The copy's vote has committed a command, so the original must not vote without it.
#[test]
fn original_is_refused_too_if_the_copy_has_voted() {
    let (mut group, [leader, restored, other]) = Group::elect(|_| {});
    let original = group.members[restored].storage.clone();
    group.restart(restored, 0);
    group.run(200);
    group.isolate(other);
    group.commit(leader, &["a"]);
    group.members[restored] = group.open(restored, original, 0);
    group.run(500);
    assert_matches!(group.members[restored].error, Some(Error::StorageLost));
}

#[test]
fn state_of_another_group_is_refused_whether_it_is_behind_or_ahead() {
    let (mut group, [leader, follower, _]) = Group::elect(|_| {});
    let last = group.commit(leader, &["a", "b"]);
    let records = group.members[follower].storage.load().unwrap();
    let own = group.identity();
    let state = GroupIdentity(own.0 ^ 1);
    for index in [1, last, 300 << 16 | 1] {
        let error = open_error(config(follower), &records, Applied { group: state, index });
        assert_eq!(format!("{error:?}"), format!("{:?}", Some(Error::ForeignState { state, own })));
        assert!(open_error(config(follower), &records, Applied { group: own, index }).is_none());
    }
}

#[test]
fn new_node_with_the_state_of_another_group_stops_when_it_is_added() {
    let (mut group, [leader, ..]) = Group::elect(|_| {});
    let index = group.commit(leader, &["a"]);
    let (new, add) = group.join();
    let foreign = Applied { group: GroupIdentity(group.identity().0 ^ 1), index };
    let records = group.members[new].storage.load().unwrap();
    group.members[new].node = RawNode::open(config(new), records, foreign).unwrap();
    group.change(leader, add).unwrap();
    group.commit(leader, &["b"]);
    assert_matches!(group.members[new].error, Some(Error::ForeignState { .. }));
    assert!(group.members[new].commands().is_empty());
}

#[test]
fn node_with_another_origin_neither_joins_nor_starts_from_its_initial_state() {
    let with_origin = |config: &mut Config| config.origin = "the old database".into();
    let (mut group, [leader, ..]) = Group::elect(with_origin);
    group.commit(leader, &["a"]);
    group.configure = |_| {};
    let (new, add) = group.join();
    group.change(leader, add).unwrap();
    assert_matches!(group.members[new].error, Some(Error::OtherOrigin));
    assert!(group.members[new].commands().is_empty());

    group.configure = with_origin;
    group.restart(new, 0);
    group.run(500);
    assert_eq!(group.members[new].commands(), ["a"]);

    for member in [leader, new] {
        let records = group.members[member].storage.load().unwrap();
        let error = open_error(config(member), &records, Applied::NOTHING);
        assert_matches!(error, Some(Error::OtherOrigin));
    }
}
