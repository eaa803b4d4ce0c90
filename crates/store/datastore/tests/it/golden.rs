//! Golden bytes of the wire, log and snapshot formats, and the state machine conformance suite.
//!
//! Many samples use the number 300, because its encoding takes more than one byte.

use std::time::Duration;

use datastore::{
    Change, Command, Entry, Expiry, KeyRange, Page, Projection, Put, Query, QueryResult, Response,
    RestoreId, RestoreMark, RestorePhase, Scan, Timestamp, Version, Write,
    internals::{
        BackupCommand, BackupId, BackupQuery, BackupReply, DeleteListed, ImageQuery, Inventory,
        RestoreCommand, RestoreStep, ShardCopy,
    },
    watch::{Changes, ChangesQuery},
};
use layer_simulations::direct::add_messages;
use paxosrsm::{Codec, Metered, StateMachine, conformance, memory::Space};
use shardkv::{
    ConfigNum, Gid, MigratorCommand, ShardId, WrongGroup,
    transfer::{TransferCursor, TransferItem},
};
use simulator::{Golden, b};
use txn2pc::Op;

use crate::fixture::{
    Harness, commit, exec, freeze, from_shardkv, id, prepare, put, restarted, write,
};

const BACKUP: BackupId = BackupId { number: 300, nonce: 5 };

const RESTORE: RestoreId = RestoreId { number: 300, nonce: 5 };

fn restore(step: RestoreStep) -> Command {
    Command::Restore(RestoreCommand { id: RESTORE, shards: vec![ShardId(1)], step })
}

fn marks() -> Vec<(ShardId, RestoreMark)> {
    let phases = [RestorePhase::Open, RestorePhase::Clearing, RestorePhase::Writing];
    (0..)
        .map(ShardId)
        .zip(phases.map(|phase| RestoreMark { id: RESTORE, phase, keys_of: RestoreId::default() }))
        .collect()
}

fn entry() -> Entry {
    Entry { value: b("v"), version: Version(300), deadline: Some(Timestamp(900)) }
}

fn change() -> Change {
    Change {
        key: b("k"),
        version: Version(300),
        write: Write::Set { value: b("v"), deadline: None },
    }
}

fn page() -> Page {
    Page { entries: vec![(b("k"), entry())], next: Some(b("n")) }
}

fn wrong_group() -> WrongGroup {
    WrongGroup { config: ConfigNum(300), previous_owner: Gid(2) }
}

fn backup_replies() -> Vec<BackupReply> {
    let shard = ShardId(1);
    let config = ConfigNum(300);
    let copy = |frozen_for| ShardCopy {
        shard,
        frozen_for,
        keys: 5,
        has_prepared: true,
        last_version: Version(300),
    };
    let copies = vec![copy(None), copy(Some((Gid(2), config)))];
    let incoming = vec![(shard, config)];
    vec![
        BackupReply::Inventory(Inventory { last_backup: BACKUP, copies, incoming }),
        BackupReply::Ok,
        BackupReply::Refused,
        BackupReply::Prepared(vec![(id(300), vec![shard, ShardId(300)])]),
        BackupReply::Committed(vec![id(300)]),
        BackupReply::Keys(page()),
    ]
}

fn commands() -> Vec<Command> {
    let shard = ShardId(1);
    vec![
        Command::Tick(Timestamp(300)),
        Command::Shrink(1 << 20),
        Command::DeleteExpired(vec![b("0k")]),
        Command::StartWatch(vec![shard, ShardId(300)]),
        Command::SkipVersions(vec![shard], Version(300)),
        Command::Backup(BackupCommand::Pause(BACKUP, Duration::new(1, 300))),
        Command::Backup(BackupCommand::Resume(BACKUP)),
        Command::Backup(BackupCommand::End(BACKUP)),
        exec((300, 0), &[("0k", Op::Put(b("v")))]),
        write(301, kvpaxos::Command::Append(b("0k"), b("v"))),
        restore(RestoreStep::Begin),
        restore(RestoreStep::Clear),
        restore(RestoreStep::Write(vec![Put {
            key: b("1k"),
            value: b("v"),
            deadline: Some(Timestamp(900)),
        }])),
        restore(RestoreStep::End),
        Command::DeleteListed(DeleteListed {
            keys: vec![(b("0k"), Version(300))],
            restarts_copies: true,
        }),
    ]
}

fn responses() -> Vec<Response> {
    vec![
        Response::Ok,
        Response::Refused,
        Response::WrongGroup(wrong_group()),
        Response::LastVersions(vec![(ShardId(1), Version(300))]),
        Response::Backup(BackupReply::Ok),
        Response::Paused,
        txn2pc::Response::Ok.into(),
        Response::Txn2pc(shardkv::Response::Ok.into()),
        Response::Marks(marks()),
        Response::Left { keys: vec![b("0k")], unserved: vec![ShardId(1)] },
    ]
}

fn queries() -> Vec<Query> {
    let shard = ShardId(1);
    let scan = |range, projection| Query::Scan(vec![shard], Scan { range, limit: 300, projection });
    let image = |query| Query::Backup(BackupQuery::Image { id: BACKUP, shard, query });
    let range = KeyRange::prefix("p");
    let after = vec![(shard, Version(300))];
    vec![
        scan(range.clone(), Projection::Keys),
        scan(KeyRange::default(), Projection::Values),
        Query::Changes(ChangesQuery { range, after, can_wait: true }),
        Query::Backup(BackupQuery::Inventory),
        image(ImageQuery::Prepared(id(300))),
        image(ImageQuery::Committed(vec![id(300)])),
        image(ImageQuery::Keys { start: b("k"), committed: [id(300)].into() }),
        txn2pc::Query::Read(vec![b("0l")]).into(),
        Query::Txn2pc(shardkv::Query::Get(b("0k")).into()),
        Query::Marks(vec![shard]),
        Query::IsClosed,
    ]
}

fn query_results() -> Vec<QueryResult> {
    let shard = ShardId(1);
    let changes = Changes {
        changes: vec![(shard, change())],
        examined: vec![(shard, Version(300))],
        moved: vec![ShardId(300)],
        is_partial: true,
        is_compacted: false,
    };
    let mut results = vec![
        QueryResult::Page(Page::default(), Vec::new()),
        QueryResult::Page(page(), vec![shard]),
        QueryResult::Changes(changes),
        QueryResult::WrongGroup(wrong_group()),
        QueryResult::Blocked(id(300)),
        txn2pc::QueryResult::Unchanged.into(),
        QueryResult::Txn2pc(shardkv::QueryResult::Value(None).into()),
    ];
    results.extend(backup_replies().into_iter().map(QueryResult::Backup));
    results.extend([QueryResult::Marks(marks()), QueryResult::Closed, QueryResult::Open]);
    results
}

fn check_commands(golden: &mut Golden) {
    golden.section("commands");
    let variants = simulator::variants!(Command:
        "tick" => Command::Tick(_),
        "shrink" => Command::Shrink(_),
        "delete expired" => Command::DeleteExpired(_),
        "start watch" => Command::StartWatch(_),
        "skip versions" => Command::SkipVersions(..),
        "pause" => Command::Backup(BackupCommand::Pause(..)),
        "resume" => Command::Backup(BackupCommand::Resume(_)),
        "end backup" => Command::Backup(BackupCommand::End(_)),
        "command of a lower layer" => Command::Txn2pc(_),
        "begin restore" => Command::Restore(RestoreCommand { step: RestoreStep::Begin, .. }),
        "clear" => Command::Restore(RestoreCommand { step: RestoreStep::Clear, .. }),
        "write restored" => Command::Restore(RestoreCommand { step: RestoreStep::Write(_), .. }),
        "end restore" => Command::Restore(RestoreCommand { step: RestoreStep::End, .. }),
        "delete listed" => Command::DeleteListed(_),
    );
    add_messages(golden, &commands(), variants);

    golden.section("responses");
    let variants = simulator::variants!(Response:
        "wrong group" => Response::WrongGroup(_),
        "ok" => Response::Ok,
        "refused" => Response::Refused,
        "clocks" => Response::LastVersions(_),
        "backup" => Response::Backup(_),
        "paused" => Response::Paused,
        "response of a lower layer" => Response::Txn2pc(_),
        "marks" => Response::Marks(_),
        "left" => Response::Left { .. },
    );
    add_messages(golden, &responses(), variants);
}

fn check_queries(golden: &mut Golden) {
    golden.section("queries");
    let variants = simulator::variants!(Query:
        "query scan" => Query::Scan(..),
        "query changes" => Query::Changes(_),
        "query inventory" => Query::Backup(BackupQuery::Inventory),
        "query image prepared" =>
            Query::Backup(BackupQuery::Image { query: ImageQuery::Prepared(..), .. }),
        "query image committed" =>
            Query::Backup(BackupQuery::Image { query: ImageQuery::Committed(..), .. }),
        "query image keys" =>
            Query::Backup(BackupQuery::Image { query: ImageQuery::Keys { .. }, .. }),
        "query of a lower layer" => Query::Txn2pc(_),
        "query marks" => Query::Marks(_),
        "query is closed" => Query::IsClosed,
    );
    add_messages(golden, &queries(), variants);

    golden.section("query results");
    let variants = simulator::variants!(QueryResult:
        "result page" => QueryResult::Page(..),
        "result wrong group" => QueryResult::WrongGroup(_),
        "result blocked" => QueryResult::Blocked(_),
        "result changes" => QueryResult::Changes(_),
        "result backup inventory" => QueryResult::Backup(BackupReply::Inventory(_)),
        "result backup ok" => QueryResult::Backup(BackupReply::Ok),
        "result backup refused" => QueryResult::Backup(BackupReply::Refused),
        "result backup prepared" => QueryResult::Backup(BackupReply::Prepared(_)),
        "result backup committed" => QueryResult::Backup(BackupReply::Committed(_)),
        "result backup keys" => QueryResult::Backup(BackupReply::Keys(_)),
        "result of a lower layer" => QueryResult::Txn2pc(_),
        "result marks" => QueryResult::Marks(_),
        "result closed" => QueryResult::Closed,
        "result open" => QueryResult::Open,
    );
    add_messages(golden, &query_results(), variants);
}

/// Returns two groups during the migration of a shard that has a deadline, a history and a lock.
fn mid_migration() -> Harness {
    let mut harness = Harness::new(2, &[1, 2]);
    put(harness.group(1), 1, "0k", "v");
    harness.group(1).apply(Command::StartWatch(vec![ShardId(0)]));
    let expiring = [("0e", Op::Put(b("v"))), ("0e", Op::Expire(Expiry::At(Timestamp(900))))];
    harness.group(1).apply(exec((2, 300), &expiring));
    harness.begin_migration(0);
    harness.copy_chunk();
    harness.group(1).apply(write(3, kvpaxos::Command::Delete(b("0k"))));
    harness.group(1).apply(prepare(4, &[("0l", Op::Put(b("v")))]));
    harness
}

#[test]
fn encodings_match_golden_bytes() {
    let mut golden = Golden::new("tests/golden/formats.txt");
    check_commands(&mut golden);
    check_queries(&mut golden);
    golden.section("snapshots of two groups during a migration");
    let mut harness = mid_migration();
    harness.group(2).apply(Command::Backup(BackupCommand::Pause(BACKUP, Duration::new(1, 300))));
    for (name, group) in ["old owner", "paused new owner"].iter().zip(harness.groups.values_mut()) {
        assert_eq!(restarted(group), *group);
        golden.add(name, &group.snapshot().into_bytes());
    }

    golden.section("a group that a restore has closed, and the last chunk of its shard");
    let mut harness = Harness::new(2, &[1, 2]);
    harness.group(2).apply(restore(RestoreStep::Begin));
    golden.add("closed group", &harness.group(2).snapshot().into_bytes());
    let mark = RestoreMark { id: RESTORE, phase: RestorePhase::Writing, keys_of: RESTORE };
    golden.add("mark in a chunk", &TransferItem::Metadata(mark.to_bytes()).to_bytes());
    golden.finish();
}

#[test]
fn store_passes_state_machine_conformance_suite() {
    let harness = mid_migration();
    let shard = ShardId(0);
    let config = harness.master.latest().num;

    let mut script = commands();
    script.extend([
        commit(4),
        Command::Tick(Timestamp(900)),
        Command::Shrink(300),
        freeze(config),
        from_shardkv(shardkv::Command::Migrator(MigratorCommand::Drop { shard, config })),
        from_shardkv(shardkv::Command::Migrator(MigratorCommand::FreeDropped { shard, config })),
    ]);

    let mut queries = queries();
    // The image of a backup is not in snapshots.
    queries.retain(|query| !matches!(query, Query::Backup(BackupQuery::Image { .. })));
    let after = vec![(shard, Version(1))];
    let from = TransferCursor::Start;
    queries.extend([
        Query::Scan(vec![shard], Scan::new(KeyRange::default())),
        Query::Changes(ChangesQuery { range: KeyRange::default(), after, can_wait: false }),
        Query::Txn2pc(shardkv::Query::Chunk { shard, config, from }.into()),
    ]);

    for group in harness.groups.values() {
        conformance::state_machine(|| group.clone(), &script, &queries);
    }
}

#[test]
fn only_commands_that_add_data_need_headroom() {
    let group = Harness::new(1, &[1]).group(1).clone();
    for command in commands() {
        let adds_data = matches!(
            command,
            Command::Txn2pc(_)
                | Command::Restore(RestoreCommand { step: RestoreStep::Write(_), .. })
        );
        assert_eq!(group.needed_space(&command) == Space::Headroom, adds_data, "{command:?}");
    }
}
