//! Test helpers that build transactions and commands.

use bytes::Bytes;
use paxosrsm::StateMachine;
use shardkv::{ClientId, MigratorCommand, SeqNum, WriteRequest};
use shardmaster::ExpiredClients;
use simulator::b;
use txn2pc::{
    Command, MiniTransaction, Op, OpResult, Participant, Query, QueryResult, Response, ShardId,
    StartTimestamp, TxnId, Version, layer::Outcome,
};

pub type Harness = layer_simulations::direct::Harness<Participant>;

pub const fn id(client: u64, seq: u64) -> TxnId {
    TxnId { client: ClientId::lowest(client), seq: SeqNum(seq) }
}

/// Builds a transaction that applies `op` to each of `keys`.
pub fn on_each_key(keys: &[&str], op: Op) -> MiniTransaction {
    MiniTransaction {
        compares: Vec::new(),
        ops: keys.iter().map(|key| (b(key), op.clone())).collect(),
    }
}

/// Builds a transaction without compares.
pub fn body(ops: &[(&str, Op)]) -> MiniTransaction {
    let ops = ops.iter().map(|(key, op)| (b(key), op.clone())).collect();
    MiniTransaction { compares: Vec::new(), ops }
}

pub fn append(key: &str, tail: &str) -> MiniTransaction {
    MiniTransaction::single(b(key), Op::Append(b(tail)))
}

/// Applies an `Exec` with `first_incomplete` 1, so that no status is discarded.
pub fn exec(group: &mut Participant, id: TxnId, body: MiniTransaction) -> Response {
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
    Command::Prepare {
        leader_time: body.time_placeholder(),
        id,
        first_incomplete: SeqNum(1),
        body,
        participants,
        start: StartTimestamp(id.seq.0).into(),
    }
}

/// Returns the response to a single write that produced `version`.
pub fn written(version: u64) -> Response {
    committed(&[OpResult::Written(Version(version))])
}

pub fn committed(results: &[OpResult]) -> Response {
    Response::Outcome(Outcome::Committed(results.to_vec()))
}

/// Reads `key` with a query.
#[track_caller]
pub fn value(group: &Participant, key: &str) -> Option<Bytes> {
    match group.query(Query::Read(vec![b(key)])) {
        QueryResult::Read(mut read) => read.pop().and_then(|read| read.value),
        other => panic!("{key} cannot be read: {other:?}"),
    }
}

/// Builds a plain write of `shardkv` that appends to `key`.
pub fn write_command(id: TxnId, key: &str, tail: &str) -> Command {
    let op = kvpaxos::Command::Append(b(key), b(tail));
    shardkv::Command::Write(WriteRequest { id, first_incomplete: SeqNum(1), op }).into()
}

/// Returns the response to a plain write that produced `version`.
pub fn write_done(version: u64) -> Response {
    shardkv::Response::Done(kvpaxos::Response::Written(Version(version))).into()
}

pub fn migrator(command: MigratorCommand) -> Command {
    shardkv::Command::Migrator(command).into()
}

pub fn expire_below(client: u64) -> Command {
    migrator(MigratorCommand::ExpireClients(ExpiredClients { below: ClientId::lowest(client) }))
}

/// Expires `client` and all older clients in `group`.
pub fn expire(group: &mut Participant, client: ClientId) {
    group.apply(expire_below(client.number + 1));
}
