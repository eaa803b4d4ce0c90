//! Golden bytes of the wire, log and snapshot formats, and the state machine conformance suite.
//!
//! Many samples use the number 300, because its encoding takes more than one byte.

use bytes::Bytes;
use layer_simulations::direct::{add_messages, members};
use paxosrsm::{ClientId, Metered, SeqNum, StateMachine, conformance, memory::Space};
use simulator::Golden;
use table::{Change, Entry, Timestamp, Write};

use shardkv::{
    CloseRequest, Command, ConfigNum, FrozenCopy, Gid, GroupOverview, GroupStats, IncomingShard,
    MigratorCommand, PendingMigrations, Query, QueryResult, Response, ShardId, Version, WrongGroup,
    layer::{ClosedRequests, SessionItem},
    transfer::{TransferChunk, TransferCursor, TransferItem},
};

use crate::fixture::{
    Harness, Op, append, b, expired, id, pending_migrations, put, write, write_command, written,
};

fn cursors() -> Vec<TransferCursor> {
    vec![
        TransferCursor::Start,
        TransferCursor::History { last_copied: Version(5), tracked_since: Version(300) },
        TransferCursor::Keys { next_key: b("k"), tracked_since: Version(300) },
        TransferCursor::Changes { last_change: Version(300), last_in_history: Version(5) },
        TransferCursor::Sessions(300),
        TransferCursor::Attachment(300),
        TransferCursor::End,
    ]
}

fn closed() -> ClosedRequests {
    ClosedRequests { below: SeqNum(4), except: [SeqNum(2)].into() }
}

fn items() -> Vec<TransferItem> {
    let version = Version(300);
    let entry = Entry { value: b("v"), version, deadline: Some(Timestamp(900)) };
    let session = |response| {
        TransferItem::Session(SessionItem {
            client: ClientId::lowest(300),
            closed: closed(),
            response,
        })
    };
    vec![
        TransferItem::Key(b("k"), entry),
        TransferItem::Deleted(b("k")),
        session(None),
        session(Some((SeqNum(5), kvpaxos::Response::Written(version)))),
        TransferItem::Attachment(b("a")),
        TransferItem::LastVersions {
            last_write: version,
            last_deletion: Version(5),
            history_start: Some(Version(3)),
        },
        TransferItem::Change(Change {
            key: b("k"),
            version,
            write: Write::Set { value: b("v"), deadline: None },
        }),
    ]
}

fn chunk() -> TransferChunk {
    TransferChunk {
        items: items(),
        next: TransferCursor::End,
        is_caught_up: false,
        expired: expired(7),
        top_layer: 2,
    }
}

fn commands() -> Vec<Command> {
    let shard = ShardId(1);
    let config = ConfigNum(300);
    let map = Harness::new(4, &[1, 2]).master.latest().clone();
    vec![
        write_command(id(300, 5), 2, append("k", "v")),
        Command::Migrator(MigratorCommand::Reconfigure(Box::new(map))),
        Command::Migrator(MigratorCommand::ExpireClients(expired(7))),
        Command::Migrator(MigratorCommand::Freeze { shard, config }),
        Command::Migrator(MigratorCommand::Install {
            shard,
            config,
            from: TransferCursor::Start,
            chunk: chunk(),
        }),
        Command::Migrator(MigratorCommand::Drop { shard, config }),
        Command::Migrator(MigratorCommand::FreeDropped { shard, config }),
        Command::Migrator(MigratorCommand::Abandon { shard, config }),
        Command::Migrator(MigratorCommand::StartEmpty { shard, config }),
        Command::Migrator(MigratorCommand::StopIfBehind(ConfigNum(1))),
        Command::Close(CloseRequest {
            client: ClientId::lowest(300),
            closed: closed(),
            shards: vec![shard],
        }),
        Command::Migrator(MigratorCommand::Reserve { shard, config, bytes: 900 }),
        Command::Migrator(MigratorCommand::FreezeWithin {
            shard,
            config,
            from: TransferCursor::Start,
            bytes: 900,
        }),
    ]
}

fn wrong_group() -> WrongGroup {
    WrongGroup { config: ConfigNum(300), previous_owner: Gid(2) }
}

fn responses() -> Vec<Response> {
    vec![
        written(300),
        Response::Done(kvpaxos::Response::Existed(true)),
        Response::Done(kvpaxos::Response::CompareFailed(Some(Version(300)))),
        Response::Done(kvpaxos::Response::TooLarge),
        Response::WrongGroup(wrong_group()),
        Response::ClientExpired,
        Response::Closed,
        Response::SessionFull,
        Response::Ok,
        Response::ConfigNotReached,
        Response::Refused,
    ]
}

fn all_queries() -> Vec<Query> {
    vec![
        Query::Get(b("k")),
        Query::Chunk { shard: ShardId(1), config: ConfigNum(300), from: TransferCursor::Start },
        Query::PendingMigrations,
        Query::Overview,
        Query::LocalMap,
        Query::LocalStats,
        Query::TopLayer,
        Query::Rest { shard: ShardId(1), config: ConfigNum(300), from: TransferCursor::Start },
        Query::Reserved(ShardId(1)),
    ]
}

fn query_results() -> Vec<QueryResult> {
    let shard = ShardId(1);
    let config = ConfigNum(300);
    let from = Gid(1);
    let members = members(1);
    let migrations = PendingMigrations {
        config,
        expired: expired(7),
        can_reconfigure: true,
        incoming: vec![IncomingShard {
            shard,
            config,
            from,
            members,
            cursor: TransferCursor::Start,
        }],
        frozen: vec![FrozenCopy { shard, config, to: from }],
        dropped: vec![(shard, config)],
        op_counts: vec![(shard, 300)],
    };
    let overview = GroupOverview { config, serving: vec![(shard, 300)] };
    let stats =
        GroupStats { keys: 300, serving: 1, outgoing: 2, incoming: 3, frozen: 4, received: 5 };

    vec![
        QueryResult::Value(None),
        QueryResult::Value(Some((b("v"), Version(300)))),
        QueryResult::WrongGroup(wrong_group()),
        QueryResult::Chunk(chunk()),
        QueryResult::ConfigNotReached,
        QueryResult::NoSuchShard,
        QueryResult::Skipped,
        QueryResult::PendingMigrations(Box::new(migrations)),
        QueryResult::Overview(overview),
        QueryResult::Map(Box::default()),
        QueryResult::Stats(stats),
        QueryResult::TopLayer(2),
        QueryResult::Rest(Some(900)),
        QueryResult::Reserved(900),
    ]
}

fn check_commands(golden: &mut Golden) {
    golden.section("commands");
    let variants = simulator::variants!(Command:
        "write" => Command::Write(_),
        "close" => Command::Close(_),
        "reconfigure" => Command::Migrator(MigratorCommand::Reconfigure(_)),
        "expire clients" => Command::Migrator(MigratorCommand::ExpireClients(_)),
        "freeze" => Command::Migrator(MigratorCommand::Freeze { .. }),
        "install" => Command::Migrator(MigratorCommand::Install { .. }),
        "abandon" => Command::Migrator(MigratorCommand::Abandon { .. }),
        "start empty" => Command::Migrator(MigratorCommand::StartEmpty { .. }),
        "stop if behind" => Command::Migrator(MigratorCommand::StopIfBehind(_)),
        "drop" => Command::Migrator(MigratorCommand::Drop { .. }),
        "free dropped" => Command::Migrator(MigratorCommand::FreeDropped { .. }),
        "reserve" => Command::Migrator(MigratorCommand::Reserve { .. }),
        "freeze within" => Command::Migrator(MigratorCommand::FreezeWithin { .. }),
    );
    add_messages(golden, &commands(), variants);

    golden.section("responses");
    let variants = simulator::variants!(Response:
        "done" => Response::Done(_),
        "wrong group" => Response::WrongGroup(_),
        "client expired" => Response::ClientExpired,
        "closed" => Response::Closed,
        "session full" => Response::SessionFull,
        "ok" => Response::Ok,
        "config not reached" => Response::ConfigNotReached,
        "refused" => Response::Refused,
    );
    add_messages(golden, &responses(), variants);
}

fn check_queries(golden: &mut Golden) {
    golden.section("queries");
    let variants = simulator::variants!(Query:
        "query get" => Query::Get(_),
        "query chunk" => Query::Chunk { .. },
        "query pending migrations" => Query::PendingMigrations,
        "query overview" => Query::Overview,
        "query local map" => Query::LocalMap,
        "query local stats" => Query::LocalStats,
        "query top layer" => Query::TopLayer,
        "query rest" => Query::Rest { .. },
        "query reserved" => Query::Reserved(_),
    );
    add_messages(golden, &all_queries(), variants);

    golden.section("query results");
    let variants = simulator::variants!(QueryResult:
        "result value" => QueryResult::Value(_),
        "result wrong group" => QueryResult::WrongGroup(_),
        "result chunk" => QueryResult::Chunk(_),
        "result config not reached" => QueryResult::ConfigNotReached,
        "result no such shard" => QueryResult::NoSuchShard,
        "result pending migrations" => QueryResult::PendingMigrations(_),
        "result skipped" => QueryResult::Skipped,
        "result overview" => QueryResult::Overview(_),
        "result map" => QueryResult::Map(_),
        "result stats" => QueryResult::Stats(_),
        "result top layer" => QueryResult::TopLayer(_),
        "result rest" => QueryResult::Rest(_),
        "result reserved" => QueryResult::Reserved(_),
    );
    add_messages(golden, &query_results(), variants);
}

/// Returns two groups with one completed migration and one in progress, whose shard has a
/// deadline and a history.
fn mid_migration() -> Harness {
    let mut harness = Harness::new(4, &[1, 2]);
    write(harness.group(1), id(300, 1), put("0k", "v"));
    write(harness.group(1), id(300, 2), put("2k", "v"));
    let served = harness.group(1).update_if_serving(ShardId(2), |shard| {
        shard.update_table(shardkv::layer::TableUpdate::StartHistory);
        shard.write(b"2e", &Write::Set { value: b("v"), deadline: Some(Timestamp(900)) });
    });
    assert_eq!(served, Ok(()));
    harness.group(1).apply(Command::Migrator(MigratorCommand::ExpireClients(expired(7))));
    harness.assign(0, 2);
    harness.finish_migrations();
    harness.begin_migration(2);
    harness.copy_chunk();
    write(harness.group(1), id(300, 3), Op::Delete(b("2k")));
    assert_eq!(pending_migrations(harness.group(2)).incoming.len(), 1);
    harness
}

#[test]
fn encodings_match_golden_bytes() {
    let mut golden = Golden::new("tests/golden/formats.txt");
    check_commands(&mut golden);
    check_queries(&mut golden);

    golden.section("all cursors");
    let mut nested = Vec::new();
    paxosrsm::state_machine::encode(&cursors(), &mut nested);
    golden.add("nested", &nested);

    golden.section("snapshots of two groups during a migration");
    for (name, group) in
        ["old owner", "new owner"].into_iter().zip(mid_migration().groups.values_mut())
    {
        let snapshot = group.snapshot().into_bytes();
        assert_eq!(
            paxosrsm::state_machine::restore(&Bytes::from(snapshot.clone())).as_ref(),
            Some(&*group)
        );
        golden.add(name, &snapshot);
    }

    // The old owner's log refuses a freeze by the size of the rest, so that figure is a format too.
    golden.section("the rest of a shard, and a group with a reservation");
    let mut harness = mid_migration();
    let IncomingShard { shard, config, .. } = pending_migrations(harness.group(2)).incoming[0];
    let from = TransferCursor::Changes { last_change: Version(2), last_in_history: Version(0) };
    write(harness.group(1), id(301, 1), put("2 changed", "v"));
    golden.add(
        "rest",
        &paxosrsm::Codec::to_bytes(&harness.group(1).query(Query::Rest { shard, config, from })),
    );
    harness.group(2).apply(Command::Migrator(MigratorCommand::Reserve {
        shard,
        config,
        bytes: 900,
    }));
    golden.add("reserved", &harness.group(2).snapshot().into_bytes());
    golden.finish();
}

#[test]
fn group_passes_state_machine_conformance_suite() {
    let shard = ShardId(2);
    let config = ConfigNum(3);
    let mut script = commands();
    script.extend([
        write_command(id(300, 4), 2, put("2l", "v")),
        Command::Migrator(MigratorCommand::ExpireClients(expired(301))),
        Command::Migrator(MigratorCommand::Freeze { shard, config }),
        Command::Migrator(MigratorCommand::Drop { shard, config }),
        Command::Migrator(MigratorCommand::FreeDropped { shard, config }),
    ]);
    let mut queries = all_queries();
    // The counters in these results are not replicated.
    queries.retain(|query| !matches!(query, Query::PendingMigrations | Query::LocalStats));
    queries
        .extend([Query::Get(b("2l")), Query::Chunk { shard, config, from: TransferCursor::Start }]);
    for group in mid_migration().groups.values() {
        conformance::state_machine(|| group.clone(), &script, &queries);
    }
}

#[test]
fn only_commands_that_add_data_need_headroom() {
    let group = Harness::new(1, &[1]).group(1).clone();
    for command in commands() {
        let adds_data = matches!(
            command,
            Command::Write(_) | Command::Migrator(MigratorCommand::Install { .. })
        );
        assert_eq!(group.needed_space(&command) == Space::Headroom, adds_data, "{command:?}");
    }
}
