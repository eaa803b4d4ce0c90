//! A shard moves only as far as its new owner has room, and is frozen only if all of it fits.

use bytes::Bytes;
use layer_simulations::direct::{drive, pending_migrations};
use paxosrsm::{ClusterVersion, Metered, StateMachine, memory::Space, state_machine::restore};
use protocol::Gid;
use shardkv::{
    Command, ConfigNum, Group, MigratorCommand, Query, QueryResult, Response, ShardId,
    layer::TableUpdate,
    migrator::{Migrator, MigratorReply, MigratorRequest},
    transfer::{TransferChunk, TransferCursor},
};

use crate::fixture::{Harness, id, put, write};

const SHARD: ShardId = ShardId(0);
const CONFIG: ConfigNum = ConfigNum(2);
const VALUE_BYTES: usize = 40_000;

/// Returns a migration whose copy has caught up.
fn copied() -> Harness {
    let mut harness = Harness::new(2, &[1, 2]);
    write(harness.group(1), id(1, 1), put("0", "v"));
    harness.begin_migration(0);
    assert!(harness.copy_chunk().is_caught_up);
    harness
}

/// Writes a key that fills a chunk, as a new client.
fn write_large(harness: &mut Harness, number: u64) {
    write(
        harness.group(1),
        id(100 + number, 1),
        put(&format!("0 {number}"), &"v".repeat(VALUE_BYTES)),
    );
}

fn cursor(harness: &mut Harness) -> TransferCursor {
    pending_migrations(harness.group(2)).incoming[0].cursor.clone()
}

fn rest(harness: &mut Harness) -> Option<u64> {
    let from = cursor(harness);
    let QueryResult::Rest(bytes) =
        harness.group(1).query(Query::Rest { shard: SHARD, config: CONFIG, from })
    else {
        panic!("another result")
    };
    bytes
}

fn freeze_within(harness: &mut Harness, bytes: u64) -> Response {
    let freeze = MigratorCommand::FreezeWithin {
        shard: SHARD,
        config: CONFIG,
        from: cursor(harness),
        bytes,
    };
    harness.group(1).apply(Command::Migrator(freeze))
}

fn reserve(group: &mut Group, bytes: u64) -> Response {
    group.apply(Command::Migrator(MigratorCommand::Reserve { shard: SHARD, config: CONFIG, bytes }))
}

/// Runs a new migrator of group 2 for some polls, as after a failover. Group 2 has room for `limit` bytes in all.
/// `intercept` sees each request first, and may answer it.
fn migrate(
    harness: &mut Harness,
    limit: u64,
    mut intercept: impl FnMut(&mut Harness, &MigratorRequest) -> Option<MigratorReply>,
) {
    let mut migrator = Migrator::new(Gid(2));
    for _ in 0..5 {
        drive(&mut migrator, |request| match request {
            MigratorRequest::AskForSpace(bytes)
                if harness.group(2).usage().memory_bytes() + bytes > limit =>
            {
                MigratorReply::Timeout
            }
            request => intercept(harness, &request).unwrap_or_else(|| harness.run(Gid(2), request)),
        });
    }
}

fn owners(harness: &mut Harness) -> [bool; 2] {
    [1, 2].map(|gid| harness.group(gid).is_serving(SHARD))
}

#[test]
fn freeze_is_refused_if_more_is_left_than_it_names() {
    let mut harness = copied();
    let bytes = rest(&mut harness).expect("a rest");
    // This write changes no key, but leaves a session.
    write(harness.group(1), id(2, 1), kvpaxos::Command::Delete(Bytes::from("0 missing")));
    assert_eq!(freeze_within(&mut harness, bytes), Response::Refused);
    assert_eq!(owners(&mut harness), [true, false]);

    write_large(&mut harness, 0);
    let bytes = rest(&mut harness).expect("a rest");
    assert_eq!(freeze_within(&mut harness, bytes), Response::Ok);
    assert_eq!(freeze_within(&mut harness, 0), Response::Ok, "a frozen shard stays so");

    let before = harness.group(2).usage().memory_bytes();
    harness.finish_migrations();
    assert!(harness.group(2).usage().memory_bytes() - before <= bytes);
}

#[test]
fn freeze_is_refused_if_the_copy_has_to_start_over() {
    let mut harness = copied();
    write_large(&mut harness, 0);
    let restart = harness
        .group(1)
        .update_if_serving(SHARD, |shard| shard.update_table(TableUpdate::RestartCopy));
    assert_eq!((restart, rest(&mut harness)), (Ok(0), None));
    assert_eq!(freeze_within(&mut harness, u64::MAX), Response::Refused);
}

#[test]
fn reservation_survives_a_restart_never_shrinks_and_ends_with_the_migration() {
    let mut harness = copied();
    for bytes in [900, 5] {
        assert_eq!(reserve(harness.group(2), bytes), Response::Ok);
    }
    let restarted: Group =
        restore(&harness.group(2).snapshot().into_bytes().into()).expect("a snapshot");
    assert_eq!(restarted.usage().reserved_bytes, 900);

    let mut abandoned = restarted;
    abandoned.apply(Command::Migrator(MigratorCommand::Abandon { shard: SHARD, config: CONFIG }));
    harness.finish_migrations();
    for group in [&mut abandoned, harness.group(2)] {
        assert_eq!((reserve(group, 900), group.usage().reserved_bytes), (Response::Refused, 0));
    }
}

#[test]
fn old_owner_serves_until_all_of_the_shard_fits() {
    const LIMIT: u64 = 30 * VALUE_BYTES as u64;
    for version in [ClusterVersion::V1, ClusterVersion::V2] {
        let mut harness = Harness { version, ..copied() };
        for number in 0..60 {
            write_large(&mut harness, number);
        }
        migrate(&mut harness, LIMIT, |_, _| None);
        assert_eq!(owners(&mut harness), [true, false]);
        assert!(harness.group(2).usage().memory_bytes() <= LIMIT);

        migrate(&mut harness, 3 * LIMIT, |_, _| None);
        assert_eq!(owners(&mut harness), [false, true]);
    }
}

#[test]
fn sessions_must_fit_too() {
    let mut harness = copied();
    for client in 2..2000 {
        write(harness.group(1), id(client, 1), put("0", "v"));
    }
    migrate(&mut harness, 100_000, |_, _| None);
    assert_eq!(owners(&mut harness), [true, false]);
}

#[test]
fn frozen_shard_arrives_at_a_full_group_after_a_failover() {
    let mut harness = copied();
    for number in 0..40 {
        write_large(&mut harness, number);
    }
    assert_eq!(freeze_within(&mut harness, u64::MAX), Response::Ok);
    migrate(&mut harness, 0, |_, _| None);
    assert_eq!(owners(&mut harness), [false, true]);
}

#[test]
fn writer_that_outruns_the_copy_does_not_stop_the_migration() {
    let mut harness = copied();
    let mut numbers = 0..;
    migrate(&mut harness, u64::MAX, |harness, request| {
        if matches!(
            request,
            MigratorRequest::RemoteQuery { .. } | MigratorRequest::RemoteCommand { .. }
        ) {
            for number in numbers.by_ref().take(2) {
                write_large(harness, number);
            }
        }
        None
    });
    assert_eq!(owners(&mut harness), [false, true]);
}

#[test]
fn old_owner_of_an_older_release_is_frozen_once_the_copy_has_caught_up() {
    let mut harness = copied();
    for number in 0..40 {
        write_large(&mut harness, number);
    }
    migrate(&mut harness, u64::MAX, |harness, request| match request {
        MigratorRequest::RemoteQuery { query: Query::Rest { .. }, .. } => {
            Some(MigratorReply::Unsupported)
        }
        MigratorRequest::RemoteCommand {
            command: Command::Migrator(MigratorCommand::FreezeWithin { .. }),
            ..
        } => {
            assert!(rest(harness) < Some(VALUE_BYTES as u64));
            Some(MigratorReply::Unsupported)
        }
        _ => None,
    });
    assert_eq!(owners(&mut harness), [false, true]);
}

#[test]
fn reservation_of_an_earlier_leader_is_used_although_it_has_filled_the_group() {
    for changes in [0, 40] {
        let mut harness = copied();
        for number in 0..changes {
            write_large(&mut harness, number);
        }
        let bytes = rest(&mut harness).expect("a rest");
        reserve(harness.group(2), bytes);
        migrate(&mut harness, 0, |_, _| None);
        assert_eq!(owners(&mut harness), [false, true]);
    }
}

#[test]
fn outgrown_reservation_needs_room_only_for_the_difference() {
    let mut harness = copied();
    for client in 2..2000 {
        write(harness.group(1), id(client, 1), put("0", "v"));
    }
    let bytes = rest(&mut harness).expect("a rest");
    reserve(harness.group(2), bytes / 4 * 3);

    migrate(&mut harness, bytes, |_, _| None);
    assert_eq!(owners(&mut harness), [true, false]);
    migrate(&mut harness, bytes / 2 * 3, |_, _| None);
    assert_eq!(owners(&mut harness), [false, true]);
}

#[test]
fn full_group_takes_the_chunks_that_shrink_its_copy() {
    let mut harness = copied();
    write(harness.group(1), id(1, 2), kvpaxos::Command::Delete(Bytes::from("0")));
    migrate(&mut harness, 0, |_, _| None);
    assert!(harness.group(2).owned().all(|(_, owned)| owned.shard.table().is_empty()));

    let restart = MigratorCommand::Install {
        shard: SHARD,
        config: CONFIG,
        from: TransferCursor::Keys { next_key: Bytes::new(), tracked_since: shardkv::Version(1) },
        chunk: TransferChunk::default(),
    };
    assert_eq!(harness.group(2).needed_space(&Command::Migrator(restart)), Space::None);
}
