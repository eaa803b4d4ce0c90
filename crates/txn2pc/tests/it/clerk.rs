//! How the clerk repeats and splits the requests of transactions.
//!
//! A key's first digit is its shard, and `id(1, 2)` is request 2 of client 1.

use std::fmt::Debug;

use bytes::Bytes;
use paxosrsm::{Codec, RequestError, clerk::AttemptResult};
use shardkv::{
    Attempt, Clerk, ClientId, ConfigNum, Gid, RefusalReason, ShardMap, Step, WrongGroup,
};
use table::MAX_VALUE;
use testkit::b;
use txn2pc::{
    Command, MiniTransaction, Op, Query, QueryResult, Response, ShardId, ShardReply, ShardRequest,
    StartTimestamp, TxnId, TxnStart,
};

use crate::fixture::{Harness, append, body, exec_command, id, written};

/// Returns configuration 1: group 1 owns shards 0 and 2, and group 2 owns shards 1 and 3.
fn first_map() -> ShardMap {
    Harness::new(4, &[1, 2]).master.latest().clone()
}

/// Returns configuration 2, which reassigns shard 0 to group 2.
fn second_map() -> ShardMap {
    let mut harness = Harness::new(4, &[1, 2]);
    harness.assign(0, 2);
    harness.master.latest().clone()
}

/// Creates a clerk with `map` and client id 7.
fn clerk(map: ShardMap) -> Clerk {
    let mut clerk = Clerk::new(1);
    clerk.update_map(map);
    clerk.set_client_id(ClientId::lowest(7));
    clerk
}

fn update(key: &str) -> ShardRequest {
    ShardRequest::one_key(append(key, "v"), StartTimestamp(1))
}

fn expect_send(step: Step<impl Debug>) -> Attempt {
    match step {
        Step::Send(attempt) => attempt,
        other => panic!("nothing was sent: {other:?}"),
    }
}

fn id_and_first_incomplete(attempt: &Attempt) -> (TxnId, u64) {
    match Command::decode(&attempt.bytes) {
        Some(Command::Exec { id, first_incomplete, .. }) => (id, first_incomplete.0),
        other => panic!("expected an Exec: {other:?}"),
    }
}

fn replied(response: &Response) -> AttemptResult {
    AttemptResult::Done(response.to_bytes(), None)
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
fn expired_client_retries_only_if_nothing_was_applied() {
    let mut clerk = clerk(first_map());
    let (mut pending, _) = clerk.submit(update("0a"));
    let step = clerk.on_result(&mut pending, replied(&Response::ClientExpired));
    assert_eq!(step, Step::Register(Some(ClientId::lowest(7))));
    clerk.set_client_id(ClientId::lowest(8));
    assert_eq!(id_and_first_incomplete(&expect_send(clerk.step(&mut pending))).0, id(8, 2));
    // After a timeout the request may have been applied, so it must keep its id.
    let retry = expect_send(clerk.on_result(&mut pending, AttemptResult::NoReply));
    assert!(pending.may_have_applied());
    clerk.set_client_id(ClientId::lowest(9));
    assert_eq!(
        id_and_first_incomplete(&retry),
        id_and_first_incomplete(&expect_send(clerk.step(&mut pending)))
    );
    assert_eq!(
        clerk.on_result(&mut pending, replied(&Response::ClientExpired)),
        Step::OutcomeUnknown
    );
    let (_, step) = clerk.submit(update("0a"));
    assert_eq!(id_and_first_incomplete(&expect_send(step)), (id(9, 3), 3));
}

#[test]
fn first_incomplete_is_lowest_open_request() {
    let mut clerk = clerk(first_map());
    let (mut first, _) = clerk.submit(update("0a"));
    let (mut second, _) = clerk.submit(update("1a"));
    let (mut third, step) = clerk.submit(update("2a"));
    assert_eq!(id_and_first_incomplete(&expect_send(step)), (id(7, 3), 1));
    let mut retry = |clerk: &mut Clerk| {
        let busy = AttemptResult::Error(RequestError::Busy);
        id_and_first_incomplete(&expect_send(clerk.on_result(&mut third, busy)))
    };
    clerk.on_result(&mut first, replied(&written(1)));
    assert_eq!(retry(&mut clerk), (id(7, 3), 2));
    clerk.abandon(&mut second);
    assert_eq!(retry(&mut clerk), (id(7, 3), 3), "request 2 was abandoned");
}

/// A refusal does not rule out that an earlier attempt was applied.
#[test]
fn refusal_after_timeout_means_unknown_outcome() {
    let mut clerk = clerk(first_map());
    let large = MiniTransaction::single(b("0a"), Op::Put(Bytes::from(vec![0; MAX_VALUE + 1])));
    assert_eq!(
        clerk.submit(ShardRequest::one_key(large, StartTimestamp(1))).1,
        Step::Refused(RefusalReason::TooLarge)
    );
    for (result, reason) in [
        (AttemptResult::Error(RequestError::TooLarge), RefusalReason::TooLarge),
        (AttemptResult::Error(RequestError::Malformed), RefusalReason::Malformed),
        (replied(&Response::Refused), RefusalReason::Malformed),
        (AttemptResult::Done(b("nonsense"), None), RefusalReason::Malformed),
    ] {
        let (mut pending, _) = clerk.submit(update("0a"));
        assert_eq!(clerk.on_result(&mut pending, result.clone()), Step::Refused(reason));
        for timeout in [AttemptResult::NoReply, AttemptResult::Error(RequestError::OutcomeUnknown)]
        {
            let (mut pending, _) = clerk.submit(update("0a"));
            expect_send(clerk.on_result(&mut pending, timeout));
            assert_eq!(clerk.on_result(&mut pending, result.clone()), Step::OutcomeUnknown);
        }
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
    // A full session makes the clerk register a new client id.
    assert_eq!(
        clerk.on_result(&mut pending, replied(&Response::SessionFull)),
        Step::Register(Some(ClientId::lowest(7)))
    );
}

#[test]
fn blocked_read_is_retried_only_if_it_has_one_key() {
    let (mut clerk, blocked) = (clerk(first_map()), QueryResult::Blocked(id(9, 9)));
    let [one_key, two_keys] = [vec![b("0a")], vec![b("0a"), b("0b")]].map(|keys| {
        let (mut pending, _) =
            clerk.submit(ShardRequest::Query(vec![ShardId(0)], Query::Read(keys)));
        clerk.on_result(&mut pending, AttemptResult::Done(blocked.to_bytes(), None))
    });
    expect_send(one_key);
    assert_eq!(two_keys, Step::Done(ShardReply::QueryResult(blocked)));
}
