//! The clerk's handling of stale maps, migrations, leader changes and timeouts. A key's first digit
//! is its shard.

use std::{assert_matches, time::Duration};

use bytes::Bytes;
use kvpaxos::MAX_VALUE;
use layer_simulations::direct::{
    IDENTITY,
    clerk::{clerk, expect_send, first_map, replied, second_map},
    members,
};
use paxosrsm::{ClientId, Codec, RequestError, clerk::AttemptResult};
use protocol::NodeId;
use shardmaster::{GroupIdentity, Members, ShardId};

use shardkv::{
    ConfigNum, Get, Gid, Query, QueryResult, Response, SeqNum, WriteRequest, WrongGroup,
    clerk::{Attempt, Clerk, RefusalReason, Step},
    layer::{
        ClosedRequests, MAX_OPEN_REQUESTS, OpenRequests, ReplyKind, Request, RequestId, Route,
    },
};

use crate::fixture::{Harness, Op, b, id, written};

fn put(key: &str) -> WriteRequest {
    WriteRequest::new(Op::Put(b(key), b("v")))
}

/// A command of a higher layer for shards 0 and 1. Any reply but `WrongGroup` asks for a retry.
struct TwoShards;

impl Request for TwoShards {
    type Reply = ();

    fn route(&self) -> Route {
        Route::AllOf(vec![ShardId(0), ShardId(1)])
    }

    fn is_command(&self) -> bool {
        true
    }

    fn next_attempt(&mut self, _: &OpenRequests) -> Option<Bytes> {
        Some(b("command"))
    }

    fn on_reply(&mut self, bytes: &Bytes) -> Option<(ReplyKind, ())> {
        match Response::decode(bytes) {
            Some(Response::WrongGroup(hints)) => Some((ReplyKind::WrongGroup(hints), ())),
            _ => Some((ReplyKind::Retry, ())),
        }
    }
}

fn id_and_first_incomplete(attempt: &Attempt) -> (RequestId, u64) {
    let request = WriteRequest::decode(&attempt.bytes).expect("a write");
    (request.id, request.first_incomplete.0)
}

/// Returns the `WrongGroup` reply of a group at configuration `config`. A `previous_owner` of 0
/// means none.
fn wrong_group(config: u64, previous_owner: u32) -> AttemptResult {
    let details = WrongGroup { config: ConfigNum(config), previous_owner: Gid(previous_owner) };
    replied(&Response::WrongGroup(details))
}

#[test]
fn first_write_fetches_map_then_registers() {
    let mut clerk = Clerk::new(1);
    let (mut pending, step) = clerk.submit(put("0a"));
    assert_eq!(step, Step::FetchMap { newer_than: ConfigNum(0), delay: Duration::ZERO });
    clerk.update_map(first_map());
    assert_eq!(clerk.step(&mut pending), Step::Register(None));
    clerk.set_client_id(ClientId::lowest(7));
    let attempt = expect_send(clerk.step(&mut pending));
    assert_eq!((attempt.gid, attempt.delay, attempt.is_command), (Gid(1), Duration::ZERO, true));
    assert!(members(1).contains_key(&attempt.to));
    assert_eq!(id_and_first_incomplete(&attempt), (id(7, 1), 1));
    let step = clerk.on_result(&mut pending, replied(&written(1)));
    assert_eq!(step, Step::Done(written(1)));
    for map in [second_map(), first_map()] {
        clerk.update_map(map);
        assert_eq!(clerk.map().map(|map| map.num), Some(ConfigNum(2)), "older maps are ignored");
    }
}

#[test]
fn read_needs_no_client_id() {
    let mut clerk = Clerk::new(1);
    clerk.update_map(first_map());
    let (mut pending, step) = clerk.submit(Get(b("1a")));
    let attempt = expect_send(step);
    assert_eq!((attempt.gid, attempt.is_command), (Gid(2), false));
    assert_eq!(Query::decode(&attempt.bytes), Some(Query::Get(b("1a"))));
    assert_eq!(
        expect_send(clerk.on_result(&mut pending, AttemptResult::NoReply)).bytes,
        attempt.bytes
    );
    assert!(!pending.may_have_applied());
    let result =
        AttemptResult::Done { bytes: QueryResult::Value(None).to_bytes(), leader_hint: None };
    assert_eq!(clerk.on_result(&mut pending, result), Step::Done(QueryResult::Value(None)));
}

#[test]
fn leader_hint_is_followed_only_if_plausible() {
    let mut clerk = clerk(first_map());
    let (mut pending, step) = clerk.submit(put("0a"));
    let attempt = expect_send(step);
    let leader = members(1).into_keys().find(|node| *node != attempt.to).expect("a peer");
    let hint = |node| AttemptResult::Error(RequestError::NotLeader(Some(node)));
    let next = expect_send(clerk.on_result(&mut pending, hint(leader)));
    assert_eq!((next.to, &next.bytes), (leader, &attempt.bytes));
    let (_, step) = clerk.submit(put("2a"));
    assert_eq!(expect_send(step).to, leader, "later requests reuse the hint");
    // Hints that name a non-member or the refusing replica itself are ignored.
    let next = expect_send(clerk.on_result(&mut pending, hint(NodeId(99)))).to;
    assert!(next != leader && members(1).contains_key(&next));
    assert_ne!(expect_send(clerk.on_result(&mut pending, hint(next))).to, next);
    assert!(!pending.may_have_applied(), "every attempt was refused");
}

#[test]
fn new_members_are_learned_from_the_group_itself() {
    let mut clerk = clerk(first_map());
    let (mut pending, step) = clerk.submit(put("0a"));
    let first = expect_send(step);
    let reply =
        |identity| AttemptResult::Members(Members { identity, number: 3, addrs: members(9) });
    let next = expect_send(clerk.on_result(&mut pending, reply(GroupIdentity(8))));
    assert!(members(1).contains_key(&next.to), "another group with the same id is ignored");
    let next = expect_send(clerk.on_result(&mut pending, reply(IDENTITY)));
    assert!(members(9).contains_key(&next.to) && !pending.may_have_applied());
    assert_eq!((next.membership, next.bytes), (3, first.bytes));
}

#[test]
fn stale_map_is_refreshed_and_lagging_group_bypassed() {
    let mut clerk = clerk(first_map());
    let (mut pending, step) = clerk.submit(put("0a"));
    let attempt = expect_send(step);
    let step = clerk.on_result(&mut pending, wrong_group(2, 0));
    assert_matches!(step, Step::FetchMap { newer_than: ConfigNum(1), .. });
    clerk.update_map(second_map());
    let next = expect_send(clerk.step(&mut pending));
    assert_eq!((next.gid, &next.bytes), (Gid(2), &attempt.bytes));
    let retry = expect_send(clerk.on_result(&mut pending, wrong_group(1, 0)));
    assert_eq!((retry.gid, &retry.bytes), (Gid(1), &attempt.bytes), "the old owner still serves");
}

#[test]
fn request_goes_to_old_owner_during_migration() {
    let mut clerk = clerk(second_map());
    let (mut pending, step) = clerk.submit(put("0a"));
    let attempt = expect_send(step);
    assert_eq!(attempt.gid, Gid(2));

    let redirected = expect_send(clerk.on_result(&mut pending, wrong_group(2, 1)));
    assert_eq!((redirected.gid, redirected.delay), (Gid(1), Duration::ZERO));
    assert_eq!(redirected.bytes, attempt.bytes);
    let (_, step) = clerk.submit(put("0b"));
    assert_eq!(expect_send(step).gid, Gid(1), "later requests reuse the redirect");

    // The old owner has frozen the shard.
    assert_eq!(expect_send(clerk.on_result(&mut pending, wrong_group(2, 0))).gid, Gid(2));

    let redirects = (1..100).find(|_| {
        let next = expect_send(clerk.on_result(&mut pending, wrong_group(2, 1)));
        if next.gid == Gid(1) {
            assert_eq!(expect_send(clerk.on_result(&mut pending, wrong_group(2, 0))).gid, Gid(2));
        } else {
            assert!(!next.delay.is_zero(), "the clerk polls the new owner without a delay");
        }
        next.gid == Gid(2)
    });
    simulator::assert_choice(
        redirects == Some(8),
        "a clerk waits at the new owner after 8 redirects",
    );
}

/// The reply names group 9 as the old owner, but that group is not in the map.
#[test]
fn redirect_to_removed_group_is_ignored() {
    let mut clerk = clerk(second_map());
    let (mut pending, step) = clerk.submit(put("0a"));
    assert_eq!(expect_send(step).gid, Gid(2));
    for _ in 0..20 {
        assert_eq!(expect_send(clerk.on_result(&mut pending, wrong_group(2, 9))).gid, Gid(2));
    }
    assert_eq!(clerk.on_result(&mut pending, replied(&written(1))), Step::Done(written(1)));
}

/// No group serves both shards until the migration ends, so the caller must split the request.
#[test]
fn request_split_by_migration_is_not_reported_as_not_applied() {
    let mut clerk = clerk(second_map());
    let (mut pending, step) = clerk.submit(TwoShards);
    assert_eq!(expect_send(step).gid, Gid(2));
    assert_eq!(expect_send(clerk.on_result(&mut pending, wrong_group(2, 1))).gid, Gid(1));
    expect_send(clerk.on_result(&mut pending, AttemptResult::NoReply));
    assert_eq!(clerk.on_result(&mut pending, wrong_group(2, 0)), Step::Split);
}

#[test]
fn unreachable_group_causes_refresh_of_map() {
    let mut clerk = clerk(second_map());
    let (mut pending, mut step) = clerk.submit(put("1a"));
    let mut tried = Vec::new();
    while let Step::Send(attempt) = &step
        && tried.len() < 100
    {
        tried.push(attempt.to.0);
        step = clerk.on_result(&mut pending, AttemptResult::Unreachable);
    }
    tried.sort_unstable();
    simulator::assert_choice(
        tried == [21, 21, 22, 22, 23, 23],
        "a clerk first tries each replica twice",
    );
    assert_matches!(step, Step::FetchMap { newer_than: ConfigNum(2), .. });
    assert!(!pending.may_have_applied());
}

/// The shard was assigned to the groups 1, 2 and 3 in turn. Group 3 is dead.
#[test]
fn request_goes_back_through_earlier_owners() {
    let mut harness = Harness::new(1, &[1, 2, 3]);
    for gid in 2..=3 {
        harness.assign(0, gid);
    }
    let mut clerk = clerk(harness.master.latest().clone());
    let (mut pending, _) = clerk.submit(put("0a"));
    let mut next = |result| expect_send(clerk.on_result(&mut pending, result)).gid.0;
    assert_eq!([(); 3].map(|()| next(AttemptResult::Unreachable)), [3, 3, 2]);
    assert_eq!([(); 2].map(|()| next(wrong_group(3, 0))), [1, 3]);
}

#[test]
fn old_owner_is_tried_after_request_ran_out_of_time() {
    let mut clerk = clerk(second_map());
    let (mut pending, _) = clerk.submit(Get(b("0a")));
    assert_eq!(expect_send(clerk.on_result(&mut pending, AttemptResult::NoReply)).gid, Gid(2));
    clerk.on_deadline(&pending);
    let (_, step) = clerk.submit(Get(b("0a")));
    assert_eq!(expect_send(step).gid, Gid(1));
}

#[test]
fn request_to_dead_group_is_split_between_old_owners() {
    let mut harness = Harness::new(2, &[1, 2, 3]);
    for shard in 0..2 {
        harness.assign(shard, 3);
    }
    let mut clerk = clerk(harness.master.latest().clone());
    let (mut concurrent, _) = clerk.submit(TwoShards);
    let (mut pending, mut step) = clerk.submit(TwoShards);
    for _ in 0..3 {
        assert_eq!(expect_send(clerk.step(&mut pending)).gid, Gid(3));
        step = clerk.on_result(&mut pending, AttemptResult::Unreachable);
    }
    assert_eq!(step, Step::Split);
    assert_eq!(clerk.step(&mut concurrent), step, "another request must not undo the redirects");
    for (key, gid) in [("0a", Gid(1)), ("1a", Gid(2))] {
        let (_, step) = clerk.submit(Get(b(key)));
        assert_eq!(expect_send(step).gid, gid);
    }
}

#[test]
fn expired_client_retries_only_if_nothing_was_applied() {
    let mut clerk = clerk(first_map());
    let (mut pending, _) = clerk.submit(put("0a"));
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

    let (_, step) = clerk.submit(put("0a"));
    assert_eq!(id_and_first_incomplete(&expect_send(step)), (id(9, 3), 3));
}

#[test]
fn first_incomplete_is_lowest_open_request() {
    let mut clerk = clerk(first_map());
    let (mut first, _) = clerk.submit(put("0a"));
    let (mut second, _) = clerk.submit(put("1a"));
    let (mut third, step) = clerk.submit(put("2a"));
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
    let large = WriteRequest::new(Op::Put(b("0a"), Bytes::from(vec![0; MAX_VALUE + 1])));
    let (_, step) = clerk.submit(large);
    assert_eq!(step, Step::Refused(RefusalReason::TooLarge));
    for (result, reason) in [
        (AttemptResult::Error(RequestError::TooLarge), RefusalReason::TooLarge),
        (AttemptResult::Error(RequestError::Malformed), RefusalReason::Malformed),
        (replied(&Response::Refused), RefusalReason::Malformed),
        (AttemptResult::Done { bytes: b("nonsense"), leader_hint: None }, RefusalReason::Malformed),
    ] {
        let (mut pending, _) = clerk.submit(put("0a"));
        assert_eq!(clerk.on_result(&mut pending, result.clone()), Step::Refused(reason));
        for timeout in [AttemptResult::NoReply, AttemptResult::Error(RequestError::OutcomeUnknown)]
        {
            let (mut pending, _) = clerk.submit(put("0a"));
            expect_send(clerk.on_result(&mut pending, timeout));
            assert_eq!(clerk.on_result(&mut pending, result.clone()), Step::OutcomeUnknown);
        }
    }
}

#[test]
fn dropped_request_is_never_declared_finished() {
    let mut clerk = clerk(first_map());
    _ = clerk.open_request();
    let (mut pending, _) = clerk.submit(put("0a"));
    clerk.set_client_id(ClientId::lowest(8));
    assert_eq!(id_and_first_incomplete(&expect_send(clerk.step(&mut pending))), (id(7, 2), 1));
}

#[test]
fn dropped_requests_beyond_the_limit_are_not_declared_finished_either() {
    let mut clerk = clerk(first_map());
    for _ in 0..=MAX_OPEN_REQUESTS {
        clerk.open_request();
    }
    let (mut pending, _) = clerk.submit(put("0a"));
    let closed =
        closed_by(&expect_send(clerk.on_result(&mut pending, replied(&Response::SessionFull))));
    assert_eq!(
        (closed.except.len(), closed.below.0 as usize),
        (MAX_OPEN_REQUESTS, MAX_OPEN_REQUESTS + 1)
    );
    clerk.set_client_id(ClientId::lowest(8));
    assert!(!clerk.is_open(id(7, 1)), "the clerk keeps the dropped ids for ever");
    let (_, first_incomplete) = id_and_first_incomplete(&expect_send(clerk.step(&mut pending)));
    assert_eq!(first_incomplete, 0);
}

fn closed_by(attempt: &Attempt) -> ClosedRequests {
    match shardkv::Command::decode(&attempt.bytes) {
        Some(shardkv::Command::Close(request)) => request.closed,
        other => panic!("expected a Close: {other:?}"),
    }
}

#[test]
fn requests_that_fail_together_try_the_same_next_replica() {
    let mut clerk = clerk(first_map());
    let requests = [(); 3].map(|()| clerk.submit(put("0a")));
    let (_, first_step) = &requests[0];
    let failed = expect_send(first_step.clone()).to;
    let next = requests.map(|(mut pending, _)| {
        expect_send(clerk.on_result(&mut pending, AttemptResult::NoReply)).to
    });
    assert!(next[0] != failed && next == [next[0]; 3], "{failed}, then {next:?}");
}

#[test]
fn request_that_asks_for_a_retry_is_repeated_after_backoff() {
    let mut clerk = clerk(second_map());
    let (mut pending, step) = clerk.submit(TwoShards);
    let attempt = expect_send(step);
    let next = expect_send(
        clerk.on_result(&mut pending, AttemptResult::Done { bytes: b("later"), leader_hint: None }),
    );
    assert_eq!((next.to, &next.bytes), (attempt.to, &attempt.bytes));
    assert!(!next.delay.is_zero());
}

#[test]
fn full_session_gets_the_open_requests_and_then_the_same_write() {
    let mut clerk = clerk(first_map());
    let [_unfinished, finished] = [(); 2].map(|()| clerk.open_request().expect("an id"));
    clerk.close_request(finished);
    let (mut pending, step) = clerk.submit(put("0a"));
    for result in [replied(&Response::SessionFull), AttemptResult::NoReply] {
        let closed = closed_by(&expect_send(clerk.on_result(&mut pending, result)));
        assert_eq!(closed, ClosedRequests { below: SeqNum(4), except: [1, 3].map(SeqNum).into() });
    }
    assert!(!pending.may_have_applied(), "only the Close got no reply");
    let next = expect_send(clerk.on_result(&mut pending, replied(&Response::Ok)));
    assert_eq!(next.bytes, expect_send(step).bytes);
}

#[test]
fn open_request_keeps_id_across_client_id_renewal() {
    let mut clerk = clerk(first_map());
    let (mut pending, step) = clerk.submit(put("0a"));
    clerk.set_client_id(ClientId::lowest(8));
    assert_eq!(
        expect_send(clerk.on_result(&mut pending, AttemptResult::Error(RequestError::Busy))).bytes,
        expect_send(step).bytes
    );
}

/// The parts of a split request are new requests. If none of them fetched the map, they could go
/// back and forth between two former owners forever.
#[test]
fn newer_configuration_is_fetched_before_a_request_is_split() {
    let mut clerk = clerk(second_map());
    let (mut pending, _) = clerk.submit(TwoShards);
    assert_eq!(expect_send(clerk.on_result(&mut pending, wrong_group(2, 1))).gid, Gid(1));
    let step = clerk.on_result(&mut pending, wrong_group(3, 0));
    assert_eq!(step, Step::FetchMap { newer_than: ConfigNum(2), delay: Duration::ZERO });
}

#[test]
fn get_goes_to_old_owner_during_migration() {
    let mut clerk = clerk(second_map());
    let (mut pending, _) = clerk.submit(Get(b("0a")));
    let hints = WrongGroup { config: ConfigNum(2), previous_owner: Gid(1) };
    let result =
        AttemptResult::Done { bytes: QueryResult::WrongGroup(hints).to_bytes(), leader_hint: None };
    assert_eq!(expect_send(clerk.on_result(&mut pending, result)).gid, Gid(1));
}

#[test]
fn replica_that_reports_an_unknown_outcome_is_asked_once_more() {
    let mut clerk = clerk(first_map());
    let (mut pending, step) = clerk.submit(put("0a"));
    let unknown = AttemptResult::Error(RequestError::OutcomeUnknown);
    let [second, third] =
        [(); 2].map(|()| expect_send(clerk.on_result(&mut pending, unknown.clone())).to);
    simulator::assert_choice(
        second == expect_send(step).to,
        "the first retry goes to the same replica",
    );
    assert_ne!(third, second);
}
