//! The state machine of a single group: deduplication, atomicity, limits and votes.
//!
//! A key's first digit is its shard, and `id(1, 2)` is request 2 of client 1.

use std::{assert_matches, collections::BTreeMap};

use bytes::Bytes;
use paxosrsm::{
    Metered, StateMachine,
    memory::{Priority, Space},
};
use shardkv::{ConfigNum, Gid, WrongGroup};
use shardmaster::Scheme;
use simulator::b;
use table::{MAX_KEY, MAX_VALUE};
use txn2pc::{
    AbortReason, Command, Compare, Decision, MAX_OPERATIONS, MAX_PARTICIPANTS, MiniTransaction, Op,
    OpResult, Participant, Query, QueryResult, ReadResult, Response, ShardId, TxnId, Version,
    commit::{
        DecisionKind::{self, Abort, Commit},
        Vote,
    },
    layer::{Outcome, TxnStatus},
};

use crate::fixture::{
    Harness, append, body, committed, exec, exec_command, expire_below, id, on_each_key,
    prepare_command, value, write_command, write_done, written,
};

fn group_with_all_shards(shards: u16) -> Participant {
    Harness::new(shards, &[1]).groups.remove(&Gid(1)).expect("group 1")
}

/// Returns a group that serves shards 0 and 2, but not 1 and 3.
fn group_with_even_shards() -> Participant {
    Harness::new(4, &[1, 2]).groups.remove(&Gid(1)).expect("group 1")
}

fn prepare(
    group: &mut Participant,
    id: TxnId,
    ops: &[(&str, Op)],
    participants: &[u16],
) -> Response {
    group.apply(prepare_command(id, body(ops), participants))
}

fn is_committed(response: Response) -> bool {
    matches!(response, Response::Outcome(Outcome::Committed(_)))
}

fn votes(by_shard: &[(u16, Vote)]) -> Response {
    Response::Votes(by_shard.iter().map(|(shard, vote)| (ShardId(*shard), vote.clone())).collect())
}

#[track_caller]
fn decide(group: &mut Participant, id: TxnId, shard: u16, kind: DecisionKind) -> TxnStatus {
    let participants = match group.query(Query::Participants(id)) {
        QueryResult::Participants(Some(participants)) => participants,
        _ => vec![ShardId(0), ShardId(2)],
    };
    let decision = Decision { id, shard: ShardId(shard), commit: kind == Commit, participants };
    match group.apply(Command::Decide { decisions: vec![decision], can_wait: false }) {
        Response::TxnStatus(status) if status.len() == 1 => status[0],
        Response::WrongGroup(_) => TxnStatus::WrongGroup,
        other => panic!("expected one status: {other:?}"),
    }
}

#[track_caller]
fn txn_status(group: &Participant, id: TxnId, shard: u16) -> TxnStatus {
    match group.query(Query::TxnStatus(id, ShardId(shard))) {
        QueryResult::TxnStatus(status) => status,
        QueryResult::WrongGroup(_) => TxnStatus::WrongGroup,
        other => panic!("expected a status: {other:?}"),
    }
}

#[test]
fn retry_of_a_large_request_is_answered_without_the_log() {
    let large = "v".repeat(MAX_VALUE);
    for (command, response) in [
        (exec_command(id(1, 1), 1, append("1k", &large)), written(1)),
        (write_command(id(1, 1), "1k", &large), write_done(1)),
    ] {
        let mut group = group_with_all_shards(4);
        assert_eq!(group.cached_response(&command), None);
        assert_eq!(group.apply(command.clone()), response);
        assert_eq!(group.cached_response(&command), Some(response));
        for other in [group_with_even_shards(), Participant::new(Gid(2))] {
            assert_eq!(other.cached_response(&command), None);
        }
    }
}

#[test]
fn duplicate_request_returns_stored_response() {
    let mut group = group_with_all_shards(4);
    assert_eq!(exec(&mut group, id(1, 1), append("1k", "a")), written(1));
    assert_eq!(exec(&mut group, id(1, 2), append("1k", "b")), written(2));
    assert_eq!(exec(&mut group, id(1, 1), append("1k", "a")), written(1));
    assert_eq!(value(&group, "1k"), Some(b("ab")));
    // Sequence numbers are per client.
    assert_eq!(exec(&mut group, id(2, 1), append("1k", "c")), written(3));
}

#[test]
fn request_below_first_incomplete_is_refused() {
    let mut group = group_with_all_shards(4);
    let mut send = |seq, first_incomplete| {
        group.apply(exec_command(id(1, seq), first_incomplete, append("1k", "x")))
    };
    assert!(is_committed(send(1, 1)) && is_committed(send(5, 2)));
    assert_eq!(send(1, 1), Response::Closed, "the status was discarded");
    // Concurrent requests may arrive out of order.
    assert!(is_committed(send(3, 2)) && is_committed(send(6, 6)));
    assert_eq!(send(4, 2), Response::Closed, "closed before it arrived");
    assert_eq!(value(&group, "1k"), Some(b("xxxx")));
}

#[test]
fn expired_client_is_refused_and_forgotten() {
    let mut group = group_with_all_shards(4);
    assert_eq!(exec(&mut group, id(1, 1), append("1k", "a")), written(1));
    assert_eq!(exec(&mut group, id(5, 1), append("1k", "b")), written(2));

    // The second command is outdated and must not revive any client.
    for below in [5, 1] {
        assert_eq!(group.apply(expire_below(below)), shardkv::Response::Ok.into());
        for client in [1, 4] {
            assert_eq!(exec(&mut group, id(client, 1), append("1k", "a")), Response::ClientExpired);
        }
    }
    assert_eq!(exec(&mut group, id(5, 1), append("1k", "b")), written(2));

    assert_eq!(
        group
            .group()
            .shard_for_key(b"1k")
            .expect("served")
            .attachment
            .statuses
            .sessions()
            .iter()
            .count(),
        1
    );
}

/// The client retries under the same id, so the id must stay unused in case the shard moves here.
#[test]
fn request_to_wrong_group_changes_nothing() {
    let wrong_group = |config| {
        let wrong_group = WrongGroup { config: ConfigNum(config), previous_owner: Gid::NONE };
        Response::WrongGroup(wrong_group)
    };
    let mut group = group_with_even_shards();
    let before = group.clone();
    for keys in [["1k", "3k"], ["0k", "1k"], ["3k", "2k"]] {
        let ops = keys.map(|key| (key, Op::Put(b("x"))));
        assert_eq!(exec(&mut group, id(1, 1), body(&ops)), wrong_group(1), "{keys:?}");
        simulator::assert_same!(group, before, "the write of {keys:?} has changed the group");
        let keys = keys.map(b).to_vec();
        assert_matches!(group.query(Query::Read(keys)), QueryResult::WrongGroup(_));
    }
    assert_eq!(
        exec(&mut group, id(1, 1), append("0k", "a")),
        committed(&[OpResult::Written(Version(1))])
    );
    let mut unconfigured = Participant::new(Gid(1));
    assert_eq!(exec(&mut unconfigured, id(1, 1), append("0k", "a")), wrong_group(0));
}

/// A client can learn of a join before the new group does. That group does not know yet which
/// shards exist.
#[test]
fn group_without_configuration_redirects_prepare() {
    let response = prepare(&mut Participant::new(Gid(2)), id(1, 1), &[("1k", Op::Delete)], &[1, 2]);
    let wrong_group = WrongGroup { config: ConfigNum(0), previous_owner: Gid::NONE };
    assert_eq!(response, Response::WrongGroup(wrong_group));
}

#[test]
fn abort_is_remembered_after_its_cause_disappears() {
    let mut group = group_with_all_shards(4);
    let delete_if_exists = MiniTransaction {
        compares: vec![(b("1k"), Compare::Exists)],
        ops: vec![(b("1k"), Op::Delete)],
    };
    let failed = Response::Outcome(Outcome::Aborted(AbortReason::CompareFailed {
        key: b("1k"),
        version: None,
    }));
    assert_eq!(exec(&mut group, id(1, 1), delete_if_exists.clone()), failed);
    exec(&mut group, id(2, 1), append("1k", "a"));
    assert_eq!(exec(&mut group, id(1, 1), delete_if_exists.clone()), failed);
    assert_eq!(value(&group, "1k"), Some(b("a")));
    assert_eq!(exec(&mut group, id(1, 2), delete_if_exists), committed(&[OpResult::Deleted(true)]));
}

#[test]
fn multi_shard_request_is_atomic_and_deduplicated() {
    let mut group = group_with_all_shards(4);
    let add = |delta| Op::Add { delta, min: 0, max: 9 };
    let mixed = body(&[
        ("0a", Op::Put(b("x"))),
        ("1n", add(5)),
        ("0a", Op::Get),
        ("2a", Op::Delete),
        ("1n", add(2)),
        ("3a", Op::Append(b("y"))),
    ]);
    let response = committed(&[
        OpResult::Written(Version(1)),
        OpResult::Sum(5),
        OpResult::Read(ReadResult { value: Some(b("x")), version: Version(0), deadline: None }),
        OpResult::Deleted(false),
        OpResult::Sum(7),
        OpResult::Written(Version(1)),
    ]);

    assert_eq!(exec(&mut group, id(1, 1), mixed.clone()), response);
    // Each shard remembers its own part.
    assert_eq!(exec(&mut group, id(1, 1), mixed), response);
    assert_eq!(value(&group, "1n"), Some(b("7")));

    let overflow = body(&[("0a", Op::Put(b("z"))), ("1n", add(5))]);
    let failed = Response::Outcome(Outcome::Aborted(AbortReason::OutOfBounds(b("1n"))));
    assert_eq!(exec(&mut group, id(1, 2), overflow.clone()), failed);
    assert_eq!(value(&group, "0a"), Some(b("x")), "no write was applied");

    assert_eq!(
        exec(&mut group, id(1, 3), body(&[("1n", add(-7))])),
        committed(&[OpResult::Sum(0)])
    );
    assert_eq!(exec(&mut group, id(1, 2), overflow), failed);
}

#[test]
fn full_session_refuses_new_requests() {
    let mut group = group_with_all_shards(4);
    let limit = shardkv::Limits::DEFAULT.max_responses as u64;
    for seq in 1..=limit {
        assert!(is_committed(exec(&mut group, id(1, seq), append("1k", "x"))));
    }
    assert_eq!(exec(&mut group, id(1, limit + 1), append("1k", "x")), Response::SessionFull);
    assert!(is_committed(exec(&mut group, id(1, 1), append("1k", "x"))), "a duplicate is answered");
    assert!(is_committed(exec(&mut group, id(2, 1), append("1k", "x"))), "the limit is per client");
    assert!(is_committed(group.apply(exec_command(id(1, limit + 1), 2, append("1k", "x")))));
    assert_eq!(
        value(&group, "1k").map(|value| value.len()),
        Some(shardkv::Limits::DEFAULT.max_responses + 2)
    );
}

#[test]
fn invalid_command_is_refused_and_changes_nothing() {
    let mut group = group_with_all_shards(4);
    let before = group.clone();
    let get = || MiniTransaction::single(b("1k"), Op::Get);
    let long = |size| Bytes::from(vec![b'1'; size]);
    let compares = vec![(b("1k"), Compare::Absent); MAX_OPERATIONS];
    let prepare_with = |participants: &[u16]| prepare_command(id(1, 1), get(), participants);

    let invalid = [
        // Client id 0, sequence number 0, and `first_incomplete` above the sequence number.
        exec_command(id(0, 1), 1, get()),
        exec_command(id(1, 0), 0, get()),
        exec_command(id(1, 1), 2, get()),
        Command::ForceVote {
            id: id(1, 1),
            first_incomplete: shardkv::SeqNum(2),
            shard: ShardId(1),
            participants: vec![ShardId(1)],
        },
        exec_command(id(1, 1), 1, MiniTransaction::default()),
        exec_command(id(1, 1), 1, MiniTransaction { compares, ..get() }),
        exec_command(id(1, 1), 1, MiniTransaction::single(long(MAX_KEY + 1), Op::Get)),
        exec_command(id(1, 1), 1, MiniTransaction::single(b("1k"), Op::Put(long(MAX_VALUE + 1)))),
        // Participant lists that are empty, unsorted or have a duplicate.
        prepare_with(&[]),
        prepare_with(&[1, 0]),
        prepare_with(&[1, 1]),
        // Shard 4 does not exist, and the last list omits the key's own shard.
        prepare_with(&[1, 4]),
        prepare_with(&[0, 2]),
    ];

    for (index, command) in invalid.into_iter().enumerate() {
        assert_eq!(group.apply(command), Response::Refused, "case {index}");
        simulator::assert_same!(group, before, "case {index} has changed the group");
    }
    assert_matches!(group.apply(prepare_with(&[0, 1])), Response::Votes(_));

    let mut harness = Harness::with_scheme(Scheme::HashTag, 512, &[1]);
    let mut group = harness.groups.remove(&Gid(1)).expect("group 1");
    let keys = (0..1000).map(|number| b(&number.to_string()));
    let by_shard: BTreeMap<_, _> =
        keys.map(|key| (group.group().map().shard_of(&key), key)).collect();
    let wide = |shards: usize| {
        let keys = by_shard.values().take(shards).cloned();
        MiniTransaction { compares: Vec::new(), ops: keys.map(|key| (key, Op::Delete)).collect() }
    };
    assert_eq!(exec(&mut group, id(1, 1), wide(MAX_PARTICIPANTS + 1)), Response::Refused);
    let response = exec(&mut group, id(1, 1), wide(MAX_PARTICIPANTS));
    assert_eq!(response, committed(&vec![OpResult::Deleted(false); MAX_PARTICIPANTS]));
}

#[test]
fn each_served_shard_votes_once() {
    let mut group = group_with_even_shards();
    let ops = [("0a", Op::Put(b("x"))), ("1a", Op::Put(b("y"))), ("2a", Op::Get)];
    let absent = ReadResult { value: None, version: Version(0), deadline: None };
    let expected = votes(&[
        (0, Vote::Yes(vec![OpResult::Written(Version(0))])),
        (1, Vote::WrongGroup),
        (2, Vote::Yes(vec![OpResult::Read(absent)])),
    ]);
    for _ in 0..2 {
        assert_eq!(prepare(&mut group, id(1, 1), &ops, &[0, 1, 2]), expected);
    }
    let statuses = [0, 1, 2, 9].map(|shard| txn_status(&group, id(1, 1), shard));
    let prepared = TxnStatus::Prepared;
    let wrong_group = TxnStatus::WrongGroup;
    assert_eq!(statuses, [prepared, wrong_group, prepared, wrong_group]);
    assert_eq!(decide(&mut group, id(1, 1), 1, Commit), wrong_group);
    assert_eq!(decide(&mut group, id(1, 1), 0, Commit), TxnStatus::Committed);
    assert_eq!(txn_status(&group, id(1, 1), 2), prepared, "decisions are per shard");
    assert_eq!(value(&group, "0a"), Some(b("x")));
}

#[test]
fn prepared_transaction_holds_locks_until_decided() {
    let mut group = group_with_all_shards(4);
    exec(&mut group, id(2, 1), body(&[("0r", Op::Put(b("r"))), ("0w", Op::Put(b("old")))]));
    let holder = id(1, 1);
    prepare(&mut group, holder, &[("0r", Op::Get), ("0w", Op::Put(b("new")))], &[0]);

    // A write lock blocks reads and writes.
    for op in [Op::Get, Op::Put(b("x"))] {
        assert_eq!(
            exec(&mut group, id(2, 2), MiniTransaction::single(b("0w"), op)),
            Response::Blocked(holder)
        );
    }
    let read = group.query(Query::Read(vec![b("0r"), b("0w")]));
    assert_eq!(read, QueryResult::Blocked(holder));

    // A read lock blocks only writes.
    assert_eq!(value(&group, "0r"), Some(b("r")));
    let found = ReadResult { value: Some(b("r")), version: Version(1), deadline: None };
    let get = exec(&mut group, id(2, 3), MiniTransaction::single(b("0r"), Op::Get));
    assert_eq!(get, committed(&[OpResult::Read(found)]));
    assert_eq!(exec(&mut group, id(2, 4), append("0r", "!")), Response::Blocked(holder));
    assert_eq!(
        exec(&mut group, holder, append("0r", "!")),
        Response::Undecided,
        "the id is already prepared"
    );

    assert_eq!(decide(&mut group, holder, 0, Commit), TxnStatus::Committed);
    assert_eq!(value(&group, "0w"), Some(b("new")));
    // The blocked request was not recorded, so its retry is executed.
    assert_eq!(
        exec(&mut group, id(2, 4), append("0r", "!")),
        committed(&[OpResult::Written(Version(4))])
    );
}

#[test]
fn plain_write_is_blocked_by_any_lock_unless_it_is_a_duplicate() {
    for op in [Op::Get, Op::Put(b("x"))] {
        let mut group = group_with_all_shards(4);
        let holder = id(1, 1);
        let write = |seq| write_command(id(2, seq), "0k", "a");
        assert_eq!(group.apply(write(1)), write_done(1));
        prepare(&mut group, holder, &[("0k", op)], &[0]);
        assert_eq!(group.apply(write(2)), Response::Blocked(holder));
        assert_eq!(group.apply(write(1)), write_done(1));
        decide(&mut group, holder, 0, Abort);
        assert_eq!(value(&group, "0k"), Some(b("a")));
        assert_eq!(group.apply(write(2)), write_done(2));
    }
}

#[test]
fn shard_keeps_voting_no_after_conflict_ends() {
    let mut group = group_with_all_shards(4);
    let put = [("0w", Op::Put(b("x")))];
    let yes = votes(&[(0, Vote::Yes(vec![OpResult::Written(Version(0))]))]);
    let no = votes(&[(0, Vote::No(AbortReason::Conflict(id(1, 1))))]);
    assert_eq!(prepare(&mut group, id(1, 1), &put, &[0]), yes);
    assert_eq!(prepare(&mut group, id(2, 1), &put, &[0]), no);
    assert_eq!(decide(&mut group, id(1, 1), 0, Abort), TxnStatus::Aborted);
    assert_eq!(value(&group, "0w"), None);
    assert_eq!(prepare(&mut group, id(2, 1), &put, &[0]), no);
    assert_eq!(decide(&mut group, id(2, 1), 0, Commit), TxnStatus::Aborted, "the shard voted no");
    assert_eq!(prepare(&mut group, id(2, 2), &put, &[0]), yes);
}

#[test]
fn forced_vote_blocks_prepare_and_is_kept_until_expiry() {
    let mut group = group_with_all_shards(4);
    let txn = id(1, 1);
    assert_eq!(decide(&mut group, txn, 0, Commit), TxnStatus::Absent, "the shard has not voted");

    let participants = vec![ShardId(0), ShardId(2)];
    let force_vote = Command::ForceVote {
        id: txn,
        first_incomplete: shardkv::SeqNum(0),
        shard: ShardId(0),
        participants,
    };
    assert_eq!(group.apply(force_vote), Response::TxnStatus(vec![TxnStatus::Aborted]));
    assert_eq!(txn_status(&group, txn, 2), TxnStatus::Absent);

    let ops = [("0a", Op::Put(b("x"))), ("2a", Op::Put(b("y")))];
    let preempted = || Vote::No(AbortReason::Preempted);
    let no = votes(&[(0, preempted()), (2, preempted())]);
    assert_eq!(
        prepare(&mut group, txn, &ops, &[0, 2]),
        no,
        "the forced vote in shard 0 makes shard 2 vote no too"
    );

    let forget = || Command::Forget(vec![(txn, ShardId(0)), (txn, ShardId(2))]);
    assert_eq!(group.apply(forget()), Response::Ok);
    assert_eq!(txn_status(&group, txn, 0), TxnStatus::Aborted, "the client may still ask");

    group.apply(expire_below(2));
    assert_eq!(txn_status(&group, txn, 0), TxnStatus::Aborted, "a resolver may still ask");

    group.apply(forget());
    assert_eq!([0, 2].map(|shard| txn_status(&group, txn, shard)), [TxnStatus::ClientExpired; 2]);
    let all_expired = votes(&[(0, Vote::ClientExpired), (2, Vote::ClientExpired)]);
    assert_eq!(prepare(&mut group, txn, &ops, &[0, 2]), all_expired);
}

/// Returns a group in which client 1 has a full session in shard 0, and no stored status for
/// requests 1 and 2.
fn group_with_full_session() -> Participant {
    let mut group = group_with_all_shards(4);
    let full = 2 + shardkv::Limits::DEFAULT.max_responses as u64;
    let later = |seq| exec_command(id(1, seq), 1, MiniTransaction::single(b("0k"), Op::Get));
    for seq in 3..=full {
        assert_matches!(group.apply(later(seq)), Response::Outcome(_));
    }
    assert_eq!(group.apply(later(full + 1)), Response::SessionFull);
    group
}

/// The coordinator sends its abort only once. If the prepare took locks after it, they would stay for as
/// long as the group of shard 2 is down.
#[test]
fn abort_that_overtakes_its_prepare_is_recorded_in_a_full_session() {
    let mut group = group_with_full_session();
    let participants = vec![ShardId(0), ShardId(2)];
    let abort = Decision { id: id(1, 2), shard: ShardId(0), commit: false, participants };
    let decide = Command::Decide { decisions: vec![abort], can_wait: false };
    assert_eq!(group.apply(decide), Response::TxnStatus(vec![TxnStatus::Aborted]));

    let late = prepare(&mut group, id(1, 2), &[("0w", Op::Put(b("x")))], &[0, 2]);
    assert_eq!(late, votes(&[(0, Vote::No(AbortReason::Preempted))]));
}

#[test]
fn full_session_still_accepts_forced_vote_and_oldest_request() {
    let mut group = group_with_full_session();
    let participants = vec![ShardId(0), ShardId(2)];
    let force_vote = |first_incomplete| Command::ForceVote {
        id: id(1, 2),
        first_incomplete: shardkv::SeqNum(first_incomplete),
        shard: ShardId(0),
        participants: participants.clone(),
    };
    assert_eq!(group.apply(force_vote(1)), Response::SessionFull, "its own client must make room");
    assert_eq!(group.apply(force_vote(0)), Response::TxnStatus(vec![TxnStatus::Aborted]));
    let put = [("0w", Op::Put(b("x")))];
    let yes = votes(&[(0, Vote::Yes(vec![OpResult::Written(Version(0))]))]);
    assert_eq!(prepare(&mut group, id(1, 1), &put, &[0, 2]), yes, "the oldest request is accepted");
    assert_eq!(prepare(&mut group, id(1, 1), &put, &[0, 2]), yes, "its retry is accepted");
}

#[test]
fn retries_need_no_space_and_deletes_only_the_reserve() {
    let mut group = group_with_even_shards();
    let write = exec_command(id(1, 1), 1, append("0k", "value"));
    assert_eq!(group.needed_space(&write), Space::Headroom);
    group.apply(write.clone());
    assert_eq!(group.needed_space(&write), Space::None);
    let delete = prepare_command(id(1, 2), body(&[("0k", Op::Delete)]), &[0, 1]);
    assert_eq!(group.needed_space(&delete), Space::Reserve(Priority::Delete));
    group.apply(delete);
    decide(&mut group, id(1, 2), 0, Commit);
    assert_eq!(group.usage().freed_bytes, 7);
}

/// A client that got `NoSpace` instead of `WrongGroup` would never look for the right group.
#[test]
fn full_group_redirects_writes_to_shards_that_it_does_not_serve() {
    let mut harness = Harness::new(1, &[1, 2]);
    harness.assign(0, 2);
    harness.migrate();
    let body = append("0a", "x");
    for write in [exec_command(id(7, 1), 1, body.clone()), prepare_command(id(7, 2), body, &[0])] {
        assert_eq!(
            [1, 2].map(|gid| harness.group(gid).needed_space(&write)),
            [Space::None, Space::Headroom]
        );
    }
}

#[test]
fn only_the_first_deadline_of_a_key_needs_space() {
    let mut group = group_with_even_shards();
    let later = Op::Expire(table::Expiry::At(table::Timestamp(u64::MAX)));
    let expire = |seq| exec_command(id(1, seq), 1, body(&[("0k", later.clone())]));
    assert_ne!(group.needed_space(&expire(2)), Space::Headroom, "the key does not exist");
    group.apply(exec_command(id(1, 1), 1, append("0k", "value")));
    assert_eq!(group.needed_space(&expire(2)), Space::Headroom);
    let mut first = expire(2);
    let Command::Exec { leader_time, .. } = &mut first else { unreachable!() };
    *leader_time = Some(table::Timestamp(5));
    group.apply(first);
    assert_ne!(group.needed_space(&expire(3)), Space::Headroom);
}

#[test]
fn wrapper_cannot_delete_a_locked_key() {
    let mut group = group_with_all_shards(4);
    exec(&mut group, id(1, 1), on_each_key(&["0locked", "0free"], Op::Put(b("v"))));
    group.apply(prepare_command(id(2, 1), on_each_key(&["0locked"], Op::Get), &[0, 1]));
    group.write_if_unlocked(b"0locked", &table::Write::Delete);
    group.write_if_unlocked(b"0free", &table::Write::Delete);
    assert_eq!((value(&group, "0locked"), value(&group, "0free")), (Some(b("v")), None));
}
