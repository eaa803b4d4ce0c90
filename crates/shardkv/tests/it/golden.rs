//! Golden bytes of the wire, log and snapshot formats, and the state machine conformance suite.
//!
//! Many samples use the number 300, because its encoding takes more than one byte.

use std::time::Duration;

use bytes::Bytes;
use kvpaxos::{
    Change,
    watch::{Changes, ChangesQuery},
};
use lockmgr::{StartTimestamp, Token};
use paxosrsm::{ClientId, SeqNum, StateMachine, conformance};
use sim::Golden;

use shardkv::{
    AbortReason, BackupCommand, BackupId, BackupQuery, BackupReply, Command, Compare, ConfigNum,
    Decision, Entry, Expiry, Gid, Group, GroupOverview, ImageQuery, IncomingShard, Intent,
    Inventory, KeyRange, MigratorCommand, MiniTransaction, Op, OpResult, Page, ParticipantCommand,
    PendingMigrations, PreparedTxn, Projection, Query, QueryResult, ReadResult, RequestOutcome,
    RequestRecord, Response, Scan, ShardCopy, ShardId, Timestamp, TransferChunk, TransferCursor,
    TransferItem, TxnStatus, Version, Vote, Write, WrongGroup,
};
use testkit::direct::{Harness, members};

use crate::fixture::{append, b, body, exec, expired, id, pending_migrations, prepare_command};

/// Pairs each item with the key `k`.
fn keyed<T>(items: Vec<T>) -> Vec<(Bytes, T)> {
    items.into_iter().map(|item| (b("k"), item)).collect()
}

fn compares() -> Vec<Compare> {
    vec![Compare::Version(Version(300)), Compare::Value(b("v")), Compare::Exists, Compare::Absent]
}

fn ops() -> Vec<Op> {
    let add = Op::Add { delta: -3, min: 0, max: 300 };
    let mut ops =
        vec![Op::Get, Op::Put(b("v")), Op::Append(b("v")), Op::Delete, add, Op::Token(Token(300))];
    let expiries = [Expiry::Never, Expiry::In(Duration::new(300, 5)), Expiry::At(Timestamp(300))];
    ops.extend(expiries.map(Op::Expire));
    ops
}

fn read_results() -> Vec<ReadResult> {
    let present = ReadResult { value: Some(b("v")), version: Version(300), deadline: None };
    vec![present, ReadResult { value: None, version: Version(3), deadline: None }]
}

fn op_results() -> Vec<OpResult> {
    let mut results: Vec<OpResult> = read_results().into_iter().map(OpResult::Read).collect();
    results.extend([OpResult::Written(Version(300)), OpResult::Deleted(true), OpResult::Sum(-3)]);
    results.extend([OpResult::Discarded, OpResult::DeadlineSet(true)]);
    results
}

fn abort_reasons() -> Vec<AbortReason> {
    vec![
        AbortReason::CompareFailed(b("k"), Some(Version(300))),
        AbortReason::CompareFailed(b("k"), None),
        AbortReason::TooLarge,
        AbortReason::NoSpace(protocol::NodeId(1)),
        AbortReason::NotANumber(b("k")),
        AbortReason::OutOfBounds(b("k")),
        AbortReason::StaleToken(b("k")),
        AbortReason::NoTime,
        AbortReason::Conflict(id(300, 5)),
        AbortReason::Preempted,
    ]
}

fn votes() -> Vec<Vote> {
    let (yes, committed) = (Vote::Yes(op_results()), Vote::Committed(op_results()));
    vec![
        yes,
        Vote::No(AbortReason::Preempted),
        committed,
        Vote::ClientExpired,
        Vote::Closed,
        Vote::WrongGroup,
    ]
}

fn statuses() -> Vec<TxnStatus> {
    vec![
        TxnStatus::Absent,
        TxnStatus::Prepared,
        TxnStatus::Committed,
        TxnStatus::Aborted,
        TxnStatus::ClientExpired,
        TxnStatus::Closed,
        TxnStatus::WrongGroup,
    ]
}

fn cursors() -> Vec<TransferCursor> {
    vec![
        TransferCursor::Start,
        TransferCursor::History(Version(5), Version(300)),
        TransferCursor::Keys(b("k"), Version(300)),
        TransferCursor::Changes(Version(300), Version(5)),
        TransferCursor::Sessions(ClientId::lowest(300), SeqNum(5)),
        TransferCursor::Intents(None),
        TransferCursor::Intents(Some(id(300, 5))),
        TransferCursor::End,
    ]
}

fn entry() -> Entry {
    Entry { value: b("v"), version: Version(300), deadline: Some(Timestamp(900)) }
}

fn change() -> Change {
    Change { key: b("k"), version: Version(300), write: Write::Set(b("v"), None) }
}

fn page() -> Page {
    Page { entries: keyed(vec![entry()]), next: Some(b("n")) }
}

const BACKUP: BackupId = BackupId { number: 300, nonce: 5 };

fn backup_replies() -> Vec<BackupReply> {
    let (shard, config) = (ShardId(1), ConfigNum(300));
    let copy = |frozen_for| ShardCopy {
        shard,
        frozen_for,
        keys: 5,
        has_prepared: true,
        clock: Version(300),
    };
    let (copies, incoming) =
        (vec![copy(None), copy(Some((Gid(2), config)))], vec![(shard, config)]);
    vec![
        BackupReply::Inventory(Inventory { last_backup: BACKUP, copies, incoming }),
        BackupReply::Ok,
        BackupReply::Refused,
        BackupReply::Prepared(vec![(id(300, 5), vec![shard, ShardId(300)])]),
        BackupReply::Committed(vec![id(300, 5)]),
        BackupReply::Keys(page()),
    ]
}

fn items() -> Vec<TransferItem> {
    let participants = vec![ShardId(1), ShardId(300)];
    let finished = |outcome| RequestRecord::finished(outcome, participants.clone());
    let client = |record| TransferItem::Session(ClientId::lowest(300), SeqNum(2), record);
    let intent = Intent {
        participants: participants.clone(),
        start_ts: StartTimestamp(300),
        writes: keyed(vec![
            Write::Set(b("v"), Some(Timestamp(300))),
            Write::Append(b("v")),
            Write::Deadline(None),
            Write::Delete,
        ]),
        reads: vec![b("r")],
        results: op_results(),
    };
    vec![
        TransferItem::Key(b("k"), entry()),
        TransferItem::Deleted(b("k")),
        client(None),
        client(Some((SeqNum(5), RequestRecord::Prepared))),
        client(Some((SeqNum(5), finished(RequestOutcome::Committed(op_results()))))),
        client(Some((SeqNum(5), finished(RequestOutcome::Aborted(AbortReason::Preempted))))),
        TransferItem::Intent(id(300, 5), intent),
        TransferItem::Clocks(Version(300), Version(5), Some(Version(3))),
        TransferItem::Change(change()),
    ]
}

fn chunk() -> TransferChunk {
    TransferChunk {
        items: items(),
        next: TransferCursor::End,
        is_caught_up: false,
        expired: expired(7),
    }
}

fn commands() -> Vec<Command> {
    let (id, first_incomplete, start) = (id(300, 5), SeqNum(2), StartTimestamp(300).into());
    let (shard, config) = (ShardId(1), ConfigNum(300));
    let participants = vec![shard, ShardId(300)];
    let body = MiniTransaction { compares: keyed(compares()), ops: keyed(ops()) };
    let decision = Decision { id, shard, commit: true, participants: participants.clone() };
    let leader_time = Some(Timestamp(300));
    let map = Harness::new(4, &[1, 2]).master.latest().clone();
    vec![
        Command::Exec { leader_time, id, first_incomplete, body: body.clone(), start },
        Command::Exec { leader_time: None, id, first_incomplete, body: append("k", "v"), start },
        Command::Participant(ParticipantCommand::Prepare {
            leader_time,
            id,
            first_incomplete,
            body,
            participants: participants.clone(),
            start,
        }),
        Command::Participant(ParticipantCommand::Decide {
            decisions: vec![decision],
            can_wait: false,
        }),
        Command::Participant(ParticipantCommand::Fence { id, shard, participants }),
        Command::Forget(vec![(id, shard)]),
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
        Command::Tick(Timestamp(300)),
        Command::Shrink(1 << 20),
        Command::StartWatch(vec![shard, ShardId(300)]),
        Command::SkipVersions(vec![shard], Version(300)),
        Command::Backup(BackupCommand::Pause(BACKUP, Duration::new(1, 300))),
        Command::Backup(BackupCommand::Resume(BACKUP)),
        Command::Backup(BackupCommand::End(BACKUP)),
    ]
}

fn wrong_group() -> WrongGroup {
    WrongGroup { config: ConfigNum(300), previous_owner: Gid(2) }
}

fn responses() -> Vec<Response> {
    vec![
        Response::Outcome(RequestOutcome::Committed(op_results())),
        Response::Outcome(RequestOutcome::Aborted(AbortReason::Preempted)),
        Response::WrongGroup(wrong_group()),
        Response::Blocked(id(300, 5)),
        Response::ClientExpired,
        Response::Closed,
        Response::Undecided,
        Response::ClockBehind(StartTimestamp(300)),
        Response::SessionFull,
        Response::Votes((1..).map(ShardId).zip(votes()).collect()),
        Response::TxnStatus(statuses()),
        Response::Ok,
        Response::ConfigNotReached,
        Response::Refused,
        Response::Clocks(vec![(ShardId(1), Version(300))]),
        Response::Backup(BackupReply::Ok),
        Response::Paused,
    ]
}

fn all_queries() -> Vec<Query> {
    let (shard, config) = (ShardId(1), ConfigNum(300));
    let scan = |range, projection| Query::Scan(vec![shard], Scan { range, limit: 300, projection });
    let image = |query| Query::Backup(BackupQuery::Image(BACKUP, shard, query));
    let (range, after) = (KeyRange::prefix("p"), vec![(1, Version(300))]);
    vec![
        Query::Read(vec![b("k"), b("")]),
        scan(range.clone(), Projection::Keys),
        scan(KeyRange::default(), Projection::Values),
        Query::TxnStatus(id(300, 5), shard),
        Query::Chunk { shard, config, from: TransferCursor::Start },
        Query::PendingMigrations,
        Query::Overview,
        Query::ReadForUpdate(id(300, 5), StartTimestamp(300).into(), vec![b("k")]),
        Query::Validate(vec![(b("k"), true, Version(300))]),
        Query::Participants(id(300, 5)),
        Query::OrphanedTxns(Some((shard, id(300, 5)))),
        Query::PreparedTxns,
        Query::LocalMap,
        Query::LocalStats,
        Query::Time(ShardId(1)),
        Query::Changes(ChangesQuery { range, after, can_wait: true }),
        Query::Backup(BackupQuery::Inventory),
        image(ImageQuery::Prepared(id(300, 5))),
        image(ImageQuery::Committed(vec![id(300, 5)])),
        image(ImageQuery::Keys(b("k"), [id(300, 5)].into())),
    ]
}

fn query_results() -> Vec<QueryResult> {
    let (shard, config, from, members) = (ShardId(1), ConfigNum(300), Gid(1), members(1));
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
        frozen: vec![(shard, config, from)],
        dropped: vec![(shard, config)],
        op_counts: vec![(shard, 300)],
    };
    let overview = GroupOverview { config, serving: vec![(shard, 300)] };
    let (id, participants) = (id(300, 5), vec![shard, ShardId(300)]);
    let decision = Decision { id, shard, commit: true, participants: participants.clone() };
    let (start_ts, writes, reads) = (StartTimestamp(300), vec![b("k")], vec![b("r")]);
    let waiters = vec![id];
    let pending = PreparedTxn { id, start_ts, participants, writes, reads, waiters };
    let changes = Changes {
        changes: vec![(1, change())],
        examined: vec![(1, Version(300))],
        moved: vec![300],
        is_partial: true,
        is_compacted: false,
    };
    let mut results = vec![
        QueryResult::Read(read_results()),
        QueryResult::Page(Page::default(), Vec::new()),
        QueryResult::Page(page(), vec![shard]),
        QueryResult::WrongGroup(wrong_group()),
        QueryResult::Blocked(id),
        QueryResult::TooLarge,
        QueryResult::TxnStatus(TxnStatus::Committed),
        QueryResult::Chunk(chunk()),
        QueryResult::ConfigNotReached,
        QueryResult::NoSuchShard,
        QueryResult::Superseded,
        QueryResult::PendingMigrations(Box::new(migrations)),
        QueryResult::Overview(overview),
        QueryResult::Unchanged,
        QueryResult::Participants(None),
        QueryResult::Participants(Some(vec![shard, ShardId(300)])),
        QueryResult::OrphanedTxns(vec![decision]),
        QueryResult::ClockBehind(start_ts),
        QueryResult::PreparedTxns(vec![pending]),
        QueryResult::Map(Box::default()),
        QueryResult::Time(Some(Timestamp(300))),
        QueryResult::Stats(shardkv::GroupStats {
            keys: 300,
            serving: 1,
            outgoing: 2,
            incoming: 3,
            frozen: 4,
            received: 5,
            oldest_prepared: Some(start_ts),
        }),
        QueryResult::Changes(changes),
    ];
    results.extend(backup_replies().into_iter().map(QueryResult::Backup));
    results
}

fn check_commands(golden: &mut Golden) {
    golden.section("commands");
    let variants = sim::variants!(Command:
        "exec" => Command::Exec { .. },
        "prepare" => Command::Participant(ParticipantCommand::Prepare { .. }),
        "decide" => Command::Participant(ParticipantCommand::Decide { .. }),
        "fence" => Command::Participant(ParticipantCommand::Fence { .. }),
        "forget" => Command::Forget(_),
        "reconfigure" => Command::Migrator(MigratorCommand::Reconfigure(_)),
        "expire clients" => Command::Migrator(MigratorCommand::ExpireClients(_)),
        "freeze" => Command::Migrator(MigratorCommand::Freeze { .. }),
        "install" => Command::Migrator(MigratorCommand::Install { .. }),
        "abandon" => Command::Migrator(MigratorCommand::Abandon { .. }),
        "start empty" => Command::Migrator(MigratorCommand::StartEmpty { .. }),
        "stop if behind" => Command::Migrator(MigratorCommand::StopIfBehind(_)),
        "drop" => Command::Migrator(MigratorCommand::Drop { .. }),
        "free dropped" => Command::Migrator(MigratorCommand::FreeDropped { .. }),
        "tick" => Command::Tick(_),
        "shrink" => Command::Shrink(_),
        "start watch" => Command::StartWatch(_),
        "skip versions" => Command::SkipVersions(..),
        "pause" => Command::Backup(BackupCommand::Pause(..)),
        "resume" => Command::Backup(BackupCommand::Resume(_)),
        "end backup" => Command::Backup(BackupCommand::End(_)),
    );
    golden.add_messages(&commands(), variants);
    golden.section("responses");
    let variants = sim::variants!(Response:
        "outcome" => Response::Outcome(_),
        "wrong group" => Response::WrongGroup(_),
        "blocked" => Response::Blocked(_),
        "client expired" => Response::ClientExpired,
        "closed" => Response::Closed,
        "undecided" => Response::Undecided,
        "clock behind" => Response::ClockBehind(_),
        "session full" => Response::SessionFull,
        "votes" => Response::Votes(_),
        "txn status" => Response::TxnStatus(_),
        "ok" => Response::Ok,
        "config not reached" => Response::ConfigNotReached,
        "refused" => Response::Refused,
        "clocks" => Response::Clocks(_),
        "backup" => Response::Backup(_),
        "paused" => Response::Paused,
    );
    golden.add_messages(&responses(), variants);
}

fn check_queries(golden: &mut Golden) {
    golden.section("queries");
    let variants = sim::variants!(Query:
        "query read" => Query::Read(_),
        "query scan" => Query::Scan(..),
        "query txn status" => Query::TxnStatus(..),
        "query chunk" => Query::Chunk { .. },
        "query pending migrations" => Query::PendingMigrations,
        "query overview" => Query::Overview,
        "query read for update" => Query::ReadForUpdate(..),
        "query validate" => Query::Validate(_),
        "query participants" => Query::Participants(_),
        "query orphaned txns" => Query::OrphanedTxns(_),
        "query local map" => Query::LocalMap,
        "query local stats" => Query::LocalStats,
        "query time" => Query::Time(_),
        "query prepared txns" => Query::PreparedTxns,
        "query changes" => Query::Changes(_),
        "query inventory" => Query::Backup(BackupQuery::Inventory),
        "query image prepared" => Query::Backup(BackupQuery::Image(.., ImageQuery::Prepared(..))),
        "query image committed" => Query::Backup(BackupQuery::Image(.., ImageQuery::Committed(..))),
        "query image keys" => Query::Backup(BackupQuery::Image(.., ImageQuery::Keys(..))),
    );
    golden.add_messages(&all_queries(), variants);
    golden.section("query results");
    let variants = sim::variants!(QueryResult:
        "result read" => QueryResult::Read(_),
        "result page" => QueryResult::Page(..),
        "result wrong group" => QueryResult::WrongGroup(_),
        "result blocked" => QueryResult::Blocked(_),
        "result too large" => QueryResult::TooLarge,
        "result txn status" => QueryResult::TxnStatus(_),
        "result chunk" => QueryResult::Chunk(_),
        "result config not reached" => QueryResult::ConfigNotReached,
        "result no such shard" => QueryResult::NoSuchShard,
        "result pending migrations" => QueryResult::PendingMigrations(_),
        "result superseded" => QueryResult::Superseded,
        "result overview" => QueryResult::Overview(_),
        "result unchanged" => QueryResult::Unchanged,
        "result participants" => QueryResult::Participants(_),
        "result orphaned txns" => QueryResult::OrphanedTxns(_),
        "result clock behind" => QueryResult::ClockBehind(_),
        "result map" => QueryResult::Map(_),
        "result stats" => QueryResult::Stats(_),
        "result time" => QueryResult::Time(_),
        "result prepared txns" => QueryResult::PreparedTxns(_),
        "result changes" => QueryResult::Changes(_),
        "result backup inventory" => QueryResult::Backup(BackupReply::Inventory(_)),
        "result backup ok" => QueryResult::Backup(BackupReply::Ok),
        "result backup refused" => QueryResult::Backup(BackupReply::Refused),
        "result backup prepared" => QueryResult::Backup(BackupReply::Prepared(_)),
        "result backup committed" => QueryResult::Backup(BackupReply::Committed(_)),
        "result backup keys" => QueryResult::Backup(BackupReply::Keys(_)),
    );
    golden.add_messages(&query_results(), variants);
}

/// Returns two groups with one completed migration and one in progress, whose shard has a
/// deadline and a history.
fn mid_migration() -> Harness {
    let mut harness = Harness::new(4, &[1, 2]);
    let put = |key: &str| MiniTransaction::single(b(key), Op::Put(b("v")));
    exec(harness.group(1), id(300, 1), put("0k"));
    exec(harness.group(1), id(300, 2), put("2k"));
    harness.group(1).apply(Command::StartWatch(vec![ShardId(2)]));
    let expiring = [("2e", Op::Put(b("v"))), ("2e", Op::Expire(Expiry::At(Timestamp(900))))];
    exec(harness.group(1), id(301, 1), body(&expiring));
    harness.group(1).apply(Command::Migrator(MigratorCommand::ExpireClients(expired(7))));
    harness.assign(0, 2);
    harness.finish_migrations();
    harness.begin_migration(2);
    harness.copy_chunk();
    exec(harness.group(1), id(300, 3), MiniTransaction::single(b("2k"), Op::Delete));
    harness.group(1).apply(prepare_command(id(300, 4), put("2l"), &[2]));
    assert_eq!(pending_migrations(harness.group(2)).incoming.len(), 1);
    harness
}

#[test]
fn encodings_match_golden_bytes() {
    let mut golden = Golden::new(env!("CARGO_MANIFEST_DIR"), "tests/golden/formats.txt");
    check_commands(&mut golden);
    check_queries(&mut golden);
    golden.section("all abort reasons and cursors");
    let mut nested = Vec::new();
    paxosrsm::state_machine::encode(&(abort_reasons(), cursors()), &mut nested);
    golden.add("nested", &nested);
    golden.section("snapshots of two groups during a migration");
    for (name, group) in
        ["old owner", "new owner"].into_iter().zip(mid_migration().groups.values_mut())
    {
        group.take_freed_bytes();
        let snapshot = group.snapshot().into_bytes();
        assert_eq!(Group::restore(&Bytes::from(snapshot.clone())).as_ref(), Some(&*group));
        golden.add(name, &snapshot);
    }
    golden.finish();
}

#[test]
fn group_passes_state_machine_conformance_suite() {
    let (shard, config) = (ShardId(2), ConfigNum(3));
    let decision = Decision { id: id(300, 4), shard, commit: true, participants: vec![shard] };
    let mut script = commands();
    script.extend([
        Command::Participant(ParticipantCommand::Decide {
            decisions: vec![decision],
            can_wait: false,
        }),
        Command::Migrator(MigratorCommand::ExpireClients(expired(301))),
    ]);
    script.extend([
        Command::Migrator(MigratorCommand::Freeze { shard, config }),
        Command::Migrator(MigratorCommand::Drop { shard, config }),
        Command::Migrator(MigratorCommand::FreeDropped { shard, config }),
    ]);
    let mut queries = all_queries();
    // The counters in these results are not replicated.
    queries.retain(|query| !matches!(query, Query::PendingMigrations | Query::LocalStats));
    // The image of a backup is not in snapshots.
    queries.retain(|query| !matches!(query, Query::Backup(BackupQuery::Image(..))));
    queries.extend([
        Query::Read(vec![b("2l")]),
        Query::Chunk { shard, config, from: TransferCursor::Start },
    ]);
    for group in mid_migration().groups.values() {
        conformance::state_machine(|| group.clone(), &script, &queries);
    }
}

#[test]
fn only_commands_that_add_data_need_space() {
    let group = Harness::new(1, &[1]).group(1).clone();
    for command in commands() {
        let adds_data = matches!(
            command,
            Command::Exec { .. }
                | Command::Participant(ParticipantCommand::Prepare { .. })
                | Command::Migrator(MigratorCommand::Install { .. })
        );
        assert_eq!(group.needs_space(&command), adds_data, "{command:?}");
    }
}
