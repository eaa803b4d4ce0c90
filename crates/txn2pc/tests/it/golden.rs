//! Golden bytes of the wire, log and snapshot formats, and the state machine conformance suite.
//!
//! Many samples use the number 300, because its encoding takes more than one byte.

use std::time::Duration;

use bytes::Bytes;
use layer_simulations::direct::{add_messages, pending_migrations};
use paxosrsm::{Metered, StateMachine, conformance, memory::Space};
use shardkv::{
    ClientId, ConfigNum, Gid, MigratorCommand, SeqNum, WrongGroup,
    layer::{ClosedRequests, SessionItem},
    transfer::TransferCursor,
};
use simulator::{Golden, b};
use table::{Timestamp, Write};
use txn2pc::{
    AbortReason, Command, Compare, Decision, EarlierRead, Expiry, MiniTransaction, OldestTxn, Op,
    OpResult, Participant, PreparedTxn, Query, QueryResult, ReadResult, Response, ShardId,
    StartTimestamp, Token, Version,
    commit::{StoredStatus, Vote},
    internals::ShardTxnsItem,
    layer::{Intent, Outcome, TxnStatus},
};

use crate::fixture::{
    Harness, append, body, exec, expire_below, id, migrator, prepare_command, write_command,
    write_done,
};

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
        AbortReason::CompareFailed { key: b("k"), version: Some(Version(300)) },
        AbortReason::CompareFailed { key: b("k"), version: None },
        AbortReason::TooLarge,
        AbortReason::NoSpace(protocol::NodeId(1)),
        AbortReason::NotANumber(b("k")),
        AbortReason::OutOfBounds(b("k")),
        AbortReason::StaleToken(b("k")),
        AbortReason::NoTime,
        AbortReason::Unreachable(ShardId(300)),
        AbortReason::Conflict(id(300, 5)),
        AbortReason::Preempted,
    ]
}

fn votes() -> Vec<Vote> {
    let yes = Vote::Yes(op_results());
    let committed = Vote::Committed(op_results());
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

fn items() -> Vec<ShardTxnsItem> {
    let participants = vec![ShardId(1), ShardId(300)];
    let finished = |outcome| StoredStatus::finished(outcome, participants.clone().into());
    let client = |status| {
        ShardTxnsItem::Session(SessionItem {
            client: ClientId::lowest(300),
            closed: ClosedRequests::below(SeqNum(2)),
            response: status,
        })
    };
    let intent = Intent {
        participants: participants.clone(),
        start_ts: StartTimestamp(300),
        writes: keyed(vec![
            Write::Set { value: b("v"), deadline: Some(Timestamp(300)) },
            Write::Append(b("v")),
            Write::Deadline(None),
            Write::Delete,
        ]),
        reads: vec![b("r")],
        results: op_results(),
    };

    vec![
        client(None),
        client(Some((SeqNum(5), StoredStatus::Prepared))),
        client(Some((SeqNum(5), finished(Outcome::Committed(op_results()))))),
        client(Some((SeqNum(5), finished(Outcome::Aborted(AbortReason::Preempted))))),
        ShardTxnsItem::Intent(id(300, 5), intent),
    ]
}

fn commands() -> Vec<Command> {
    let id = id(300, 5);
    let first_incomplete = SeqNum(2);
    let start = StartTimestamp(300).into();
    let shard = ShardId(1);
    let participants = vec![shard, ShardId(300)];
    let body = MiniTransaction { compares: keyed(compares()), ops: keyed(ops()) };
    let decision = Decision { id, shard, commit: true, participants: participants.clone() };
    let leader_time = Some(Timestamp(300));
    vec![
        Command::Exec { leader_time, id, first_incomplete, body: body.clone(), start },
        Command::Exec { leader_time: None, id, first_incomplete, body: append("k", "v"), start },
        Command::Prepare {
            leader_time,
            id,
            first_incomplete,
            body,
            participants: participants.clone(),
            start,
        },
        Command::Decide { decisions: vec![decision], can_wait: false },
        Command::ForceVote { id, first_incomplete: id.seq, shard, participants },
        Command::Forget(vec![(id, shard)]),
        Command::Shrink(1 << 20),
        write_command(id, "k", "v"),
        expire_below(7),
    ]
}

fn wrong_group() -> WrongGroup {
    WrongGroup { config: ConfigNum(300), previous_owner: Gid(2) }
}

fn responses() -> Vec<Response> {
    vec![
        Response::Outcome(Outcome::Committed(op_results())),
        Response::Outcome(Outcome::Aborted(AbortReason::Preempted)),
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
        Response::Refused,
        write_done(300),
    ]
}

fn all_queries() -> Vec<Query> {
    let shard = ShardId(1);
    vec![
        Query::Read(vec![b("k"), b("")]),
        Query::TxnStatus(id(300, 5), shard),
        Query::ReadForUpdate {
            id: id(300, 5),
            start: StartTimestamp(300).into(),
            keys: vec![b("k")],
        },
        Query::Validate(vec![EarlierRead { key: b("k"), exists: true, version: Version(300) }]),
        Query::Participants(id(300, 5)),
        Query::OrphanedTxns(Some((shard, id(300, 5)))),
        Query::PreparedTxns,
        Query::Time(shard),
        Query::OldestPrepared,
        shardkv::Query::Get(b("k")).into(),
    ]
}

fn query_results() -> Vec<QueryResult> {
    let shard = ShardId(1);
    let id = id(300, 5);
    let participants = vec![shard, ShardId(300)];
    let decision = Decision { id, shard, commit: true, participants: participants.clone() };
    let start_ts = StartTimestamp(300);
    let writes = vec![b("k")];
    let reads = vec![b("r")];
    let waiters = vec![id];
    let oldest =
        OldestTxn { id, participants: participants.clone(), age: Duration::from_secs(300) };
    let pending = PreparedTxn { id, start_ts, participants, writes, reads, waiters };
    vec![
        QueryResult::Read(read_results()),
        QueryResult::WrongGroup(wrong_group()),
        QueryResult::Blocked(id),
        QueryResult::TooLarge,
        QueryResult::TxnStatus(TxnStatus::Committed),
        QueryResult::Unchanged,
        QueryResult::Participants(None),
        QueryResult::Participants(Some(vec![shard, ShardId(300)])),
        QueryResult::OrphanedTxns(vec![decision]),
        QueryResult::ClockBehind(start_ts),
        QueryResult::PreparedTxns(vec![pending]),
        QueryResult::Time(Some(Timestamp(300))),
        QueryResult::OldestPrepared(Some(oldest)),
        shardkv::QueryResult::Value(None).into(),
    ]
}

fn check_commands(golden: &mut Golden) {
    golden.section("commands");
    let variants = simulator::variants!(Command:
        "exec" => Command::Exec { .. },
        "prepare" => Command::Prepare { .. },
        "decide" => Command::Decide { .. },
        "force vote" => Command::ForceVote { .. },
        "forget" => Command::Forget(_),
        "shrink" => Command::Shrink(_),
        "shardkv" => Command::Shardkv(_),
    );
    add_messages(golden, &commands(), variants);

    golden.section("responses");
    let variants = simulator::variants!(Response:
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
        "refused" => Response::Refused,
        "response shardkv" => Response::Shardkv(_),
    );
    add_messages(golden, &responses(), variants);
}

fn check_queries(golden: &mut Golden) {
    golden.section("queries");
    let variants = simulator::variants!(Query:
        "query read" => Query::Read(_),
        "query txn status" => Query::TxnStatus(..),
        "query read for update" => Query::ReadForUpdate { .. },
        "query validate" => Query::Validate(_),
        "query participants" => Query::Participants(_),
        "query orphaned txns" => Query::OrphanedTxns(_),
        "query time" => Query::Time(_),
        "query prepared txns" => Query::PreparedTxns,
        "query oldest prepared" => Query::OldestPrepared,
        "query shardkv" => Query::Shardkv(_),
    );
    add_messages(golden, &all_queries(), variants);

    golden.section("query results");
    let variants = simulator::variants!(QueryResult:
        "result read" => QueryResult::Read(_),
        "result wrong group" => QueryResult::WrongGroup(_),
        "result blocked" => QueryResult::Blocked(_),
        "result too large" => QueryResult::TooLarge,
        "result txn status" => QueryResult::TxnStatus(_),
        "result unchanged" => QueryResult::Unchanged,
        "result participants" => QueryResult::Participants(_),
        "result orphaned txns" => QueryResult::OrphanedTxns(_),
        "result clock behind" => QueryResult::ClockBehind(_),
        "result time" => QueryResult::Time(_),
        "result prepared txns" => QueryResult::PreparedTxns(_),
        "result oldest prepared" => QueryResult::OldestPrepared(_),
        "result shardkv" => QueryResult::Shardkv(_),
    );
    add_messages(golden, &query_results(), variants);
}

/// Returns two groups with one completed migration and one in progress, whose shard has a
/// prepared transaction.
fn mid_migration() -> Harness {
    let mut harness = Harness::new(4, &[1, 2]);
    let put = |key: &str| MiniTransaction::single(b(key), Op::Put(b("v")));
    exec(harness.group(1), id(300, 1), put("0k"));
    exec(harness.group(1), id(300, 2), put("2k"));
    exec(harness.group(1), id(301, 1), body(&[("2k", Op::Get)]));
    harness.group(1).apply(write_command(id(301, 2), "2w", "v"));
    harness.group(1).apply(expire_below(7));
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
    let mut golden = Golden::new("tests/golden/formats.txt");
    check_commands(&mut golden);
    check_queries(&mut golden);

    golden.section("all abort reasons and items of a migration");
    let mut nested = Vec::new();
    paxosrsm::state_machine::encode(&(abort_reasons(), items()), &mut nested);
    golden.add("nested", &nested);

    golden.section("snapshots of two groups during a migration");
    for (name, group) in
        ["old owner", "new owner"].into_iter().zip(mid_migration().groups.values_mut())
    {
        let snapshot = group.snapshot().into_bytes();
        assert_eq!(
            paxosrsm::state_machine::restore::<Participant>(&Bytes::from(snapshot.clone()))
                .as_ref(),
            Some(&*group)
        );
        golden.add(name, &snapshot);
    }
    golden.finish();
}

#[test]
fn participant_passes_state_machine_conformance_suite() {
    let shard = ShardId(2);
    let config = ConfigNum(3);
    let decision = Decision { id: id(300, 4), shard, commit: true, participants: vec![shard] };
    let mut script = commands();
    script.extend([
        Command::Decide { decisions: vec![decision], can_wait: false },
        expire_below(301),
    ]);
    script.extend([
        migrator(MigratorCommand::Freeze { shard, config }),
        migrator(MigratorCommand::Drop { shard, config }),
        migrator(MigratorCommand::FreeDropped { shard, config }),
    ]);

    let mut queries = all_queries();
    queries.extend([
        Query::Read(vec![b("2l")]),
        shardkv::Query::Chunk { shard, config, from: TransferCursor::Start }.into(),
    ]);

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
            Command::Exec { .. }
                | Command::Prepare { .. }
                | Command::Shardkv(shardkv::Command::Write(_))
        );
        assert_eq!(group.needed_space(&command) == Space::Headroom, adds_data, "{command:?}");
    }
}
