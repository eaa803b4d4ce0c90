//! Chunked shard transfer under concurrent writes.
//!
//! A key's first digit is its shard, and `id(1, 2)` is request 2 of client 1.

use std::assert_matches;

use bytes::Bytes;
use kvpaxos::{MAX_KEY, MAX_VALUE};
use layer_simulations::direct::{FetchedChunk, Restarts, joining, trace::describe_command};
use paxosrsm::{Service, StateMachine};
use protocol::Rng;
use shardmaster::Change;

use shardkv::layer::Fate;
use shardkv::{
    Command, ConfigNum, Expect, Gid, Group, MigratorCommand, Query, QueryResult, Response, ShardId,
    Version, WrongGroup,
    transfer::{TransferChunk, TransferCursor, TransferItem},
};
use table::{Entry, Write};

use crate::fixture::{
    Harness, Op, append, b, expired, id, pending_migrations, put, value, write, write_command,
    written,
};

/// Three clients that write at random, wherever the shard is served.
struct Writers {
    rng: Rng,
    /// Each client's last sequence number.
    seqs: [u64; 3],
    large: Bytes,
}

impl Writers {
    fn new(seed: u64) -> Self {
        let large = Bytes::from(vec![b'x'; 80_000]);
        Self { rng: Rng::new(seed), seqs: [0; 3], large }
    }

    /// Returns a random operation. The large values make the keys span several chunks.
    fn op(&mut self, key: Bytes) -> Op {
        match self.rng.below(8) {
            0 => Op::Cas { key, expect: Expect::Absent, value: b("first") },
            1 | 2 => Op::Delete(key),
            3 => Op::Append(key, b("+")),
            4 => Op::Put(key, b("small")),
            _ => {
                let size = self.rng.range(60_000, 80_000) as usize;
                Op::Put(key, self.large.slice(..size))
            }
        }
    }

    fn write(&mut self, harness: &mut Harness) {
        let key = b(&format!("0{}", self.rng.below(12)));
        let serving = harness.groups.values_mut().find(|group| group.shard_for_key(&key).is_some());
        let Some(group) = serving else { return };
        let client = self.rng.below(3) as usize;
        self.seqs[client] += 1;
        let seq = self.seqs[client];
        let id = id(client as u64 + 1, seq);
        let first_incomplete = seq - self.rng.below(seq.min(4));
        let command = write_command(id, first_incomplete, self.op(key));
        let response = group.apply(command.clone());
        simulator::event!("{} gets {}: {response:?}", group.gid(), describe_command(&command));
    }
}

fn random_migration(seed: u64, restarts: Restarts) -> impl PartialEq + std::fmt::Debug {
    let mut writers = Writers::new(seed);
    layer_simulations::direct::random_migration(seed, restarts, move |harness| {
        writers.write(harness);
    })
}

#[test]
fn at_most_one_group_serves_migrating_shard() {
    let mut harness = Harness::new(1, &[1, 2]);
    let wrong_group = |previous_owner| {
        let wrong_group = WrongGroup { config: ConfigNum(2), previous_owner: Gid(previous_owner) };
        Response::WrongGroup(wrong_group)
    };

    harness.assign(0, 2);
    assert!(harness.reconfigure(Gid(2)));
    assert!(harness.fetch(Gid(2)).is_none(), "the old owner has not reconfigured");
    let early =
        Command::Migrator(MigratorCommand::Freeze { shard: ShardId(0), config: ConfigNum(2) });
    assert_eq!(harness.group(1).apply(early), Response::ConfigNotReached);

    assert!(harness.reconfigure(Gid(1)));
    assert_eq!(write(harness.group(2), id(1, 1), append("0k", "x")), wrong_group(1));
    assert_eq!(write(harness.group(1), id(1, 1), append("0k", "x")), written(1));

    // The first chunk holds every key, so the old owner is frozen after it.
    assert!(harness.step_migration(Gid(2)));
    assert_eq!(write(harness.group(1), id(1, 2), append("0k", "x")), wrong_group(0));
    assert_eq!(write(harness.group(2), id(1, 2), append("0k", "x")), wrong_group(1));

    assert!(harness.step_migration(Gid(2)) && !harness.step_migration(Gid(2)));
    assert_eq!(write(harness.group(2), id(1, 2), append("0k", "x")), written(2));
}

#[test]
fn write_during_the_copy_is_tracked_and_reaches_the_new_owner() {
    let mut harness = Harness::new(1, &[1, 2]);
    harness.begin_migration(0);
    harness.copy_chunk();
    write(harness.group(1), id(1, 1), append("0k", "a"));
    harness.finish_migrations();
    assert_eq!(value(harness.group(2), "0k"), Some(b("a")));
}

#[test]
fn returning_shard_keeps_writes_and_sessions() {
    let mut harness = Harness::new(1, &[1, 2]);
    assert_eq!(write(harness.group(1), id(1, 1), append("0k", "a")), written(1));
    harness.assign(0, 2);
    harness.finish_migrations();
    assert_eq!(write(harness.group(2), id(1, 1), append("0k", "a")), written(1), "a duplicate");
    assert_eq!(write(harness.group(2), id(1, 2), append("0k", "b")), written(2));
    harness.assign(0, 1);
    harness.finish_migrations();
    assert_eq!(write(harness.group(1), id(1, 2), append("0k", "b")), written(2), "a duplicate");
    assert_eq!(value(harness.group(1), "0k"), Some(b("ab")));
    // The copy from the first migration is kept until it is dropped, and does not interfere.
    let former: Vec<ConfigNum> = harness.group(1).former().map(|former| former.config).collect();
    assert_eq!(former, [ConfigNum(2)]);
    harness.assign(0, 2);
    harness.finish_migrations();
    assert_eq!(value(harness.group(2), "0k"), Some(b("ab")));
}

#[test]
fn sessions_move_in_several_chunks() {
    let mut harness = Harness::new(1, &[1, 2]);
    let ids = (1..=5).flat_map(|client| {
        (1..=shardkv::Limits::DEFAULT.max_responses as u64).map(move |seq| id(client, seq))
    });
    let send_all = |group: &mut Group| {
        for (version, id) in (1..).zip(ids.clone()) {
            assert_eq!(write(group, id, append("0k", "x")), written(version));
        }
    };
    send_all(harness.group(1));
    harness.begin_migration(0);
    assert!(harness.step_migration(Gid(2)));
    for _ in 0..2 {
        assert_matches!(harness.copy_chunk().next, TransferCursor::Sessions(1..));
    }
    harness.finish_migrations();
    send_all(harness.group(2));
}

/// Applies `ops` as the requests of client 9, each of which closes the one before.
#[track_caller]
fn write_all(group: &mut Group, ops: impl IntoIterator<Item = Op>) {
    for (seq, op) in (1..).zip(ops) {
        assert_matches!(group.apply(write_command(id(9, seq), seq, op)), Response::Done(_));
    }
}

#[test]
fn unassigned_shards_are_kept_for_next_group() {
    let mut harness = Harness::new(4, &[1]);
    let keys = ["0k", "1k", "2k", "3k"];
    write_all(harness.group(1), keys.map(|key| put(key, "v")));
    // First the same group rejoins, then a different group joins.
    for next in [1, 2] {
        harness.change(Change::Leave { gids: [Gid(1)].into(), allow_empty: true });
        harness.finish_migrations();
        let kept =
            harness.group(1).former().filter(|former| former.copy.fate() != Fate::Dropped).count();
        assert_eq!((harness.group(1).owned().count(), kept), (0, 4), "owned and kept shards");
        harness.change(joining(&[next]));
        harness.finish_migrations();
        for key in keys {
            assert_eq!(value(harness.group(next), key), Some(b("v")));
        }
    }
}

/// The deletions overflow the change tracker while the copy is paused.
#[test]
fn transfer_restarts_after_too_many_deletions() {
    let mut harness = Harness::new(1, &[1, 2]);
    write(harness.group(1), id(1, 1), put("0old", "v"));
    harness.begin_migration(0);
    harness.copy_chunk();
    // Just over the limit of 65,536 deletions.
    let keys = (0..65 * 1024).map(|number| format!("0/{number}"));
    write_all(harness.group(1), keys.flat_map(|key| [put(&key, "x"), Op::Delete(b(&key))]));
    let FetchedChunk { incoming, chunk } = harness.fetch(Gid(2)).expect("a chunk");
    assert_eq!((chunk.items.len(), &chunk.next), (0, &TransferCursor::Start));
    assert_eq!(harness.install(Gid(2), &incoming, &chunk), Response::Ok);
    harness.finish_migrations();
    assert_eq!(value(harness.group(2), "0old"), Some(b("v")));
}

#[test]
fn client_expiry_migrates_with_shard() {
    let mut harness = Harness::new(1, &[1, 2]);
    write(harness.group(1), id(1, 1), append("0k", "x"));
    harness.group(1).apply(Command::Migrator(MigratorCommand::ExpireClients(expired(2))));
    harness.assign(0, 2);
    harness.finish_migrations();
    // The stored response is discarded, so only the expiry prevents a second append.
    assert_eq!(write(harness.group(2), id(1, 1), append("0k", "x")), Response::ClientExpired);
    assert_eq!(value(harness.group(2), "0k"), Some(b("x")));
    assert_eq!(pending_migrations(harness.group(2)).expired, expired(2));
}

#[test]
fn chunk_expires_clients_in_the_whole_group_and_revives_none() {
    for informed in [1, 2] {
        let mut harness = Harness::new(2, &[1, 2]);
        write(harness.group(2), id(1, 1), append("1k", "x"));
        harness
            .group(informed)
            .apply(Command::Migrator(MigratorCommand::ExpireClients(expired(2))));
        harness.assign(0, 2);
        harness.finish_migrations();
        assert_eq!(write(harness.group(2), id(1, 1), append("1k", "x")), Response::ClientExpired);
        let sessions = harness.group(2).shard_for_key(b"1k").expect("served").sessions();
        assert_eq!(sessions.iter().count(), 0, "the session of an expired client is kept");
    }
}

/// The client expires after the freeze, so its session is in the chunk that also has its expiry.
#[test]
fn client_that_expires_during_the_copy_is_refused_by_the_new_owner() {
    let mut harness = Harness::new(1, &[1, 2]);
    write(harness.group(1), id(1, 1), append("0k", "x"));
    harness.begin_migration(0);
    harness.step_migration(Gid(2));
    harness.group(1).apply(Command::Migrator(MigratorCommand::ExpireClients(expired(2))));
    harness.finish_migrations();
    assert_eq!(write(harness.group(2), id(1, 1), append("0k", "x")), Response::ClientExpired);
}

#[test]
fn last_changes_move_in_several_chunks_before_the_sessions() {
    let mut harness = Harness::new(1, &[1, 2]);
    harness.begin_migration(0);
    harness.copy_chunk();
    let large = "v".repeat(shardkv::Limits::DEFAULT.max_chunk_bytes / 2);
    write_all(harness.group(1), ["0a", "0b", "0c"].map(|key| put(key, &large)));
    let freeze = MigratorCommand::Freeze { shard: ShardId(0), config: ConfigNum(2) };
    harness.group(1).apply(Command::Migrator(freeze));
    let next = harness.copy_chunk().next;
    assert_matches!(next, TransferCursor::Changes { .. }, "changes are left behind at {next:?}");
    harness.finish_migrations();
    assert!(value(harness.group(2), "0c").is_some());
}

#[test]
fn dropped_shard_is_freed_in_batches() {
    let mut harness = Harness::new(1, &[1, 2]);
    write_all(harness.group(1), (0..2500).map(|number| put(&format!("0/{number}"), "x")));
    harness.assign(0, 2);
    harness.finish_migrations();

    let shard = ShardId(0);
    let config = ConfigNum(2);
    let group = harness.group(1);
    // Returns the number of keys left in the old copy, and whether it is dropped.
    let mut apply = |command| {
        assert_eq!(group.apply(command), Response::Ok);
        let query = Query::Chunk { shard, config, from: TransferCursor::Start };
        let is_dropped = group.query(query) == QueryResult::NoSuchShard;
        (group.former().next().map(|former| former.copy.shard.table().len()), is_dropped)
    };

    assert_eq!(
        apply(Command::Migrator(MigratorCommand::FreeDropped { shard, config })),
        (Some(2500), false),
        "not dropped yet"
    );

    assert_eq!(
        apply(Command::Migrator(MigratorCommand::Drop { shard, config })),
        (Some(2500), true)
    );

    let remaining = [(); 3]
        .map(|()| apply(Command::Migrator(MigratorCommand::FreeDropped { shard, config })).0);
    assert!(remaining[0] < Some(2500), "no key was freed");
    simulator::assert_choice(remaining == [Some(1500), Some(500), None], "a batch has 1,000 keys");
}

/// Returns a group that has copied one key of shard 0, and the cursor of the copy.
fn partly_copied_group() -> (Group, TransferCursor) {
    let mut harness = Harness::new(4, &[1, 2]);
    write(harness.group(1), id(1, 1), put("0a", "v"));
    harness.begin_migration(0);
    let chunk = harness.copy_chunk();
    (harness.groups.remove(&Gid(2)).expect("group 2"), chunk.next)
}

fn install(
    group: &mut Group,
    from: &TransferCursor,
    next: TransferCursor,
    items: Vec<TransferItem>,
) -> Response {
    let chunk = TransferChunk { items, next, expired: expired(2), ..TransferChunk::default() };
    group.apply(Command::Migrator(MigratorCommand::Install {
        shard: ShardId(0),
        config: ConfigNum(2),
        from: from.clone(),
        chunk,
    }))
}

fn key(key: &str, version: u64) -> TransferItem {
    item(b(key), b("v"), version)
}

fn item(key: Bytes, value: Bytes, version: u64) -> TransferItem {
    TransferItem::Key(key, Entry { value, version: Version(version), deadline: None })
}

fn deletion(key: &str, version: u64) -> TransferItem {
    let key = b(key);
    let version = Version(version);
    TransferItem::Change(table::Change { key, version, write: Write::Delete })
}

#[test]
fn invalid_chunk_is_refused_and_changes_nothing() {
    let (mut group, cursor) = partly_copied_group();
    let before = group.clone();
    let long = |size| Bytes::from(vec![b'0'; size]);

    let invalid = [
        key("1a", 2),
        item(long(MAX_KEY + 1), b("v"), 2),
        item(b("0b"), long(MAX_VALUE + 1), 2),
        key("0b", 0),
        key("0b", u64::MAX),
        TransferItem::Deleted(b("1a")),
        deletion("1a", 2),
        deletion("0b", 0),
        deletion("0b", u64::MAX),
        // This group keeps no attachment.
        TransferItem::Attachment(Bytes::new()),
        TransferItem::LastVersions {
            last_write: Version(0),
            last_deletion: Version(0),
            history_start: None,
        },
        // Below the version of a key in the same chunk.
        TransferItem::LastVersions {
            last_write: Version(1),
            last_deletion: Version(0),
            history_start: None,
        },
        TransferItem::LastVersions {
            last_write: Version(3),
            last_deletion: Version(4),
            history_start: None,
        },
        TransferItem::LastVersions {
            last_write: Version(u64::MAX),
            last_deletion: Version(0),
            history_start: None,
        },
    ];

    for (index, item) in invalid.into_iter().enumerate() {
        // The valid item before it must not be installed either.
        let response = install(&mut group, &cursor, TransferCursor::End, vec![key("0b", 2), item]);
        assert_eq!(response, Response::Refused, "case {index}");
        simulator::assert_same!(group, before, "case {index} changed something");
    }

    assert_eq!(
        install(&mut group, &cursor, TransferCursor::Start, vec![key("1a", 2)]),
        Response::Refused
    );
    simulator::assert_same!(group, before, "a refused restart discarded the copy");

    let valid = vec![
        key("0b", 2),
        TransferItem::LastVersions {
            last_write: Version(3),
            last_deletion: Version(3),
            history_start: None,
        },
    ];
    assert_eq!(install(&mut group, &cursor, TransferCursor::End, valid), Response::Ok);
    assert_eq!(value(&group, "0b"), Some(b("v")));
}

#[test]
fn replayed_migration_commands_change_nothing() {
    let mut harness = Harness::new(2, &[1, 2]);
    write(harness.group(1), id(1, 1), append("0k", "x"));
    let old = harness.master.latest().clone();
    harness.begin_migration(0);
    let shard = ShardId(0);
    let config = ConfigNum(2);

    // Record every command of the migration, and replay them at the end.
    let mut sent = vec![
        (2, Command::Migrator(MigratorCommand::Reconfigure(Box::new(old)))),
        (
            2,
            Command::Migrator(MigratorCommand::Reconfigure(Box::new(
                harness.master.latest().clone(),
            ))),
        ),
        (1, Command::Migrator(MigratorCommand::Freeze { shard, config })),
    ];
    while let Some(FetchedChunk { incoming, chunk }) = harness.fetch(Gid(2)) {
        let install = Command::Migrator(MigratorCommand::Install {
            shard,
            config,
            from: incoming.cursor,
            chunk,
        });
        sent.push((2, install));
        assert!(sent.len() < 100, "the copy never ends");
        assert!(harness.step_migration(Gid(2)));
    }

    for command in [
        Command::Migrator(MigratorCommand::Drop { shard, config }),
        Command::Migrator(MigratorCommand::FreeDropped { shard, config }),
    ] {
        sent.push((1, command.clone()));
        assert_eq!(harness.group(1).apply(command), Response::Ok);
    }

    let before = harness.groups.clone();
    for (gid, command) in sent {
        let name = describe_command(&command);
        let response = harness.group(gid).apply(command);
        assert_matches!(response, Response::Ok | Response::Refused, "{name}: {response:?}");
        simulator::assert_same!(harness.groups, before, "{name} has changed group {gid} again");
    }
    assert_eq!(value(harness.group(2), "0k"), Some(b("x")));
}

#[test]
fn migrators_install_configuration_and_free_old_copies() {
    let mut harness = Harness::new(4, &[1]);
    let keys = ["0k", "1k", "2k", "3k"];
    for key in keys {
        assert_eq!(write(harness.group(1), id(1, 1), append(key, key)), written(1));
    }
    harness.change(joining(&[2, 3]));
    harness.migrate();
    let map = harness.master.latest();
    for key in keys {
        let owner = map.owner(map.shard_of(key.as_bytes()));
        assert_eq!(value(&harness.groups[&owner], key), Some(b(key)));
    }
    assert!(harness.groups.values().all(|group| group.former().count() == 0));
    let result = harness.master.query(shardmaster::Query::Overview);
    assert_matches!(
        result,
        shardmaster::QueryResult::Overview(status) if status.is_installed(map.num)
    );
}

/// A deposed leader and its successor both read the first chunk, and the keys change in between.
/// Whichever is installed, the sender of the other may continue from its cursor.
#[test]
fn copy_is_exact_despite_chunks_read_at_different_versions() {
    for is_early_first in [true, false] {
        let mut harness = Harness::new(1, &[1, 2]);
        let large = Bytes::from(vec![b'x'; shardkv::Limits::DEFAULT.max_chunk_bytes / 3 - 1000]);
        let put = |key: &str| Op::Put(b(key), large.clone());
        for (seq, key) in (1..).zip(["0a", "0b", "0c", "0d", "0e", "0f"]) {
            write(harness.group(1), id(1, seq), put(key));
        }

        harness.begin_migration(0);
        let FetchedChunk { incoming, chunk: early } = harness.fetch(Gid(2)).expect("a chunk");
        write(harness.group(1), id(1, 7), Op::Delete(b("0a")));
        write(harness.group(1), id(1, 8), put("0bb"));
        let late = harness.fetch(Gid(2)).expect("a chunk").chunk;
        assert!(early.next == late.next && early.items != late.items, "{:?}", early.next);

        let [first, second] = if is_early_first { [early, late] } else { [late, early] };
        assert_eq!(harness.install(Gid(2), &incoming, &first), Response::Ok);
        let is_ok = harness.install(Gid(2), &incoming, &second) == Response::Ok;
        simulator::assert_choice(is_ok, "a chunk that ends at the copy's cursor gets Ok");

        // This also compares the two copies.
        harness.finish_migrations();
        assert!(harness.group(2).is_serving(ShardId(0)));
    }
}

#[test]
fn shard_arrives_intact_despite_writes_and_reordering() {
    simulator::seeds(25, |seed| {
        random_migration(seed, Restarts::Never);
    });
}

#[test]
fn restoring_snapshot_during_migration_changes_nothing() {
    simulator::seeds(3, |seed| {
        let found = random_migration(seed, Restarts::FromSnapshots);
        let expected = random_migration(seed, Restarts::Never);
        simulator::assert_same!(
            found,
            expected,
            "deterministic apply: restarts change how the groups end"
        );
    });
}
