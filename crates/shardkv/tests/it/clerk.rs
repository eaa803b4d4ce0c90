//! The clerk's handling of stale maps, migrations, leader changes and timeouts. A key's first digit
//! is its shard.

use std::time::Duration;

use bytes::Bytes;
use kvpaxos::MAX_VALUE;
use paxosrsm::{ClientId, Codec, RequestError, clerk::AttemptResult};
use protocol::NodeId;
use shardmaster::{GroupIdentity, Members, Scheme, ShardId};

use shardkv::{
    Attempt, Clerk, Command, ConfigNum, Gid, MiniTransaction, Op, Query, QueryResult, ReadResult,
    RefusalReason, Response, ShardMap, ShardReply, ShardRequest, StartTimestamp, Step, TxnId,
    Version, WrongGroup,
};
use testkit::direct::{Harness, IDENTITY, joining, members};

use crate::fixture::{b, body, exec_command, id, written};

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

fn put(key: &str) -> MiniTransaction {
    MiniTransaction::single(b(key), Op::Put(b("v")))
}

fn expect_send(step: Step) -> Attempt {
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

#[test]
fn first_write_fetches_map_then_registers() {
    let mut clerk = Clerk::new(1);
    let (mut pending, step) = clerk.exec(put("0a"), StartTimestamp(1));
    assert_eq!(step, Step::FetchMap(ConfigNum(0), Duration::ZERO));
    clerk.update_map(first_map());
    assert_eq!(clerk.step(&mut pending), Step::Register(None));
    clerk.set_client_id(ClientId::lowest(7));
    let attempt = expect_send(clerk.step(&mut pending));
    assert_eq!((attempt.gid, attempt.delay, attempt.is_command), (Gid(1), Duration::ZERO, true));
    assert!(members(1).contains_key(&attempt.to));
    assert_eq!(id_and_first_incomplete(&attempt), (id(7, 1), 1));
    let step = clerk.on_result(&mut pending, replied(&written(1)));
    assert_eq!(step, Step::Done(ShardReply::Response(written(1))));
    for map in [second_map(), first_map()] {
        clerk.update_map(map);
        assert_eq!(clerk.map().map(|map| map.num), Some(ConfigNum(2)), "older maps are ignored");
    }
}

#[test]
fn read_needs_no_client_id() {
    let mut clerk = Clerk::new(1);
    clerk.update_map(first_map());
    let (mut pending, step) = clerk.read(vec![b("1a"), b("3a")]);
    let attempt = expect_send(step);
    assert_eq!((attempt.gid, attempt.is_command), (Gid(2), false));
    let query = Query::Read(vec![b("1a"), b("3a")]);
    assert_eq!(Query::decode(&attempt.bytes), Some(query));
    assert_eq!(
        expect_send(clerk.on_result(&mut pending, AttemptResult::NoReply)).bytes,
        attempt.bytes
    );
    assert!(!pending.may_have_applied());
    let read = vec![ReadResult { value: None, version: Version(0), deadline: None }; 2];
    let result = AttemptResult::Done(QueryResult::Read(read.clone()).to_bytes(), None);
    assert_eq!(
        clerk.on_result(&mut pending, result),
        Step::Done(ShardReply::QueryResult(QueryResult::Read(read)))
    );
}

#[test]
fn leader_hint_is_followed_only_if_plausible() {
    let mut clerk = clerk(first_map());
    let (mut pending, step) = clerk.exec(put("0a"), StartTimestamp(1));
    let attempt = expect_send(step);
    let leader = members(1).into_keys().find(|node| *node != attempt.to).expect("a peer");
    let hint = |node| AttemptResult::Error(RequestError::NotLeader(Some(node)));
    let next = expect_send(clerk.on_result(&mut pending, hint(leader)));
    assert_eq!((next.to, &next.bytes), (leader, &attempt.bytes));
    let (_, step) = clerk.exec(put("2a"), StartTimestamp(1));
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
    let (mut pending, step) = clerk.exec(put("0a"), StartTimestamp(1));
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
    let (mut pending, step) = clerk.exec(put("0a"), StartTimestamp(1));
    let attempt = expect_send(step);
    let step = clerk.on_result(&mut pending, wrong_group(2, 0));
    assert!(matches!(step, Step::FetchMap(ConfigNum(1), _)), "{step:?}");
    clerk.update_map(second_map());
    let next = expect_send(clerk.step(&mut pending));
    assert_eq!((next.gid, &next.bytes), (Gid(2), &attempt.bytes));
    let retry = expect_send(clerk.on_result(&mut pending, wrong_group(1, 0)));
    assert_eq!((retry.gid, &retry.bytes), (Gid(1), &attempt.bytes), "the old owner still serves");
}

#[test]
fn request_goes_to_old_owner_during_migration() {
    let mut clerk = clerk(second_map());
    let (mut pending, step) = clerk.exec(put("0a"), StartTimestamp(1));
    let attempt = expect_send(step);
    assert_eq!(attempt.gid, Gid(2));
    let redirected = expect_send(clerk.on_result(&mut pending, wrong_group(2, 1)));
    assert_eq!((redirected.gid, redirected.delay), (Gid(1), Duration::ZERO));
    assert_eq!(redirected.bytes, attempt.bytes);
    let (_, step) = clerk.exec(put("0b"), StartTimestamp(1));
    assert_eq!(expect_send(step).gid, Gid(1), "later requests reuse the redirect");
    // The old owner has frozen the shard.
    assert_eq!(expect_send(clerk.on_result(&mut pending, wrong_group(2, 0))).gid, Gid(2));
    // After eight redirects, the clerk waits at the new owner.
    for _ in 1..8 {
        assert_eq!(expect_send(clerk.on_result(&mut pending, wrong_group(2, 1))).gid, Gid(1));
        assert_eq!(expect_send(clerk.on_result(&mut pending, wrong_group(2, 0))).gid, Gid(2));
    }
    let wait = expect_send(clerk.on_result(&mut pending, wrong_group(2, 1)));
    assert!(wait.gid == Gid(2) && !wait.delay.is_zero());
}

/// The reply names group 9 as the old owner, but that group is not in the map.
#[test]
fn redirect_to_removed_group_is_ignored() {
    let mut clerk = clerk(second_map());
    let (mut pending, step) = clerk.exec(put("0a"), StartTimestamp(1));
    assert_eq!(expect_send(step).gid, Gid(2));
    for _ in 0..20 {
        assert_eq!(expect_send(clerk.on_result(&mut pending, wrong_group(2, 9))).gid, Gid(2));
    }
    assert_eq!(
        clerk.on_result(&mut pending, replied(&written(1))),
        Step::Done(ShardReply::Response(written(1)))
    );
}

/// If the clerk refused the request without sending it, no reply would ever correct the redirect.
#[test]
fn stale_redirect_does_not_split_multi_key_request() {
    let mut clerk = clerk(second_map());
    let (mut pending, step) = clerk.exec(put("0a"), StartTimestamp(1));
    assert_eq!(expect_send(step).gid, Gid(2));
    assert_eq!(expect_send(clerk.on_result(&mut pending, wrong_group(2, 1))).gid, Gid(1));
    let step = clerk.on_result(&mut pending, replied(&written(1)));
    assert_eq!(step, Step::Done(ShardReply::Response(written(1))));
    let (_, step) = clerk.exec(body(&[("0a", Op::Get), ("1a", Op::Get)]), StartTimestamp(1));
    assert_eq!(expect_send(step).gid, Gid(2), "the map has both keys in group 2");
}

#[test]
fn stale_map_does_not_split_multi_key_request() {
    let mut clerk = clerk(first_map());
    let (mut pending, step) = clerk.read(vec![b("0a"), b("1a")]);
    assert_eq!(step, Step::FetchMap(ConfigNum(1), Duration::ZERO));
    clerk.update_map(second_map());
    assert_eq!(expect_send(clerk.step(&mut pending)).gid, Gid(2));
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
    assert_eq!(clerk.on_result(&mut pending, wrong_group(2, 0)), Step::Done(ShardReply::Split));
}

/// A request may touch at most 256 shards.
#[test]
fn request_over_too_many_shards_is_too_large() {
    let mut clerk = clerk(ShardMap::initial(Scheme::HashTag, 1000));
    let keys: Vec<String> = (0..800).map(|number| format!("key/{number}")).collect();
    let ops: Vec<(&str, Op)> = keys.iter().map(|key| (&key[..], Op::Get)).collect();
    assert_eq!(clerk.exec(body(&ops), StartTimestamp(1)).1, Step::Refused(RefusalReason::TooLarge));
}

/// The clerk first tries each of the three replicas twice.
#[test]
fn unreachable_group_causes_refresh_of_map() {
    let mut clerk = clerk(second_map());
    let (mut pending, step) = clerk.exec(put("1a"), StartTimestamp(1));
    let mut tried = vec![expect_send(step).to];
    for _ in 0..5 {
        tried.push(expect_send(clerk.on_result(&mut pending, AttemptResult::Unreachable)).to);
    }
    for node in members(2).into_keys() {
        assert_eq!(tried.iter().filter(|tried| **tried == node).count(), 2, "{tried:?}");
    }
    let step = clerk.on_result(&mut pending, AttemptResult::Unreachable);
    assert!(matches!(step, Step::FetchMap(ConfigNum(2), _)), "{step:?}");
    assert!(!pending.may_have_applied());
}

/// The shard was assigned to the groups 1, 2 and 3 in turn. Group 3 is dead.
#[test]
fn request_goes_back_through_earlier_owners() {
    let mut harness = Harness::new(1, &[1, 2, 3]);
    (2..=3).for_each(|gid| harness.assign(0, gid));
    let mut clerk = clerk(harness.master.latest().clone());
    let (mut pending, _) = clerk.exec(put("0a"), StartTimestamp(1));
    let mut next = |result| expect_send(clerk.on_result(&mut pending, result)).gid.0;
    assert_eq!([(); 3].map(|()| next(AttemptResult::Unreachable)), [3, 3, 2]);
    assert_eq!([(); 2].map(|()| next(wrong_group(3, 0))), [1, 3]);
}

#[test]
fn old_owner_is_tried_after_request_ran_out_of_time() {
    let mut clerk = clerk(second_map());
    let (mut pending, _) = clerk.read(vec![b("0a")]);
    assert_eq!(expect_send(clerk.on_result(&mut pending, AttemptResult::NoReply)).gid, Gid(2));
    clerk.on_deadline(&pending);
    assert_eq!(expect_send(clerk.read(vec![b("0a")]).1).gid, Gid(1));
}

#[test]
fn request_to_dead_group_is_split_between_old_owners() {
    let mut harness = Harness::new(2, &[1, 2, 3]);
    (0..2).for_each(|shard| harness.assign(shard, 3));
    let mut clerk = clerk(harness.master.latest().clone());
    let query = Query::Read(vec![b("0a"), b("1a")]);
    let read = ShardRequest::Query(vec![ShardId(0), ShardId(1)], query);
    let (mut concurrent, _) = clerk.submit(read.clone());
    let (mut pending, mut step) = clerk.submit(read);
    for _ in 0..3 {
        assert_eq!(expect_send(clerk.step(&mut pending)).gid, Gid(3));
        step = clerk.on_result(&mut pending, AttemptResult::Unreachable);
    }
    assert_eq!(step, Step::Done(ShardReply::Split));
    assert_eq!(clerk.step(&mut concurrent), step, "another request must not undo the redirects");
    assert_eq!(["0a", "1a"].map(|key| expect_send(clerk.read(vec![b(key)]).1).gid.0), [1, 2]);
}

/// Both shards have arrived at group 3, which is electing a leader. Shard 2 came from the same old
/// owner as shard 0, and shard 1 from another.
#[test]
fn election_does_not_split_keys_of_one_group() {
    let mut harness = Harness::new(4, &[1, 2]);
    harness.change(joining(&[3]));
    for shard in 0..3 {
        if harness.master.latest().owner(ShardId(shard)) != Gid(3) {
            harness.assign(shard, 3);
        }
    }
    let details = WrongGroup { config: harness.master.latest().num, previous_owner: Gid::NONE };
    for second_key in ["2a", "1a"] {
        let mut clerk = clerk(harness.master.latest().clone());
        let (mut pending, mut step) = clerk.read(vec![b("0a"), b(second_key)]);
        for _ in 0..20 {
            if let Step::FetchMap(..) = step {
                step = clerk.step(&mut pending);
            }
            let result = match expect_send(step).gid {
                Gid(3) => AttemptResult::Error(RequestError::NotLeader(None)),
                _ => AttemptResult::Done(QueryResult::WrongGroup(details).to_bytes(), None),
            };
            step = clerk.on_result(&mut pending, result);
        }
    }
}

#[test]
fn expired_client_retries_only_if_nothing_was_applied() {
    let mut clerk = clerk(first_map());
    let (mut pending, _) = clerk.exec(put("0a"), StartTimestamp(1));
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
    let (_, step) = clerk.exec(put("0a"), StartTimestamp(1));
    assert_eq!(id_and_first_incomplete(&expect_send(step)), (id(9, 3), 3));
}

#[test]
fn first_incomplete_is_lowest_open_request() {
    let mut clerk = clerk(first_map());
    let (mut first, _) = clerk.exec(put("0a"), StartTimestamp(1));
    let (second, _) = clerk.exec(put("1a"), StartTimestamp(1));
    let (mut third, step) = clerk.exec(put("2a"), StartTimestamp(1));
    assert_eq!(id_and_first_incomplete(&expect_send(step)), (id(7, 3), 1));
    let mut retry = |clerk: &mut Clerk| {
        let busy = AttemptResult::Error(RequestError::Busy);
        id_and_first_incomplete(&expect_send(clerk.on_result(&mut third, busy)))
    };
    clerk.on_result(&mut first, replied(&written(1)));
    assert_eq!(retry(&mut clerk), (id(7, 3), 2));
    clerk.abandon(&second);
    assert_eq!(retry(&mut clerk), (id(7, 3), 3), "request 2 was abandoned");
}

#[test]
fn multi_group_request_is_refused_before_sending() {
    let both = |key1, key2| body(&[(key1, Op::Get), (key2, Op::Get)]);
    let mut clerk = clerk(first_map());
    let write = clerk.exec(both("0a", "1a"), StartTimestamp(1));
    for (mut pending, step) in [write, clerk.read(vec![b("0a"), b("1a")])] {
        assert!(matches!(step, Step::FetchMap(..)), "{step:?}");
        assert_eq!(clerk.step(&mut pending), Step::Refused(RefusalReason::MultipleGroups));
    }
    // These keys are in one group when they are sent, and are then split by a migration.
    let (mut not_applied, _) = clerk.exec(both("0a", "2a"), StartTimestamp(1));
    let (mut timed_out, step) = clerk.exec(both("0a", "2a"), StartTimestamp(1));
    assert_eq!(
        id_and_first_incomplete(&expect_send(step)),
        (id(7, 2), 1),
        "refused requests take no id"
    );
    clerk.on_result(&mut timed_out, AttemptResult::NoReply);
    clerk.update_map(second_map());
    for pending in [&mut not_applied, &mut timed_out] {
        assert!(matches!(clerk.step(pending), Step::FetchMap(..)));
    }
    assert_eq!(clerk.step(&mut not_applied), Step::Refused(RefusalReason::MultipleGroups));
    assert_eq!(
        clerk.step(&mut timed_out),
        Step::OutcomeUnknown,
        "the first attempt may have applied"
    );
}

/// A refusal does not rule out that an earlier attempt was applied.
#[test]
fn refusal_after_timeout_means_unknown_outcome() {
    let mut clerk = clerk(first_map());
    let large = MiniTransaction::single(b("0a"), Op::Put(Bytes::from(vec![0; MAX_VALUE + 1])));
    assert_eq!(clerk.exec(large, StartTimestamp(1)).1, Step::Refused(RefusalReason::TooLarge));
    for (result, reason) in [
        (AttemptResult::Error(RequestError::TooLarge), RefusalReason::TooLarge),
        (AttemptResult::Error(RequestError::Malformed), RefusalReason::Malformed),
        (replied(&Response::Refused), RefusalReason::Malformed),
        (AttemptResult::Done(b("nonsense"), None), RefusalReason::Malformed),
    ] {
        let (mut pending, _) = clerk.exec(put("0a"), StartTimestamp(1));
        assert_eq!(clerk.on_result(&mut pending, result.clone()), Step::Refused(reason));
        for timeout in [AttemptResult::NoReply, AttemptResult::Error(RequestError::OutcomeUnknown)]
        {
            let (mut pending, _) = clerk.exec(put("0a"), StartTimestamp(1));
            expect_send(clerk.on_result(&mut pending, timeout));
            assert_eq!(clerk.on_result(&mut pending, result.clone()), Step::OutcomeUnknown);
        }
    }
}

#[test]
fn timestamp_changes_only_when_leader_refuses_it() {
    let start = shardkv::TxnStart { timestamp: StartTimestamp(1), should_check: true };
    let refusal = replied(&Response::ClockBehind(StartTimestamp(9)));
    for (result, timestamp) in [(AttemptResult::Error(RequestError::Busy), 1), (refusal, 9)] {
        let mut clerk = clerk(first_map());
        let (mut pending, _) = clerk.exec(put("0a"), start);
        let retry = Command::decode(&expect_send(clerk.on_result(&mut pending, result)).bytes);
        let Some(Command::Exec { id: sent_id, start, .. }) = retry else { panic!("{retry:?}") };
        assert_eq!((sent_id, start), (id(7, 1), StartTimestamp(timestamp).into()));
    }
}

#[test]
fn transaction_left_open_is_never_declared_finished() {
    let mut clerk = clerk(first_map());
    let ids = [(); 3].map(|()| clerk.open_txn().expect("an id"));
    clerk.leave_txn_open(ids[1]);
    clerk.leave_txn_open(ids[0]);
    let (mut pending, _) = clerk.exec(put("0a"), StartTimestamp(1));
    clerk.set_client_id(ClientId::lowest(8));
    clerk.leave_txn_open(ids[2]);
    assert_eq!(id_and_first_incomplete(&expect_send(clerk.step(&mut pending))), (id(7, 4), 1));
}

#[test]
fn requests_that_fail_together_try_the_same_next_replica() {
    let mut clerk = clerk(first_map());
    let requests = [(); 3].map(|()| clerk.exec(put("0a"), StartTimestamp(1)));
    let failed = expect_send(requests[0].1.clone()).to;
    let next = requests.map(|(mut pending, _)| {
        expect_send(clerk.on_result(&mut pending, AttemptResult::NoReply)).to
    });
    assert!(next[0] != failed && next == [next[0]; 3], "{failed}, then {next:?}");
}

#[test]
fn blocked_command_is_retried_after_backoff() {
    let mut clerk = clerk(first_map());
    let (mut pending, step) = clerk.exec(put("0a"), StartTimestamp(1));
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
fn open_request_keeps_id_across_client_id_renewal() {
    let mut clerk = clerk(first_map());
    let (mut pending, step) = clerk.exec(put("0a"), StartTimestamp(1));
    clerk.set_client_id(ClientId::lowest(8));
    assert_eq!(
        expect_send(clerk.on_result(&mut pending, AttemptResult::Error(RequestError::Busy))).bytes,
        expect_send(step).bytes
    );
}

#[test]
fn blocked_read_is_retried_only_if_it_has_one_key() {
    let (mut clerk, blocked) = (clerk(first_map()), QueryResult::Blocked(id(9, 9)));
    let [one_key, two_keys] = [vec![b("0a")], vec![b("0a"), b("0b")]].map(|keys| {
        let (mut pending, _) = clerk.read(keys);
        clerk.on_result(&mut pending, AttemptResult::Done(blocked.to_bytes(), None))
    });
    expect_send(one_key);
    assert_eq!(two_keys, Step::Done(ShardReply::QueryResult(blocked)));
}

/// The parts of a split request are new requests. If none of them fetched the map, they could go
/// back and forth between two former owners forever.
#[test]
fn newer_configuration_is_fetched_before_a_request_is_split() {
    let mut clerk = clerk(second_map());
    let read = Query::Read(vec![b("0a"), b("1a")]);
    let (mut pending, _) = clerk.submit(ShardRequest::Query(vec![ShardId(0), ShardId(1)], read));
    let wrong_group = |config, previous_owner| {
        let details = WrongGroup { config: ConfigNum(config), previous_owner: Gid(previous_owner) };
        AttemptResult::Done(QueryResult::WrongGroup(details).to_bytes(), None)
    };
    assert_eq!(expect_send(clerk.on_result(&mut pending, wrong_group(2, 1))).gid, Gid(1));
    let step = clerk.on_result(&mut pending, wrong_group(3, 0));
    assert_eq!(step, Step::FetchMap(ConfigNum(2), Duration::ZERO));
}
