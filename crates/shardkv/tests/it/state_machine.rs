//! The state machine of a single group: deduplication, ownership and limits.
//!
//! A key's first digit is its shard, and `id(1, 2)` is request 2 of client 1.

use std::assert_matches;

use bytes::Bytes;
use kvpaxos::{MAX_KEY, MAX_VALUE};
use paxosrsm::{
    Metered, StateMachine,
    memory::{Priority, Space},
};

use shardkv::{
    CloseRequest, Command, ConfigNum, Expect, Gid, Group, MigratorCommand, Query, QueryResult,
    Response, SeqNum, ShardId, WrongGroup, layer::ClosedRequests,
};

use crate::fixture::{
    Harness, Op, append, b, expired, id, pending_migrations, put, value, write, write_command,
    written,
};

fn group_with_all_shards(shards: u16) -> Group {
    Harness::new(shards, &[1]).groups.remove(&Gid(1)).expect("group 1")
}

/// Returns a group that serves shards 0 and 2, but not 1 and 3.
fn group_with_even_shards() -> Group {
    Harness::new(4, &[1, 2]).groups.remove(&Gid(1)).expect("group 1")
}

fn is_written(response: Response) -> bool {
    matches!(response, Response::Done(kvpaxos::Response::Written(_)))
}

#[test]
fn duplicate_request_returns_stored_response() {
    let mut group = group_with_all_shards(4);
    assert_eq!(write(&mut group, id(1, 1), append("1k", "a")), written(1));
    assert_eq!(write(&mut group, id(1, 2), append("1k", "b")), written(2));
    assert_eq!(write(&mut group, id(1, 1), append("1k", "a")), written(1));
    assert_eq!(value(&group, "1k"), Some(b("ab")));
    // Sequence numbers are per client.
    assert_eq!(write(&mut group, id(2, 1), append("1k", "c")), written(3));
}

#[test]
fn request_below_first_incomplete_is_refused() {
    let mut group = group_with_all_shards(4);
    let mut send = |seq, first_incomplete| {
        group.apply(write_command(id(1, seq), first_incomplete, append("1k", "x")))
    };
    assert!(is_written(send(1, 1)) && is_written(send(5, 2)));
    assert_eq!(send(1, 1), Response::Closed, "request 5 has closed those below 2");
    // Concurrent requests may arrive out of order.
    assert!(is_written(send(3, 2)) && is_written(send(6, 6)));
    assert_eq!(send(4, 2), Response::Closed, "closed before it arrived");
    assert_eq!(value(&group, "1k"), Some(b("xxxx")));
}

#[test]
fn expired_client_is_refused_and_forgotten() {
    let mut group = group_with_all_shards(4);
    assert_eq!(write(&mut group, id(1, 1), append("1k", "a")), written(1));
    assert_eq!(write(&mut group, id(5, 1), append("1k", "b")), written(2));
    // The second command is outdated and must not revive any client.
    for below in [5, 1] {
        assert_eq!(
            group.apply(Command::Migrator(MigratorCommand::ExpireClients(expired(below)))),
            Response::Ok
        );
        for client in [1, 4] {
            assert_eq!(
                write(&mut group, id(client, 1), append("1k", "a")),
                Response::ClientExpired
            );
        }
    }
    assert_eq!(write(&mut group, id(5, 1), append("1k", "b")), written(2));
    assert_eq!(group.shard_for_key(b"1k").expect("served").sessions().iter().count(), 1);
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
    for key in ["1k", "3k"] {
        assert_eq!(write(&mut group, id(1, 1), put(key, "x")), wrong_group(1), "{key}");
        simulator::assert_same!(group, before, "the write of {key} has changed the group");
        assert_matches!(group.query(Query::Get(b(key))), QueryResult::WrongGroup(_));
    }
    assert_eq!(write(&mut group, id(1, 1), append("0k", "a")), written(1));
    let mut unconfigured = Group::new(Gid(1));
    assert_eq!(write(&mut unconfigured, id(1, 1), append("0k", "a")), wrong_group(0));
}

#[test]
fn failed_compare_is_remembered_after_its_cause_disappears() {
    let mut group = group_with_all_shards(4);
    let cas = || Op::Cas { key: b("1k"), expect: Expect::Value(b("a")), value: b("b") };
    let failed = Response::Done(kvpaxos::Response::CompareFailed(None));
    assert_eq!(write(&mut group, id(1, 1), cas()), failed);
    write(&mut group, id(2, 1), put("1k", "a"));
    assert_eq!(write(&mut group, id(1, 1), cas()), failed);
    assert_eq!(value(&group, "1k"), Some(b("a")));
    assert_eq!(write(&mut group, id(1, 2), cas()), written(2));
}

#[test]
fn full_session_refuses_new_requests() {
    let mut group = group_with_all_shards(4);
    let limit = shardkv::Limits::DEFAULT.max_responses as u64;
    for seq in 1..=limit {
        assert!(is_written(write(&mut group, id(1, seq), append("1k", "x"))));
    }
    assert_eq!(write(&mut group, id(1, limit + 1), append("1k", "x")), Response::SessionFull);
    assert!(is_written(write(&mut group, id(1, 1), append("1k", "x"))), "a duplicate is answered");
    assert!(is_written(write(&mut group, id(2, 1), append("1k", "x"))), "the limit is per client");
    assert!(is_written(group.apply(write_command(id(1, limit + 1), 2, append("1k", "x")))));
    assert_eq!(
        value(&group, "1k").map(|value| value.len()),
        Some(shardkv::Limits::DEFAULT.max_responses + 2)
    );
}

#[test]
fn invalid_command_is_refused_and_changes_nothing() {
    let mut group = group_with_all_shards(4);
    let before = group.clone();
    let long = |size| Bytes::from(vec![b'1'; size]);
    let invalid = [
        // Client id 0, sequence number 0, and `first_incomplete` above the sequence number.
        write_command(id(0, 1), 1, put("1k", "v")),
        write_command(id(1, 0), 0, put("1k", "v")),
        write_command(id(1, 1), 2, put("1k", "v")),
        write_command(id(1, 1), 1, Op::PutMany(vec![(b("1k"), b("v"))])),
        write_command(id(1, 1), 1, Op::Delete(long(MAX_KEY + 1))),
        write_command(id(1, 1), 1, Op::Put(b("1k"), long(MAX_VALUE + 1))),
    ];
    for (index, command) in invalid.into_iter().enumerate() {
        assert_eq!(group.apply(command), Response::Refused, "case {index}");
        simulator::assert_same!(group, before, "case {index} has changed the group");
    }
    assert_eq!(write(&mut group, id(1, 1), Op::Put(long(MAX_KEY), long(MAX_VALUE))), written(1));
}

#[test]
fn full_session_still_accepts_oldest_request() {
    let mut group = group_with_all_shards(4);
    let mut send = |seq| write(&mut group, id(1, seq), put("0k", "v"));
    let limit = shardkv::Limits::DEFAULT.max_responses as u64;
    assert!((2..=limit + 1).all(|seq| is_written(send(seq))));
    assert_eq!(send(limit + 2), Response::SessionFull);
    assert_eq!(send(1), written(limit + 1));
    assert_eq!(send(1), written(limit + 1), "its retry is answered");
}

#[test]
fn close_keeps_only_the_responses_of_the_listed_requests() {
    let limits = shardkv::Limits { max_responses: 4, ..shardkv::Limits::DEFAULT };
    let mut group = group_with_all_shards(4).with_limits(limits);
    let send = |group: &mut Group, seq| write(group, id(1, seq), put("0k", "v"));
    let close = |below, except: &[u64]| {
        let except = except.iter().copied().map(SeqNum).collect();
        let closed = ClosedRequests { below: SeqNum(below), except };
        Command::Close(CloseRequest { client: id(1, 1).client, closed, shards: vec![ShardId(0)] })
    };
    assert!((1..=4).all(|seq| is_written(send(&mut group, seq))));
    assert_eq!(send(&mut group, 5), Response::SessionFull);
    assert_eq!(group.apply(close(6, &[3, 1])), Response::Refused, "the list is not in order");
    group.apply(close(6, &[1, 3, 5]));
    // This earlier list was delayed, and does not open request 2 again.
    group.apply(close(4, &[1, 2, 3]));
    let expected = [written(1), Response::Closed, written(3), Response::Closed, written(5)];
    assert_eq!([1, 2, 3, 4, 5].map(|seq| send(&mut group, seq)), expected);
    assert!((6..=9).all(|seq| is_written(send(&mut group, seq))), "listed requests take no room");
    assert_eq!(send(&mut group, 10), Response::SessionFull);
}

#[test]
fn applied_write_counts_as_load() {
    let mut group = group_with_all_shards(1);
    write(&mut group, id(1, 1), put("0k", "v"));
    assert_eq!(pending_migrations(&group).op_counts, [(ShardId(0), 1)]);
}

#[test]
fn retry_of_a_large_request_is_answered_without_the_log() {
    let mut group = group_with_all_shards(4);
    let command = write_command(id(1, 1), 1, append("1k", &"v".repeat(MAX_VALUE)));
    assert_eq!(group.cached_response(&command), None);
    assert_eq!(group.apply(command.clone()), written(1));
    assert_eq!(group.cached_response(&command), Some(written(1)));
    for other in [group_with_even_shards(), Group::new(Gid(2))] {
        assert_eq!(other.cached_response(&command), None);
    }
}

#[test]
fn retries_need_no_space_and_deletes_only_the_reserve() {
    let mut group = group_with_even_shards();
    let write = write_command(id(1, 1), 1, append("0k", "value"));
    assert_eq!(group.needed_space(&write), Space::Headroom);
    group.apply(write.clone());
    assert_eq!(group.needed_space(&write), Space::None);
    let delete = write_command(id(1, 2), 1, Op::Delete(b("0k")));
    assert_eq!(group.needed_space(&delete), Space::Reserve(Priority::Delete));
    group.apply(delete);
    assert_eq!(group.usage().freed_bytes, 7);
}

#[test]
fn snapshot_shares_the_sessions_of_unchanged_shards() {
    let mut group = group_with_all_shards(2);
    write(&mut group, id(1, 1), put("0idle", "v"));
    write(&mut group, id(1, 2), put("1active", "v"));
    let snapshot = group.clone();
    write(&mut group, id(1, 3), put("1active", "w"));
    let address = |group: &Group, key: &[u8]| {
        group.shard_for_key(key)?.sessions().get(id(1, 1).client).map(std::ptr::from_ref)
    };
    let is_shared = address(&snapshot, b"0idle") == address(&group, b"0idle");
    simulator::assert_choice(
        is_shared,
        "a snapshot does not copy the sessions of an unchanged shard",
    );
    assert_ne!(address(&snapshot, b"1active"), address(&group, b"1active"));
}

#[test]
fn sessions_encode_alike_in_whichever_order_their_clients_came() {
    let encoded = |clients: Vec<u64>| {
        let mut sessions = shardkv::layer::ShardSessions::<()>::default();
        let mut bytes = Vec::new();
        for client in clients {
            sessions.update(id(client, 1).client, |_| ());
        }
        sessions.expire(expired(400), |_, ()| false);
        paxosrsm::state_machine::encode(&sessions, &mut bytes);
        (bytes, sessions.items(0).collect::<Vec<_>>())
    };
    assert_eq!(encoded((1..500).collect()), encoded((400..500).rev().collect()));
}
