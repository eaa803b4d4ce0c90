//! What a client does about old maps, groups that do not serve, leaders that are not, and silence.

use std::time::Duration;

use bytes::Bytes;
use kvpaxos::MAX_VALUE;
use paxosrsm::{ClientId, Codec, RequestError, clerk::AttemptResult};
use protocol::NodeId;
use shardmaster::{Scheme, ShardId};

use shardkv::{
    Clerk, Command, ConfigNum, Gid, MiniTransaction, Op, Query, QueryResult, ReadResult, Response,
    ShardMap, StartTimestamp, TxnId, Version,
    clerk::{Attempt, RefusalReason, ShardReply, ShardRequest, Step},
    command::WrongGroup,
};

use crate::{
    fixture::{b, body, exec_command, id, written},
    harness::{Harness, members},
};

/// The first configuration: the first group has the shards 0 and 2, the second has 1 and 3.
fn first_map() -> ShardMap {
    Harness::new(4, &[1, 2]).master.latest().clone()
}

/// The next one: the shard 0 has gone to the second group.
fn second_map() -> ShardMap {
    let mut harness = Harness::new(4, &[1, 2]);
    harness.assign(0, 2);
    harness.master.latest().clone()
}

/// A client that has a map and a name.
fn clerk(map: ShardMap) -> Clerk {
    let mut clerk = Clerk::new(1);
    clerk.update_map(map);
    clerk.set_client_id(ClientId(7));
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

/// Under which name and number something was sent, and below what its client asks nothing more.
fn id_and_first_incomplete(attempt: &Attempt) -> (TxnId, u64) {
    match Command::decode(&attempt.bytes) {
        Some(Command::Exec { id, first_incomplete, .. }) => (id, first_incomplete.0),
        other => panic!("that is no request of a client: {other:?}"),
    }
}

fn replied(response: &Response) -> AttemptResult {
    AttemptResult::Done(response.to_bytes(), None)
}

/// A group has come to this configuration, and does not serve what it was asked for.
fn wrong_group(config: u64, still_at: u32) -> AttemptResult {
    let details = WrongGroup { config: ConfigNum(config), previous_owner: Gid(still_at) };
    replied(&Response::WrongGroup(details))
}

#[test]
fn first_write_fetches_map_then_registers() {
    let mut clerk = Clerk::new(1);
    let (mut pending, step) = clerk.exec(put("0a"), StartTimestamp(1));
    assert_eq!(step, Step::FetchMap(ConfigNum(0), Duration::ZERO));
    clerk.update_map(first_map());
    assert_eq!(clerk.step(&mut pending), Step::Register(None));
    clerk.set_client_id(ClientId(7));
    let attempt = expect_send(clerk.step(&mut pending));
    assert_eq!((attempt.gid, attempt.delay, attempt.is_command), (Gid(1), Duration::ZERO, true));
    assert!(members(1).contains_key(&attempt.to));
    assert_eq!(id_and_first_incomplete(&attempt), (id(7, 1), 1));
    let step = clerk.on_result(&mut pending, replied(&written(1)));
    assert_eq!(step, Step::Done(ShardReply::Response(written(1))));
    for map in [second_map(), first_map()] {
        clerk.update_map(map);
        assert_eq!(clerk.map().map(|map| map.num), Some(ConfigNum(2)), "it never goes back");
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
    let read = vec![ReadResult { value: None, version: Version(0) }; 2];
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
    let leader = members(1).into_keys().find(|node| *node != attempt.to).expect("another");
    let hint = |node| AttemptResult::Error(RequestError::NotLeader(Some(node)));
    let next = expect_send(clerk.on_result(&mut pending, hint(leader)));
    assert_eq!((next.to, &next.bytes), (leader, &attempt.bytes));
    let (_, step) = clerk.exec(put("2a"), StartTimestamp(1));
    assert_eq!(expect_send(step).to, leader, "whoever comes next knows it already");
    // A stranger leads nowhere, and neither does one that names itself and refuses.
    let next = expect_send(clerk.on_result(&mut pending, hint(NodeId(99)))).to;
    assert!(next != leader && members(1).contains_key(&next));
    assert_ne!(expect_send(clerk.on_result(&mut pending, hint(next))).to, next);
    assert!(!pending.may_have_applied(), "nobody has done anything");
}

#[test]
fn stale_map_is_refreshed_and_lagging_group_retried() {
    let mut clerk = clerk(first_map());
    let (mut pending, step) = clerk.exec(put("0a"), StartTimestamp(1));
    let attempt = expect_send(step);
    let step = clerk.on_result(&mut pending, wrong_group(2, 0));
    assert!(matches!(step, Step::FetchMap(ConfigNum(1), _)), "{step:?}");
    clerk.update_map(second_map());
    let next = expect_send(clerk.step(&mut pending));
    assert_eq!((next.gid, &next.bytes), (Gid(2), &attempt.bytes));
    let retry = expect_send(clerk.on_result(&mut pending, wrong_group(1, 0)));
    assert_eq!((retry.gid, &retry.bytes), (Gid(2), &attempt.bytes));
    assert!(!retry.delay.is_zero());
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
    assert_eq!(expect_send(step).gid, Gid(1), "whoever comes next goes there at once");
    // It has stopped: the new owner has nearly all of it.
    assert_eq!(expect_send(clerk.on_result(&mut pending, wrong_group(2, 0))).gid, Gid(2));
    // To and fro eight times, and then it waits where the shard will be.
    for _ in 1..8 {
        assert_eq!(expect_send(clerk.on_result(&mut pending, wrong_group(2, 1))).gid, Gid(1));
        assert_eq!(expect_send(clerk.on_result(&mut pending, wrong_group(2, 0))).gid, Gid(2));
    }
    let wait = expect_send(clerk.on_result(&mut pending, wrong_group(2, 1)));
    assert!(wait.gid == Gid(2) && !wait.delay.is_zero());
}

/// Somebody says that the old owner still has it, and the old owner has been let go meanwhile.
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

/// One of two keys was on its way once. That it is elsewhere now nobody tells a client who asks nobody.
#[test]
fn stale_redirect_does_not_split_multi_key_request() {
    let mut clerk = clerk(second_map());
    let (mut pending, step) = clerk.exec(put("0a"), StartTimestamp(1));
    assert_eq!(expect_send(step).gid, Gid(2));
    assert_eq!(expect_send(clerk.on_result(&mut pending, wrong_group(2, 1))).gid, Gid(1));
    let step = clerk.on_result(&mut pending, replied(&written(1)));
    assert_eq!(step, Step::Done(ShardReply::Response(written(1))));
    let (_, step) = clerk.exec(body(&[("0a", Op::Get), ("1a", Op::Get)]), StartTimestamp(1));
    assert_eq!(expect_send(step).gid, Gid(2), "by the map they are together");
}

/// One shard has come and the other has not, so no group has both. Whoever can ask for each by itself is told
/// so, instead of going to and fro until the copy is done.
#[test]
fn request_split_by_migration_is_refused() {
    let mut clerk = clerk(second_map());
    let command = exec_command(id(7, 1), 1, body(&[("0a", Op::Get), ("1a", Op::Get)]));
    let both = vec![ShardId(0), ShardId(1)];
    let (mut pending, step) = clerk.submit(ShardRequest::Command(both, command));
    assert_eq!(expect_send(step).gid, Gid(2));
    assert_eq!(expect_send(clerk.on_result(&mut pending, wrong_group(2, 1))).gid, Gid(1));
    assert_eq!(
        clerk.on_result(&mut pending, wrong_group(2, 0)),
        Step::Refused(RefusalReason::MultipleGroups)
    );
}

/// A group takes 64 shards at a time.
#[test]
fn request_over_too_many_shards_is_too_large() {
    let mut clerk = clerk(ShardMap::initial(Scheme::HashTag, 1000));
    let keys: Vec<String> = (0..200).map(|number| format!("key/{number}")).collect();
    let ops: Vec<(&str, Op)> = keys.iter().map(|key| (&key[..], Op::Get)).collect();
    assert_eq!(clerk.exec(body(&ops), StartTimestamp(1)).1, Step::Refused(RefusalReason::TooLarge));
}

/// Each of its three replicas was tried twice: perhaps they have moved, perhaps they never came.
#[test]
fn unreachable_group_causes_fallback_to_old_owner() {
    let mut clerk = clerk(second_map());
    let (mut pending, step) = clerk.exec(put("0a"), StartTimestamp(1));
    let mut tried = vec![expect_send(step).to];
    for _ in 0..5 {
        tried.push(expect_send(clerk.on_result(&mut pending, AttemptResult::Unreachable)).to);
    }
    for node in members(2).into_keys() {
        assert_eq!(tried.iter().filter(|tried| **tried == node).count(), 2, "{tried:?}");
    }
    let step = clerk.on_result(&mut pending, AttemptResult::Unreachable);
    assert!(matches!(step, Step::FetchMap(ConfigNum(2), _)), "{step:?}");
    assert_eq!(expect_send(clerk.step(&mut pending)).gid, Gid(1));
    assert!(!pending.may_have_applied());
}

#[test]
fn expired_client_retries_only_if_nothing_was_applied() {
    let mut clerk = clerk(first_map());
    let (mut pending, _) = clerk.exec(put("0a"), StartTimestamp(1));
    let step = clerk.on_result(&mut pending, replied(&Response::ClientExpired));
    assert_eq!(step, Step::Register(Some(ClientId(7))));
    clerk.set_client_id(ClientId(8));
    assert_eq!(id_and_first_incomplete(&expect_send(clerk.step(&mut pending))).0, id(8, 2));
    // Now it may have happened, so it keeps the name under which it did.
    let retry = expect_send(clerk.on_result(&mut pending, AttemptResult::NoReply));
    assert!(pending.may_have_applied());
    clerk.set_client_id(ClientId(9));
    assert_eq!(
        id_and_first_incomplete(&retry),
        id_and_first_incomplete(&expect_send(clerk.step(&mut pending)))
    );
    assert_eq!(clerk.on_result(&mut pending, replied(&Response::ClientExpired)), Step::Unknown);
    let (_, step) = clerk.exec(put("0a"), StartTimestamp(1));
    assert_eq!(id_and_first_incomplete(&expect_send(step)), (id(9, 3), 3));
}

#[test]
fn first_incomplete_is_lowest_open_request() {
    let mut clerk = clerk(first_map());
    let (mut one, _) = clerk.exec(put("0a"), StartTimestamp(1));
    let (two, _) = clerk.exec(put("1a"), StartTimestamp(1));
    let (mut three, step) = clerk.exec(put("2a"), StartTimestamp(1));
    assert_eq!(id_and_first_incomplete(&expect_send(step)), (id(7, 3), 1));
    let mut retry = |clerk: &mut Clerk| {
        let busy = AttemptResult::Error(RequestError::Busy);
        id_and_first_incomplete(&expect_send(clerk.on_result(&mut three, busy)))
    };
    clerk.on_result(&mut one, replied(&written(1)));
    assert_eq!(retry(&mut clerk), (id(7, 3), 2));
    clerk.abandon(&two);
    assert_eq!(retry(&mut clerk), (id(7, 3), 3), "nobody waits for the second any more");
}

#[test]
fn multi_group_request_is_refused_before_sending() {
    let both = |one, other| body(&[(one, Op::Get), (other, Op::Get)]);
    let mut clerk = clerk(first_map());
    assert_eq!(
        clerk.exec(both("0a", "1a"), StartTimestamp(1)).1,
        Step::Refused(RefusalReason::MultipleGroups)
    );
    assert_eq!(clerk.read(vec![b("0a"), b("1a")]).1, Step::Refused(RefusalReason::MultipleGroups));
    // These were together when they were sent, and are not any more.
    let (mut unsent, _) = clerk.exec(both("0a", "2a"), StartTimestamp(1));
    let (mut timed_out, step) = clerk.exec(both("0a", "2a"), StartTimestamp(1));
    assert_eq!(
        id_and_first_incomplete(&expect_send(step)),
        (id(7, 2), 1),
        "what was refused holds up nothing"
    );
    clerk.on_result(&mut timed_out, AttemptResult::NoReply);
    clerk.update_map(second_map());
    assert_eq!(clerk.step(&mut unsent), Step::Refused(RefusalReason::MultipleGroups));
    assert_eq!(clerk.step(&mut timed_out), Step::Unknown, "the first try may have been done");
}

/// That a request was refused says nothing of an earlier try that may have been done.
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
        for timeout in [AttemptResult::NoReply, AttemptResult::Error(RequestError::Unknown)] {
            let (mut pending, _) = clerk.exec(put("0a"), StartTimestamp(1));
            expect_send(clerk.on_result(&mut pending, timeout));
            assert_eq!(clerk.on_result(&mut pending, result.clone()), Step::Unknown);
        }
    }
}

#[test]
fn blocked_command_is_retried_after_backoff() {
    let mut clerk = clerk(first_map());
    let (mut pending, step) = clerk.exec(put("0a"), StartTimestamp(1));
    let attempt = expect_send(step);
    let next = expect_send(clerk.on_result(&mut pending, replied(&Response::Blocked(id(9, 9)))));
    assert_eq!((next.to, &next.bytes), (attempt.to, &attempt.bytes));
    assert!(!next.delay.is_zero());
    // If nothing can be forgotten under this name, it needs another one.
    assert_eq!(
        clerk.on_result(&mut pending, replied(&Response::SessionFull)),
        Step::Register(Some(ClientId(7)))
    );
}

#[test]
fn open_request_keeps_id_across_client_id_renewal() {
    let mut clerk = clerk(first_map());
    let (mut pending, step) = clerk.exec(put("0a"), StartTimestamp(1));
    clerk.set_client_id(ClientId(8));
    assert_eq!(
        expect_send(clerk.on_result(&mut pending, AttemptResult::Error(RequestError::Busy))).bytes,
        expect_send(step).bytes
    );
}

#[test]
fn blocked_read_is_retried_only_if_it_has_one_key() {
    let (mut clerk, blocked) = (clerk(first_map()), QueryResult::Blocked(id(9, 9)));
    let [one, two] = [vec![b("0a")], vec![b("0a"), b("0b")]].map(|keys| {
        let (mut pending, _) = clerk.read(keys);
        clerk.on_result(&mut pending, AttemptResult::Done(blocked.to_bytes(), None))
    });
    expect_send(one);
    assert_eq!(two, Step::Done(ShardReply::QueryResult(blocked)));
}
