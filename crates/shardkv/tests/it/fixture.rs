//! Test helpers that build commands.

use bytes::Bytes;
use paxosrsm::{ClientId, SeqNum, StateMachine};
use shardkv::{
    Command, Group, MiniTransaction, Op, OpResult, ParticipantCommand, Query, QueryResult,
    RequestOutcome, Response, ShardId, StartTimestamp, TxnId, Version,
};
use shardmaster::ExpiredClients;
pub use testkit::{b, direct::pending_migrations};

pub fn id(client: u64, seq: u64) -> TxnId {
    TxnId { client: ClientId::lowest(client), seq: SeqNum(seq) }
}

/// Builds a transaction without compares.
pub fn body(ops: &[(&str, Op)]) -> MiniTransaction {
    let ops = ops.iter().map(|(key, op)| (b(key), op.clone())).collect();
    MiniTransaction { compares: Vec::new(), ops }
}

/// Applies an `Exec` with `first_incomplete` 1, so that no record is discarded.
pub fn exec(group: &mut Group, id: TxnId, body: MiniTransaction) -> Response {
    group.apply(exec_command(id, 1, body))
}

pub fn exec_command(id: TxnId, first_incomplete: u64, body: MiniTransaction) -> Command {
    Command::Exec {
        leader_time: body.time_placeholder(),
        id,
        first_incomplete: SeqNum(first_incomplete),
        body,
        start: StartTimestamp(id.seq.0).into(),
    }
}

/// Builds a `Prepare` whose start timestamp is its sequence number.
pub fn prepare_command(id: TxnId, body: MiniTransaction, participants: &[u16]) -> Command {
    let participants = participants.iter().copied().map(ShardId).collect();
    Command::Participant(ParticipantCommand::Prepare {
        leader_time: body.time_placeholder(),
        id,
        first_incomplete: SeqNum(1),
        body,
        participants,
        start: StartTimestamp(id.seq.0).into(),
    })
}

pub fn append(key: &str, tail: &str) -> MiniTransaction {
    MiniTransaction::single(b(key), Op::Append(b(tail)))
}

pub fn expired(below: u64) -> ExpiredClients {
    ExpiredClients { below: ClientId::lowest(below) }
}

/// Returns the response to a single write that produced `version`.
pub fn written(version: u64) -> Response {
    committed(&[OpResult::Written(Version(version))])
}

pub fn committed(results: &[OpResult]) -> Response {
    Response::Outcome(RequestOutcome::Committed(results.to_vec()))
}

/// Reads `key` with a query.
pub fn value(group: &Group, key: &str) -> Option<Bytes> {
    match group.query(Query::Read(vec![b(key)])) {
        QueryResult::Read(mut read) => read.pop().and_then(|read| read.value),
        other => panic!("{key} cannot be read: {other:?}"),
    }
}
