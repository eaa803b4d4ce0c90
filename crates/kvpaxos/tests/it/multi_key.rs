//! Multi-key operations and scans on the state machine.

use std::{assert_matches, collections::BTreeMap};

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
fn get_many_has_a_result_for_each_key_in_the_given_order() {
    let mut store = Store::default();
    store.apply(Command::Put(b("k"), b("v")));
    let found = Some((b("v"), Version(1)));
    let expected = QueryResult::Many(vec![found.clone(), None, found]);
    assert_eq!(get_many(&store, &["k", "absent", "k"]), expected);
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
    assert!(store.table().is_empty(), "the pair before the invalid one was written");
    assert_eq!(store.apply(Command::PutMany(Vec::new())), Response::TooLarge);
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
    assert_matches!(
        get_many(&store, &["a", "b", "c", "d"]),
        QueryResult::Many(all) if all.len() == 4,
        "the values are exactly at the limit"
    );
    store.apply(Command::Put(b("d"), b("x")));
    assert!(get_many(&store, &["a", "b", "c", "d"]) == QueryResult::TooLarge, "one byte too many");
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
    let exists = model.contains_key(&target);

    let mut apply = |command: Command| {
        let response = store.apply(command.clone());
        simulator::event!("{}: {response:?}", format!("{command:?}").replace('.', ""));
        response
    };

    let state = if exists { "present" } else { "absent" };
    match rng.below(8) {
        0 | 1 => {
            let response = apply(Command::Delete(target.clone()));
            assert!(response == Response::Existed(exists), "map semantics: {target:?} was {state}");
            model.remove(&target);
        }
        2 => {
            let response = apply(Command::Cas {
                key: target.clone(),
                expect: Expect::Absent,
                value: value.clone(),
            });
            let is_written = matches!(response, Response::Written(_));
            assert!(is_written != exists, "map semantics: {target:?} was {state}");
            model.entry(target).or_insert(value);
        }
        3 | 4 => {
            let pairs: Vec<_> = (0..=rng.below(5)).map(|_| (key(rng), value.clone())).collect();
            apply(Command::PutMany(pairs.clone()));
            model.extend(pairs);
        }
        _ => {
            apply(Command::Put(target.clone(), value.clone()));
            model.insert(target, value);
        }
    }
}

/// Between pages, other keys are created and deleted, and the store may be restored from a
/// snapshot.
#[test]
fn scan_returns_every_key_once_in_byte_order() {
    let mut deleted = 0;
    let mut pages = 0;
    let runs = simulator::seeds(10, |seed| {
        let mut rng = Rng::new(seed);
        let mut store = Store::default();
        let mut model = BTreeMap::new();
        let key_count = 1 + rng.below(2_000);
        for _ in 0..key_count {
            apply_random_command(&mut store, &mut model, &mut rng, key_count);
        }

        let mut next = Some(b("k"));
        while let Some(start) = next {
            deleted += usize::from(start != "k" && !model.contains_key(&start));
            let range = KeyRange { start: start.clone(), ..KeyRange::prefix("k") };
            let page = scan(&store, Scan::new(range));
            let keys: Vec<_> = page.entries.iter().map(|(key, _)| key).collect();
            simulator::event!(
                "a scan from {start:?} returns {keys:?}, and continues at {:?}",
                page.next
            );

            let has_advanced = page.next.as_ref().is_none_or(|next| *next > start);
            assert!(has_advanced, "exact scan: the cursor has not advanced");
            let part = KeyRange { start, end: page.next.clone() };
            let expected: Vec<_> = model.keys().filter(|key| part.contains(key)).collect();
            let at = keys.iter().zip(&expected).take_while(|(key, other)| key == other).count();
            let found = keys.get(at);
            let expected = expected.get(at);
            assert!(
                found == expected,
                "exact scan: key {at} of the page is {found:?}, not {expected:?}"
            );
            for (key, entry) in &page.entries {
                simulator::assert_same!(
                    entry.value,
                    model[key],
                    "map semantics: {key:?} has another value"
                );
            }

            pages += 1;
            next = page.next;
            for _ in 0..rng.below(300) {
                apply_random_command(&mut store, &mut model, &mut rng, key_count);
            }
            if rng.chance(300) {
                simulator::event!("the store restarts from a snapshot");
                store = paxosrsm::conformance::restore::<Store>(&Bytes::from(
                    store.snapshot().into_bytes(),
                ))
                .expect("a valid snapshot");
            }
        }

        let snapshot = Bytes::from(store.snapshot().into_bytes());
        let restored =
            paxosrsm::conformance::restore::<Store>(&snapshot).expect("a valid snapshot");
        for (key, value) in &model {
            let is_kept = restored.get(key).is_some_and(|entry| entry.0 == value);
            assert!(is_kept, "map semantics: the final snapshot lacks the value of {key:?}");
        }
        let is_equal = restored.snapshot().into_bytes() == snapshot;
        assert!(
            is_equal,
            "deterministic apply: a restore has changed the state\n{}",
            simulator::difference(&restored, &store)
        );
    });

    let is_varied = pages > 2 * runs.len() && deleted > 0;
    simulator::assert_choice(
        is_varied || simulator::has_few_seeds(),
        "these seeds delete the key of a cursor",
    );
}
