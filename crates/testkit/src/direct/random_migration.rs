//! A migration whose chunks, freeze and concurrent writes come in a random order.

use bytes::Bytes;
use protocol::Rng;
use shardkv::{
    Command, ConfigNum, Gid, IncomingShard, MigratorCommand, Response, ShardId, TransferChunk,
};

use super::{Harness, pending_migrations};
use crate::GroupMachine;

/// Migrates a shard from group 1 to group 2 between calls of `write`, and asserts that it arrives
/// intact. Returns the final snapshots of the groups.
///
/// As with competing migrators, chunks are duplicated, delayed or lost, and the freeze comes at any
/// time. With `snapshots`, both groups are regularly restored from a snapshot.
pub fn random_migration<M: GroupMachine>(
    seed: u64,
    snapshots: bool,
    mut write: impl FnMut(&mut Harness<M>),
) -> Vec<Vec<u8>> {
    let mut harness = Harness::new(1, &[1, 2]);
    (0..40).for_each(|_| write(&mut harness));
    harness.begin_migration(0);
    let mut rng = Rng::new(seed).fork(1);
    let mut fetched: Vec<(IncomingShard, TransferChunk)> = Vec::new();
    for round in 0..5_000 {
        match rng.below(8) {
            0..=2 => write(&mut harness),
            3 | 4 => fetched.extend(harness.fetch(Gid(2))),
            5 | 6 => install_random_chunk(&mut harness, &fetched, &mut rng),
            _ if rng.chance(400) => {
                let freeze = Command::Migrator(MigratorCommand::Freeze {
                    shard: ShardId(0),
                    config: ConfigNum(2),
                });
                assert_eq!(harness.group(1).apply_shardkv(freeze), Response::Ok);
            }
            _ => {}
        }
        if snapshots && round % 5 == 0 {
            for group in harness.groups.values_mut() {
                let snapshot = Bytes::from(group.snapshot().into_bytes());
                *group = M::restore(&snapshot).expect("a valid snapshot");
            }
        }
        if harness.group(2).group().is_serving(ShardId(0)) {
            break;
        }
    }
    assert!(harness.group(2).group().is_serving(ShardId(0)), "the migration did not finish");
    let (old, new) = harness.old_and_new_copy(Gid(2), &fetched[0].0);
    assert!(old.debug_dump() == new.debug_dump(), "the copies differ");
    let before = harness.group(2).clone();
    for (incoming, chunk) in &fetched {
        assert_eq!(harness.install(Gid(2), incoming, chunk), Response::Refused);
    }
    assert!(*harness.group(2) == before, "a chunk was installed after the last");
    harness.groups.values().map(|group| group.snapshot().into_bytes()).collect()
}

/// Sends group 2 the latest chunk or a random earlier one. A chunk with the wrong cursor must
/// change nothing.
fn install_random_chunk(
    harness: &mut Harness<impl GroupMachine>,
    fetched: &[(IncomingShard, TransferChunk)],
    rng: &mut Rng,
) {
    let random = fetched.get(rng.below(fetched.len() as u64) as usize);
    let chosen = if rng.chance(300) { random } else { fetched.last() };
    let Some((incoming, chunk)) = chosen else { return };
    let before = harness.group(2).clone();
    let is_at_cursor = pending_migrations(&before)
        .incoming
        .iter()
        .any(|current| current.cursor == incoming.cursor);
    let response = harness.install(Gid(2), incoming, chunk);
    if is_at_cursor {
        assert_eq!(response, Response::Ok);
    } else {
        assert!(*harness.group(2) == before, "a late chunk was installed");
    }
}
