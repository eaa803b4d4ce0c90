//! Handing a shard over when its new owner dies, or when a group is replaced.

use layer_simulations::direct::{joining, members};
use paxosrsm::{Metered, StateMachine, memory::Space};
use shardkv::{Command, ConfigNum, Gid, Group, MigratorCommand, Response, ShardId};
use shardmaster::{Change, GroupIdentity, JoiningGroup, Members};

use crate::fixture::{Harness, append, b, id, value, write, write_command, written};

/// The freeze that group 2 would send next in [`half_migrated`].
const FREEZE: Command =
    Command::Migrator(MigratorCommand::Freeze { shard: ShardId(0), config: ConfigNum(2) });

/// Returns the groups `gids` and one shard, which group 2 has copied from group 1 but not frozen.
fn half_migrated(gids: &[u32]) -> Harness {
    let mut harness = Harness::new(1, gids);
    write(harness.group(1), id(1, 1), append("0k", "a"));
    harness.begin_migration(0);
    harness.copy_chunk();
    harness
}

fn leaving(gids: &[u32]) -> Change {
    Change::Leave { gids: gids.iter().copied().map(Gid).collect(), allow_empty: true }
}

#[test]
fn old_owner_keeps_shard_when_dead_group_leaves() {
    let mut harness = half_migrated(&[1, 2]);
    harness.change(leaving(&[2]));
    harness.migrate_without(&[2]);
    assert!(harness.overview().is_installed(ConfigNum(3)));
    assert_eq!(harness.group(1).apply(FREEZE), Response::Refused);
    assert_eq!(write(harness.group(1), id(1, 2), append("0k", "b")), written(2));
    // Group 2 comes back and drops its copy.
    harness.migrate();
    assert_eq!((harness.group(2).owned().count(), harness.group(2).former().count()), (0, 0));
}

#[test]
fn shard_skips_dead_group_which_can_join_again() {
    let mut harness = half_migrated(&[1, 2, 3]);
    harness.change(leaving(&[1, 2]));
    assert!(harness.reconfigure(Gid(1)));
    assert_eq!(harness.group(1).apply(FREEZE), Response::Refused);
    assert_eq!(write(harness.group(1), id(1, 2), append("0k", "b")), written(2));
    harness.migrate_without(&[2]);
    assert!(harness.overview().is_installed(ConfigNum(3)));
    assert_eq!(value(harness.group(3), "0k"), Some(b("ab")));
    // Group 2 restarts, still waiting for the shard from group 1, which is gone for good. Joining
    // again must end that wait.
    harness.change(joining(&[2]));
    harness.migrate_without(&[1]);
    assert_eq!(harness.group(2).owned().count(), 0, "group 2 has joined, but keeps its old copy");
    harness.assign(0, 2);
    harness.migrate_without(&[1]);
    assert_eq!(value(harness.group(2), "0k"), Some(b("ab")));
}

#[test]
fn frozen_shard_waits_for_its_new_owner() {
    let mut harness = half_migrated(&[1, 2]);
    assert_eq!(harness.group(1).apply(FREEZE), Response::Ok);
    harness.change(leaving(&[2]));
    harness.migrate_without(&[2]);
    assert!(harness.groups.values().all(|group| group.shard_for_key(b"0k").is_none()));
    assert_eq!(harness.overview().draining_groups(), [Gid(2)].into());
    harness.migrate();
    assert_eq!(value(harness.group(1), "0k"), Some(b("a")));
}

/// The old group 1 keeps running after a new one has joined with the same node ids.
#[test]
fn replaced_group_gets_no_configuration_and_cannot_report() {
    let mut harness = Harness::new(1, &[1, 2]);
    write(harness.group(1), id(1, 1), append("0k", "a"));
    let new = GroupIdentity(8);
    harness.change(leaving(&[1]));
    harness.migrate();
    let replacement = JoiningGroup { members: members(1), identity: new };
    harness.change(Change::Join([(Gid(1), replacement)].into()));
    harness.assign(0, 1);
    harness.migrate();
    assert_eq!(harness.group(1).map().num, ConfigNum(2));
    assert_eq!(harness.overview().installed.get(&Gid(1)), None);
    // Now the replacement takes the place of the old group 1.
    *harness.group(1) = Group::new(Gid(1));
    harness.members.insert(Gid(1), Members { identity: new, ..Members::default() });
    harness.migrate();
    assert_eq!(value(harness.group(1), "0k"), Some(b("a")));
}

/// A client that got `NoSpace` instead of `WrongGroup` would never look for the right group.
#[test]
fn full_group_redirects_writes_to_shards_that_it_does_not_serve() {
    let mut harness = Harness::new(1, &[1, 2]);
    harness.assign(0, 2);
    harness.migrate();
    let write = write_command(id(7, 1), 1, append("0a", "x"));
    assert_eq!(
        [1, 2].map(|gid| harness.group(gid).needed_space(&write)),
        [Space::None, Space::Headroom]
    );
}
