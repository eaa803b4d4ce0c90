//! Multi-key operations and scans on the state machine.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvpaxos::{
    Command, Expect, KeyRange, MAX_RESULT_BYTES, MAX_VALUE, Page, Query, QueryResult, Response,
    Scan, Store, Version,
};
use paxosrsm::Service;
use protocol::Rng;

use crate::b;

fn get_many(store: &Store, keys: &[&str]) -> QueryResult {
    store.query(Query::GetMany(keys.iter().copied().map(b).collect()))
}

fn scan(store: &Store, scan: Scan) -> Page {
    match store.query(Query::Scan(scan)) {
        QueryResult::Page(page) => page,
        other => panic!("expected a page, got {other:?}"),
    }
}

#[test]
fn put_many_writes_pairs_in_order() {
    let mut store = Store::default();
    store.apply(Command::Put(b("old"), b("o")));
    let pairs = [("a", "1"), ("b", "2"), ("old", "n"), ("a", "3")];
    let pairs = pairs.iter().map(|(key, value)| (b(key), b(value))).collect();
    assert_eq!(store.apply(Command::PutMany(pairs)), Response::Written(Version(5)));
    let present = |value: &str, version| Some((b(value), Version(version)));
    let actual = get_many(&store, &["b", "missing", "a", "old", "b"]);
    let expected = vec![present("2", 3), None, present("3", 5), present("n", 4), present("2", 3)];
    assert_eq!(actual, QueryResult::Many(expected));
}

#[test]
fn invalid_put_many_writes_nothing() {
    let mut store = Store::default();
    let large = Bytes::from(vec![0; MAX_VALUE + 1]);
    let command = Command::PutMany(vec![(b("a"), b("1")), (b("b"), large)]);
    assert_eq!(store.apply(command), Response::TooLarge);
    assert_eq!(store.apply(Command::PutMany(Vec::new())), Response::TooLarge);
    assert!(store.table().is_empty());
    assert_eq!(store.apply(Command::Put(b("a"), b("1"))), Response::Written(Version(1)));
}

#[test]
fn get_many_result_size_is_limited() {
    let mut store = Store::default();
    let third_of_limit = Bytes::from(vec![7; MAX_RESULT_BYTES / 3]);
    for key in ["a", "b", "c"] {
        store.apply(Command::Put(b(key), third_of_limit.clone()));
    }
    store.apply(Command::Put(b("d"), b("")));
    assert!(
        matches!(get_many(&store, &["a", "b", "c", "d"]), QueryResult::Many(all) if all.len() == 4)
    );
    store.apply(Command::Put(b("d"), b("x")));
    assert_eq!(get_many(&store, &["a", "b", "c", "d"]), QueryResult::TooLarge);
}

/// Applies a random command to the store and to a reference model, and checks that they agree.
fn apply_random_command(
    store: &mut Store,
    model: &mut BTreeMap<Bytes, Bytes>,
    rng: &mut Rng,
    key_count: u64,
) {
    let key = |rng: &mut Rng| b(&format!("k{}", rng.below(key_count)));
    let mut value = rng.next_u64().to_string().into_bytes();
    value.resize(4000, b'.'); // A few dozen of these values fill a page.
    let value = Bytes::from(value);
    let target = key(rng);
    match rng.below(8) {
        0 | 1 => {
            let response = store.apply(Command::Delete(target.clone()));
            assert_eq!(response, Response::Existed(model.remove(&target).is_some()));
        }
        2 => {
            let response = store.apply(Command::Cas(target.clone(), Expect::Absent, value.clone()));
            let absent = !model.contains_key(&target);
            assert_eq!(matches!(response, Response::Written(_)), absent);
            model.entry(target).or_insert(value);
        }
        3 | 4 => {
            let pairs: Vec<_> = (0..=rng.below(5)).map(|_| (key(rng), value.clone())).collect();
            store.apply(Command::PutMany(pairs.clone()));
            model.extend(pairs);
        }
        _ => {
            store.apply(Command::Put(target.clone(), value.clone()));
            model.insert(target, value);
        }
    }
}

/// Between pages, other keys are created and deleted, and the store may be restored from a
/// snapshot.
#[test]
fn scan_returns_every_key_once_in_byte_order() {
    let (mut deleted, mut pages) = (0, 0);
    let runs = sim::seeds(10, |seed| {
        let mut rng = Rng::new(seed);
        let (mut store, mut model) = (Store::default(), BTreeMap::new());
        let key_count = 1 + rng.below(2_000);
        for _ in 0..key_count {
            apply_random_command(&mut store, &mut model, &mut rng, key_count);
        }
        let mut next = Some(b("k"));
        while let Some(start) = next {
            deleted += usize::from(start != "k" && !model.contains_key(&start));
            let range = KeyRange { start: start.clone(), ..KeyRange::prefix("k") };
            let page = scan(&store, Scan::new(range));
            assert!(page.next.as_ref().is_none_or(|next| *next > start), "the cursor must advance");
            // The pages divide the range among them, and each holds exactly the keys of its part.
            let part = KeyRange { start, end: page.next.clone() };
            let found = page.entries.iter().map(|(key, entry)| (key, &entry.value));
            assert!(found.eq(model.iter().filter(|(key, _)| part.contains(key))), "in {part:?}");
            pages += 1;
            next = page.next;
            for _ in 0..rng.below(300) {
                apply_random_command(&mut store, &mut model, &mut rng, key_count);
            }
            if rng.chance(300) {
                store = paxosrsm::conformance::restore::<Store>(&Bytes::from(
                    store.snapshot().into_bytes(),
                ))
                .expect("a valid snapshot");
            }
        }
        let expected: BTreeMap<_, _> = model.iter().collect();
        let snapshot = Bytes::from(store.snapshot().into_bytes());
        let restored =
            paxosrsm::conformance::restore::<Store>(&snapshot).expect("a valid snapshot");
        assert!(
            expected
                .iter()
                .all(|(key, value)| restored.get(key).is_some_and(|entry| entry.0 == *value))
        );
        assert_eq!(restored.snapshot().into_bytes(), snapshot, "a restore changes nothing");
    });
    let is_varied = pages > 2 * runs.len() && deleted > 0;
    assert!(
        is_varied || sim::is_replay(),
        "weak coverage: {pages} pages, {deleted} cursors whose key was deleted"
    );
}
