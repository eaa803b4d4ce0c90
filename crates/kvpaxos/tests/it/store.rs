//! The semantics and size limits of the state machine's commands.

use bytes::Bytes;
use kvpaxos::{
    Command, Expect, MAX_COMMAND, MAX_KEY, MAX_KEYS_PER_CALL, MAX_VALUE, Query, QueryResult,
    Response, Store, Version,
};
use paxosrsm::{Codec, Service};

use crate::b;

fn put(store: &mut Store, key: &'static str, value: &'static str) -> Response {
    store.apply(Command::Put(b(key), b(value)))
}

fn cas(store: &mut Store, key: &'static str, expect: Expect, value: &'static str) -> Response {
    store.apply(Command::Cas { key: b(key), expect, value: b(value) })
}

fn written(version: u64) -> Response {
    Response::Written(Version(version))
}

#[test]
fn get_reflects_put_append_and_delete() {
    let mut store = Store::default();
    assert_eq!(store.query(Query::Get(b("k"))), QueryResult::One(None));
    assert_eq!(put(&mut store, "k", "a"), written(1));
    assert_eq!(store.apply(Command::Append(b("k"), b("b"))), written(2));
    assert_eq!(store.apply(Command::Append(b("new"), b("c"))), written(3));
    assert_eq!(store.query(Query::Get(b("k"))), QueryResult::One(Some((b("ab"), Version(2)))));
    assert_eq!(store.query(Query::Get(b("new"))), QueryResult::One(Some((b("c"), Version(3)))));
    assert_eq!(put(&mut store, "k", "xy"), written(4));
    assert_eq!(store.query(Query::Get(b("k"))), QueryResult::One(Some((b("xy"), Version(4)))));
    assert_eq!(store.apply(Command::Delete(b("k"))), Response::Existed(true));
    assert_eq!(store.apply(Command::Delete(b("k"))), Response::Existed(false));
    assert_eq!(store.query(Query::Get(b("k"))), QueryResult::One(None));
    assert_eq!(store.table().len(), 1);
}

#[test]
fn only_an_append_keeps_the_deadline_of_a_key() {
    let deadline = Some(table::Timestamp(10));
    for (command, expected) in [
        (Command::Append(b("k"), b("b")), deadline),
        (Command::Put(b("k"), b("b")), None),
        (Command::PutMany(vec![(b("k"), b("b"))]), None),
        (Command::Cas { key: b("k"), expect: Expect::Value(b("a")), value: b("b") }, None),
    ] {
        let mut table = table::Table::default();
        table.write(&b("k"), &table::Write::Set { value: b("a"), deadline });
        command.clone().apply_to(&mut table);
        assert_eq!(table.get(b"k").and_then(|entry| entry.deadline), expected, "after {command:?}");
    }
}

#[test]
fn overwrite_leaves_earlier_reads_and_snapshots_intact() {
    let mut store = Store::default();
    put(&mut store, "k", "one");
    let QueryResult::One(Some((read, _))) = store.query(Query::Get(b("k"))) else {
        panic!("expected a value")
    };
    let snapshot = store.snapshot();
    put(&mut store, "k", "two");
    store.apply(Command::Append(b("k"), b("three")));
    put(&mut store, "k", "four4444");
    assert_eq!(read, "one");
    let old = paxosrsm::conformance::restore::<Store>(&Bytes::from(snapshot.into_bytes()))
        .expect("a valid snapshot");
    assert_eq!(old.get(b"k"), Some((b("one"), Version(1))));
}

#[test]
fn cas_compares_value_version_or_absence() {
    let mut store = Store::default();
    let compare_failed = |version: u64| Response::CompareFailed(Some(Version(version)));
    assert_eq!(cas(&mut store, "k", Expect::Value(b("a")), "x"), Response::CompareFailed(None));
    assert_eq!(
        cas(&mut store, "k", Expect::Version(Version(0)), "x"),
        Response::CompareFailed(None)
    );
    assert_eq!(cas(&mut store, "k", Expect::Absent, "a"), written(1));
    assert_eq!(cas(&mut store, "k", Expect::Absent, "x"), compare_failed(1));
    assert_eq!(cas(&mut store, "k", Expect::Value(b("other")), "x"), compare_failed(1));
    assert_eq!(cas(&mut store, "k", Expect::Value(b("a")), "b"), written(2));
    assert_eq!(cas(&mut store, "k", Expect::Version(Version(1)), "x"), compare_failed(2));
    assert_eq!(cas(&mut store, "k", Expect::Version(Version(2)), "c"), written(3));
    assert_eq!(store.query(Query::Get(b("k"))), QueryResult::One(Some((b("c"), Version(3)))));
    assert_eq!(put(&mut store, "other", "a"), written(4));
    assert_eq!(cas(&mut store, "k", Expect::Version(Version(4)), "x"), compare_failed(3));
}

#[test]
fn empty_value_differs_from_absent_key() {
    let mut store = Store::default();
    assert_eq!(cas(&mut store, "k", Expect::Value(b("")), "x"), Response::CompareFailed(None));
    put(&mut store, "k", "");
    assert_eq!(store.query(Query::Get(b("k"))), QueryResult::One(Some((b(""), Version(1)))));
    assert_eq!(
        cas(&mut store, "k", Expect::Absent, "x"),
        Response::CompareFailed(Some(Version(1)))
    );
    assert_eq!(cas(&mut store, "k", Expect::Value(b("")), "x"), written(2));
    assert_eq!(put(&mut store, "", "the empty key"), written(3));
    assert_eq!(
        store.query(Query::Get(b(""))),
        QueryResult::One(Some((b("the empty key"), Version(3))))
    );
}

/// A key that is deleted and recreated with the same value must fail a compare-and-set by version.
#[test]
fn versions_increase_across_deletion() {
    let mut store = Store::default();
    put(&mut store, "k", "a");
    store.apply(Command::Delete(b("k")));
    let Response::Written(new_version) = put(&mut store, "k", "a") else {
        panic!("the put failed")
    };
    assert!(new_version > Version(1));
    assert_eq!(
        cas(&mut store, "k", Expect::Version(Version(1)), "x"),
        Response::CompareFailed(Some(new_version))
    );
}

#[test]
fn key_and_value_limits_are_exact() {
    let bytes_of_len = |size: usize| Bytes::from(vec![b'x'; size]);
    for (size, is_valid) in [(MAX_KEY - 1, true), (MAX_KEY, true), (MAX_KEY + 1, false)] {
        for command in [
            Command::Put(bytes_of_len(size), b("v")),
            Command::Append(bytes_of_len(size), b("v")),
            Command::Cas { key: bytes_of_len(size), expect: Expect::Absent, value: b("v") },
            Command::Delete(bytes_of_len(size)),
        ] {
            assert_eq!(command.is_within_limits(), is_valid, "a key of {size} bytes");
            let response = Store::default().apply(command.clone());
            assert!((response != Response::TooLarge) == is_valid, "{command:?} gets {response:?}");
        }
    }

    for (size, is_valid) in [(MAX_VALUE - 1, true), (MAX_VALUE, true), (MAX_VALUE + 1, false)] {
        for command in [
            Command::Put(b("k"), bytes_of_len(size)),
            Command::Append(b("k"), bytes_of_len(size)),
            Command::Cas { key: b("k"), expect: Expect::Absent, value: bytes_of_len(size) },
            Command::Cas { key: b("k"), expect: Expect::Value(bytes_of_len(size)), value: b("v") },
        ] {
            assert_eq!(command.is_within_limits(), is_valid, "a value of {size} bytes");
            let response = Store::default().apply(command.clone());
            assert!((response != Response::TooLarge) == is_valid, "{command:?} gets {response:?}");
        }

        let mut store = Store::default();
        store.apply(Command::Put(b("k"), bytes_of_len(MAX_VALUE - 10)));
        let suffix = bytes_of_len(size + 10 - MAX_VALUE);
        let response = store.apply(Command::Append(b("k"), suffix));
        let expected = if is_valid { written(2) } else { Response::TooLarge };
        assert_eq!(response, expected, "an append results in {size} of at most {MAX_VALUE} bytes");
        let length = store.get(b"k").map(|(value, _)| value.len());
        assert_eq!(
            length,
            Some(if is_valid { size } else { MAX_VALUE - 10 }),
            "after {response:?}"
        );
    }
}

#[test]
fn failed_command_changes_nothing() {
    let mut store = Store::default();
    put(&mut store, "k", "a");
    let before = store.clone();
    for (name, command) in [
        ("compare-and-set", Command::Cas { key: b("k"), expect: Expect::Absent, value: b("x") }),
        ("put", Command::Put(b("k"), vec![0; MAX_VALUE + 1].into())),
        ("append", Command::Append(b("k"), vec![0; MAX_VALUE].into())),
        ("delete", Command::Delete(b("absent"))),
    ] {
        store.apply(command);
        simulator::assert_same!(store, before, "the {name} has changed a key or taken a version");
    }
}

#[test]
fn query_above_a_limit_is_refused() {
    let store = Store::default();
    assert_eq!(store.query(Query::Get(vec![0; MAX_KEY + 1].into())), QueryResult::TooLarge);
    let keys = vec![b("k"); MAX_KEYS_PER_CALL + 1];
    assert_eq!(store.query(Query::GetMany(keys)), QueryResult::TooLarge);
}

/// Two values that are each within the limit can exceed the command limit together.
#[test]
fn total_command_size_is_limited() {
    let bytes_of_len = |size: usize| Bytes::from(vec![b'x'; size]);
    let cas_overhead = 14 + 1; // Two tags and three lengths, plus a one-byte key.
    let many_overhead = 9 + 2 * (8 + 1); // Tag and count, then two lengths and a key per pair.
    for (size, is_valid) in [(MAX_COMMAND - 1, true), (MAX_COMMAND, true), (MAX_COMMAND + 1, false)]
    {
        let old = bytes_of_len(MAX_VALUE / 2);
        let new = bytes_of_len(size - cas_overhead - old.len());
        let cas = Command::Cas { key: b("k"), expect: Expect::Value(old), value: new };
        assert_eq!((cas.to_bytes().len(), cas.is_within_limits()), (size, is_valid), "Cas");

        let half = bytes_of_len(MAX_VALUE / 2);
        let rest = bytes_of_len(size - many_overhead - half.len());
        let many = Command::PutMany(vec![(b("a"), half), (b("b"), rest)]);
        assert_eq!((many.to_bytes().len(), many.is_within_limits()), (size, is_valid), "PutMany");
    }

    let expect_largest = Expect::Value(bytes_of_len(MAX_VALUE));
    assert!(
        !Command::Cas { key: b("k"), expect: expect_largest, value: bytes_of_len(MAX_VALUE) }
            .is_within_limits()
    );
    assert!(
        Command::Put(bytes_of_len(MAX_KEY), bytes_of_len(MAX_VALUE)).to_bytes().len()
            <= MAX_COMMAND
    );

    for (count, is_valid) in
        [(0, false), (1, true), (MAX_KEYS_PER_CALL, true), (MAX_KEYS_PER_CALL + 1, false)]
    {
        let pairs = vec![(b("k"), b("v")); count];
        assert_eq!(Command::PutMany(pairs.clone()).is_within_limits(), is_valid, "{count} pairs");
        let decoded = Command::decode(&Command::PutMany(pairs).to_bytes());
        assert_eq!(decoded.is_some(), is_valid, "{count} pairs");
        assert_eq!(
            Query::GetMany(vec![b("k"); count]).is_within_limits(),
            is_valid,
            "{count} keys"
        );
    }
}
