//! Multi-key operations and scans on the state machine.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvpaxos::{
    Command, Cursor, Expect, MAX_KEYS_PER_CALL, MAX_RESULT_BYTES, MAX_SCAN_BYTES, MAX_SCAN_KEYS,
    MAX_VALUE, Page, Projection, Query, QueryResult, Response, Store, Version,
};
use paxosrsm::StateMachine;
use protocol::Rng;

use crate::b;

fn get_many(store: &Store, keys: &[&str]) -> QueryResult {
    store.query(Query::GetMany(keys.iter().copied().map(b).collect()))
}

fn scan(store: &Store, prefix: &str, cursor: Cursor, projection: Projection) -> Page {
    match store.query(Query::Scan { prefix: b(prefix), cursor, projection }) {
        QueryResult::Page(page) => page,
        other => panic!("expected a page, got {other:?}"),
    }
}

/// Returns the number of entries in each page of a whole scan.
fn page_sizes(store: &Store, prefix: &str, projection: Projection) -> Vec<usize> {
    let page_at = |cursor| scan(store, prefix, cursor, projection);
    let pages = std::iter::successors(Some(page_at(Cursor::START)), |page| page.next.map(page_at));
    pages.take(store.len() + 1).map(|page| page.entries.len()).collect()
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
    assert!(store.is_empty());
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

#[test]
fn scan_page_is_bounded_in_keys_and_bytes() {
    let mut store = Store::default();
    let batches = 3 * MAX_SCAN_KEYS / MAX_KEYS_PER_CALL;
    for batch in 0..batches {
        let pair = |n: usize| (b(&format!("{}{batch}.{n}", ["x", "y"][n % 2])), b("v"));
        store.apply(Command::PutMany((0..MAX_KEYS_PER_CALL).map(pair).collect()));
    }
    assert_eq!(page_sizes(&store, "", Projection::Keys), [MAX_SCAN_KEYS; 3]);
    let page = scan(&store, "", Cursor::START, Projection::Keys);
    assert!(page.entries.iter().all(|entry| entry.value.is_none()));
    // Keys without the prefix count toward the limit too.
    let sizes = page_sizes(&store, "x", Projection::Keys);
    assert_eq!((sizes.len(), sizes.iter().sum::<usize>()), (3, 3 * MAX_SCAN_KEYS / 2));
    assert_eq!(page_sizes(&store, "z", Projection::Keys), [0; 3]);
    // A client may send any cursor.
    for cursor in [0, 1, u64::MAX - 1].map(Cursor) {
        assert!(scan(&store, "", cursor, Projection::Keys).entries.len() <= MAX_SCAN_KEYS);
    }
    // The page ends with the value that reaches the byte limit.
    let mut store = Store::default();
    for n in 0..4 {
        store.apply(Command::Put(b(&format!("l{n}")), Bytes::from(vec![0; MAX_SCAN_BYTES / 2])));
    }
    assert_eq!(page_sizes(&store, "l", Projection::Values), [2, 2]);
    assert_eq!(page_sizes(&store, "l", Projection::Keys), [4]);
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
    value.resize(4000, b'.'); // A few hundred of these values fill a page.
    let value = Bytes::from(value);
    let target = key(rng);
    match rng.below(8) {
        0 | 1 => {
            let response = store.apply(Command::Delete(target.clone()));
            assert_eq!(response, Response::Deleted(model.remove(&target).is_some()));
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
fn scan_returns_every_key_present_throughout() {
    let (mut deleted, mut pages) = (0, 0);
    let runs = sim::seeds(10, |seed| {
        let mut rng = Rng::new(seed);
        let (mut store, mut model) = (Store::default(), BTreeMap::new());
        let key_count = 1 + rng.below(2_000);
        for _ in 0..key_count {
            apply_random_command(&mut store, &mut model, &mut rng, key_count);
        }
        let mut always_present: BTreeSet<Bytes> = model.keys().cloned().collect();
        let mut found = BTreeSet::new();
        let (mut next, mut cursors) = (Some(Cursor::START), BTreeSet::new());
        while let Some(cursor) = next {
            let page = scan(&store, "k", cursor, Projection::Values);
            for entry in page.entries {
                assert_eq!(model.get(&entry.key), entry.value.as_ref(), "wrong value");
                found.insert(entry.key);
            }
            pages += 1;
            assert!(cursors.insert(cursor), "the cursor must advance");
            next = page.next;
            for _ in 0..rng.below(300) {
                apply_random_command(&mut store, &mut model, &mut rng, key_count);
                always_present.retain(|key| model.contains_key(key));
            }
            if next.is_some() {
                deleted += found.iter().filter(|key| !model.contains_key(*key)).count();
            }
            if rng.chance(300) {
                store = Store::restore(&Bytes::from(store.snapshot().into_bytes()))
                    .expect("a valid snapshot");
            }
        }
        let missed: Vec<_> = always_present.difference(&found).collect();
        assert!(missed.is_empty(), "the scan missed {missed:?}");
        let expected: BTreeMap<_, _> = model.iter().collect();
        let snapshot = Bytes::from(store.snapshot().into_bytes());
        let restored = Store::restore(&snapshot).expect("a valid snapshot");
        assert!(
            expected
                .iter()
                .all(|(key, value)| restored.get(key).is_some_and(|entry| entry.0 == *value))
        );
        assert_eq!(
            restored.snapshot().into_bytes(),
            snapshot,
            "a restore keeps the order of the keys"
        );
    });
    let is_varied = pages > 2 * runs.len() && deleted > 0;
    assert!(
        is_varied || sim::is_replay(),
        "weak coverage: {pages} pages, {deleted} keys deleted behind the cursor"
    );
}
