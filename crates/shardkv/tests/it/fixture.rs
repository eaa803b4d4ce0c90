//! Test helpers that build commands.

use bytes::Bytes;
pub use kvpaxos::Command as Op;
pub use layer_simulations::direct::pending_migrations;
use paxosrsm::{ClientId, SeqNum, StateMachine};
use shardkv::{
    Command, Group, Query, QueryResult, Response, Version, WriteRequest,
    layer::{Attachment, RequestId},
};
use shardmaster::ExpiredClients;
pub use simulator::b;

pub type Harness = layer_simulations::direct::Harness<Group>;

pub fn id(client: u64, seq: u64) -> RequestId {
    RequestId { client: ClientId::lowest(client), seq: SeqNum(seq) }
}

/// Applies a write with `first_incomplete` 1, so that no stored response is discarded.
pub fn write(group: &mut Group<impl Attachment>, id: RequestId, op: Op) -> Response {
    group.apply(write_command(id, 1, op))
}

pub fn write_command(id: RequestId, first_incomplete: u64, op: Op) -> Command {
    Command::Write(WriteRequest { id, first_incomplete: SeqNum(first_incomplete), op })
}

pub fn put(key: &str, value: &str) -> Op {
    Op::Put(b(key), b(value))
}

pub fn append(key: &str, tail: &str) -> Op {
    Op::Append(b(key), b(tail))
}

pub fn expired(below: u64) -> ExpiredClients {
    ExpiredClients { below: ClientId::lowest(below) }
}

/// Returns the response to a write that produced `version`.
pub fn written(version: u64) -> Response {
    Response::Done(kvpaxos::Response::Written(Version(version)))
}

/// Reads `key` with a query.
#[track_caller]
pub fn value(group: &Group<impl Attachment>, key: &str) -> Option<Bytes> {
    match group.query(Query::Get(b(key))) {
        QueryResult::Value(found) => found.map(|(value, _)| value),
        other => panic!("{key} cannot be read: {other:?}"),
    }
}
