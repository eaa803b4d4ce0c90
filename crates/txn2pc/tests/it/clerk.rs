//! How the clerk repeats and splits the requests of transactions.
//!
//! A key's first digit is its shard, and `id(1, 2)` is request 2 of client 1.

use std::assert_matches;

use layer_simulations::direct::clerk::{clerk, expect_send, first_map, replied, second_map};
use paxosrsm::{Codec, RequestError, clerk::AttemptResult};
use shardkv::{
    ClientId, ConfigNum, Gid, WrongGroup,
    clerk::{Attempt, RefusalReason, Step},
};
use simulator::b;
use table::MAX_VALUE;
use txn2pc::{
    Command, Op, Query, QueryResult, Response, ShardId, StartTimestamp, TxnId,
    layer::{ShardReply, ShardRequest, TxnStart},
};

use crate::fixture::{append, body, exec_command, id, written};

fn update(key: &str) -> ShardRequest {
    ShardRequest::one_key(append(key, "v"), StartTimestamp(1))
}

fn id_and_first_incomplete(attempt: &Attempt) -> (TxnId, u64) {
    match Command::decode(&attempt.bytes) {
        Some(Command::Exec { id, first_incomplete, .. }) => (id, first_incomplete.0),
        other => panic!("expected an Exec: {other:?}"),
    }
}

/// Returns the `WrongGroup` reply of a group at configuration `config`. A `previous_owner` of 0
/// means none.
fn wrong_group(config: u64, previous_owner: u32) -> AttemptResult {
    let details = WrongGroup { config: ConfigNum(config), previous_owner: Gid(previous_owner) };
    replied(&Response::WrongGroup(details))
}

/// No group serves both shards until the migration ends, so the caller must split the request.
#[test]
fn request_split_by_migration_is_not_reported_as_not_applied() {
    let mut clerk = clerk(second_map());
    let command = exec_command(id(7, 1), 1, body(&[("0a", Op::Get), ("1a", Op::Get)]));
    let both = vec![ShardId(0), ShardId(1)];
    let (mut pending, step) = clerk.submit(ShardRequest::Command(both, command));
    assert_eq!(expect_send(step).gid, Gid(2));
    assert_eq!(expect_send(clerk.on_result(&mut pending, wrong_group(2, 1))).gid, Gid(1));
    expect_send(clerk.on_result(&mut pending, AttemptResult::NoReply));
    assert_eq!(clerk.on_result(&mut pending, wrong_group(2, 0)), Step::Split);
}

#[test]
fn update_of_an_expired_client_restarts_under_a_new_id() {
    let mut clerk = clerk(first_map());
    let (mut pending, _) = clerk.submit(update("0a"));
    let step = clerk.on_result(&mut pending, replied(&Response::ClientExpired));
    assert_eq!(step, Step::Register(Some(ClientId::lowest(7))));
    clerk.set_client_id(ClientId::lowest(8));
    assert_eq!(id_and_first_incomplete(&expect_send(clerk.step(&mut pending))).0, id(8, 2));
    expect_send(clerk.on_result(&mut pending, AttemptResult::NoReply));
    assert!(pending.may_have_applied(), "it must keep this id");
}

#[test]
fn each_attempt_carries_the_lowest_open_request() {
    let mut clerk = clerk(first_map());
    let (mut first, _) = clerk.submit(update("0a"));
    let (mut second, step) = clerk.submit(update("1a"));
    assert_eq!(id_and_first_incomplete(&expect_send(step)), (id(7, 2), 1));
    clerk.on_result(&mut first, replied(&written(1)));
    assert_eq!(id_and_first_incomplete(&expect_send(clerk.step(&mut second))), (id(7, 2), 2));
}

#[test]
fn oversized_or_refused_transaction_is_not_retried() {
    let mut clerk = clerk(first_map());
    let large = append("0a", &"v".repeat(MAX_VALUE + 1));
    let (_, step) = clerk.submit(ShardRequest::one_key(large, StartTimestamp(1)));
    assert_eq!(step, Step::Refused(RefusalReason::TooLarge));
    for result in [
        replied(&Response::Refused),
        AttemptResult::Done { bytes: b("nonsense"), leader_hint: None },
    ] {
        let (mut pending, _) = clerk.submit(update("0a"));
        assert_eq!(clerk.on_result(&mut pending, result), Step::Refused(RefusalReason::Malformed));
    }
}

#[test]
fn timestamp_changes_only_when_leader_refuses_it() {
    let start = TxnStart { timestamp: StartTimestamp(1), should_check: true };
    let refusal = replied(&Response::ClockBehind(StartTimestamp(9)));
    for (result, timestamp) in [(AttemptResult::Error(RequestError::Busy), 1), (refusal, 9)] {
        let mut clerk = clerk(first_map());
        let (mut pending, _) = clerk.submit(ShardRequest::one_key(append("0a", "v"), start));
        let retry = Command::decode(&expect_send(clerk.on_result(&mut pending, result)).bytes);
        let Some(Command::Exec { id: sent_id, start, .. }) = retry else { panic!("{retry:?}") };
        assert_eq!((sent_id, start), (id(7, 1), StartTimestamp(timestamp).into()));
    }
}

#[test]
fn blocked_command_is_retried_after_backoff() {
    let mut clerk = clerk(first_map());
    let (mut pending, step) = clerk.submit(update("0a"));
    let attempt = expect_send(step);
    let next = expect_send(clerk.on_result(&mut pending, replied(&Response::Blocked(id(9, 9)))));
    assert_eq!((next.to, &next.bytes), (attempt.to, &attempt.bytes));
    assert!(!next.delay.is_zero());
    let next = expect_send(clerk.on_result(&mut pending, replied(&Response::SessionFull)));
    assert_matches!(Codec::decode(&next.bytes), Some(shardkv::Command::Close(_)));
}

#[test]
fn blocked_read_is_retried_only_if_it_has_one_key() {
    let mut clerk = clerk(first_map());
    let blocked = QueryResult::Blocked(id(9, 9));
    let [one_key, two_keys] = [vec![b("0a")], vec![b("0a"), b("0b")]].map(|keys| {
        let (mut pending, _) =
            clerk.submit(ShardRequest::Query(vec![ShardId(0)], Query::Read(keys)));
        clerk.on_result(
            &mut pending,
            AttemptResult::Done { bytes: blocked.to_bytes(), leader_hint: None },
        )
    });
    expect_send(one_key);
    assert_eq!(two_keys, Step::Done(ShardReply::QueryResult(blocked)));
}
