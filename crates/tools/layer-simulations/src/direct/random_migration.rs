//! A migration whose chunks, freeze and concurrent writes come in a random order.

use bytes::Bytes;
use group_simulation::SavedState;
use protocol::Rng;
use shardkv::{Command, ConfigNum, Gid, MigratorCommand, Response, ShardId};
use simulator::event;

use super::{FetchedChunk, Harness, pending_migrations};
use crate::GroupMachine;

/// Whether the groups restart during a [`random_migration`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restarts {
    Never,
    /// Both groups are regularly restored from a snapshot.
    FromSnapshots,
}

/// Migrates a shard from group 1 to group 2 between calls of `write`, and asserts that it arrives
/// intact. Returns the final snapshots of the groups.
///
/// As with competing migrators, chunks are duplicated, delayed or lost, and the freeze comes at any
/// time.
pub fn random_migration<M: GroupMachine>(
    seed: u64,
    restarts: Restarts,
    mut write: impl FnMut(&mut Harness<M>),
) -> impl PartialEq + std::fmt::Debug {
    simulator::begin_run();
    let mut harness = Harness::new(1, &[1, 2]);
    for _ in 0..40 {
        write(&mut harness);
    }
    harness.begin_migration(0);
    event!("both groups adopt configuration 2, which assigns the shard to group 2");

    let mut rng = Rng::new(seed).fork(1);
    let mut fetched: Vec<FetchedChunk> = Vec::new();
    for round in 0..5_000 {
        match rng.below(8) {
            0..=2 => write(&mut harness),
            3 | 4 => {
                if let Some(offer) = harness.fetch(Gid(2)) {
                    let FetchedChunk { incoming, chunk } = &offer;
                    event!("group 1 offers a chunk from {:?} to {:?}", incoming.cursor, chunk.next);
                    fetched.push(offer);
                }
            }
            5 | 6 => {
                let random = fetched.get(rng.below(fetched.len() as u64) as usize);
                let chosen = if rng.chance(300) { random } else { fetched.last() };
                if let Some(chosen) = chosen {
                    install(&mut harness, chosen);
                }
            }
            _ if rng.chance(400) => freeze(&mut harness),
            _ => {}
        }

        if restarts == Restarts::FromSnapshots && round % 5 == 0 {
            restart_groups(&mut harness);
        }
        if harness.group(2).group().is_serving(ShardId(0)) {
            break;
        }
    }

    assert!(harness.group(2).group().is_serving(ShardId(0)), "complete migration: group 2 waits");
    harness.assert_exact_transfer(Gid(2), &fetched[0].incoming);
    for late in &fetched {
        let is_refused = install(&mut harness, late) == Response::Refused;
        simulator::assert_choice(
            is_refused,
            "a chunk of a shard that is already served is refused",
        );
    }
    harness.groups.values().map(SavedState::of).collect::<Vec<_>>()
}

fn freeze(harness: &mut Harness<impl GroupMachine>) {
    let freeze = MigratorCommand::Freeze { shard: ShardId(0), config: ConfigNum(2) };
    let response = harness.group(1).apply_shardkv(Command::Migrator(freeze));
    event!("group 1 gets the freeze: {response:?}");
    assert!(response == Response::Ok, "complete migration: the freeze has failed");
}

fn restart_groups<M: GroupMachine>(harness: &mut Harness<M>) {
    event!("both groups restart from a snapshot");
    for group in harness.groups.values_mut() {
        let snapshot = Bytes::from(group.snapshot().into_bytes());
        *group = paxosrsm::state_machine::restore::<M>(&snapshot).expect("a valid snapshot");
    }
}

/// Sends group 2 a chunk. One with the wrong cursor must change nothing.
fn install(harness: &mut Harness<impl GroupMachine>, fetched: &FetchedChunk) -> Response {
    let FetchedChunk { incoming, chunk } = fetched;
    let before = harness.group(2).clone();
    let is_at_cursor = pending_migrations(&before)
        .incoming
        .iter()
        .any(|current| current.cursor == incoming.cursor);

    let response = harness.install(Gid(2), incoming, chunk);
    event!("group 2 gets a chunk from {:?} to {:?}: {response:?}", incoming.cursor, chunk.next);
    if is_at_cursor {
        assert!(response == Response::Ok, "complete migration: the next chunk was not installed");
    } else {
        simulator::assert_same!(
            *harness.group(2),
            before,
            "exact transfer: a late chunk was installed"
        );
    }
    response
}
