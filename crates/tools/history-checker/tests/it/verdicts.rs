//! Verdicts, counts and counterexamples for hand-written histories.

use std::{
    assert_matches,
    time::{Duration, Instant},
};

use history_checker::{
    Invocation, LimitExceeded, Linearizability, Operation, ReturnValue, StepKind, TxnStep, check,
};

use super::generator::{Rng, Workload, generate_history};

/// So long that a busy machine does not cut the shrinking short.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1200);

fn put(id: u64, client: u64, call_time: u64, value: &str) -> Operation {
    Operation::invoked(
        id,
        client,
        call_time,
        Invocation::Put { key: b"k".to_vec(), value: value.into() },
    )
}

fn get(id: u64, client: u64, call_time: u64) -> Operation {
    Operation::invoked(id, client, call_time, Invocation::Get { key: b"k".to_vec() })
}

fn returned(value: &str) -> ReturnValue {
    ReturnValue::Value(Some(value.into()))
}

/// A check is vacuous if no result in the history could have revealed a violation.
#[test]
fn vacuous_check_does_not_pass() {
    let empty = check(&[], CHECK_TIMEOUT);
    assert!(empty.is_vacuous() && !empty.passed());
    assert_eq!(empty.linearizability, Linearizability::Ok);

    let all_unknown: Vec<_> = (0..9).map(|id| put(id, id, id, "x")).collect();
    let all_unknown = check(&all_unknown, CHECK_TIMEOUT);
    assert!(all_unknown.is_vacuous() && !all_unknown.passed());
    assert_eq!(all_unknown.counts.unknown, 9);

    // A history with only reads, or only writes, is vacuous too.
    let only_reads = check(&[get(1, 1, 1).completed(2, ReturnValue::Value(None))], CHECK_TIMEOUT);
    assert!(only_reads.is_vacuous());
    let only_writes = check(&[put(1, 1, 1, "x").completed(2, ReturnValue::Done)], CHECK_TIMEOUT);
    assert!(only_writes.is_vacuous());
    assert!(only_writes.to_string().contains("vacuous"), "{only_writes}");
}

#[test]
fn unknown_write_applies_after_its_call_or_never() {
    let read = get(2, 2, 30).completed(40, returned("x"));
    assert!(check(&[put(1, 1, 10, "x"), read.clone()], CHECK_TIMEOUT).passed());
    assert_matches!(
        check(&[put(1, 1, 41, "x"), read], CHECK_TIMEOUT).linearizability,
        Linearizability::Illegal(_)
    );
    let read_missing = get(2, 2, 30).completed(40, ReturnValue::Value(None));
    assert!(check(&[put(1, 1, 10, "x"), read_missing], CHECK_TIMEOUT).passed());
}

#[test]
fn failed_write_has_no_effect() {
    let ops = [put(1, 1, 10, "x").failed(20), get(2, 2, 15).completed(40, returned("x"))];
    assert_matches!(check(&ops, CHECK_TIMEOUT).linearizability, Linearizability::Illegal(_));
}

#[test]
fn program_order_breaks_timestamp_ties() {
    let write = put(1, 1, 10, "x").completed(20, ReturnValue::Done);
    let missing = ReturnValue::Value(None);
    let same_client = [write.clone(), get(2, 1, 20).completed(30, missing.clone())];
    assert_matches!(
        check(&same_client, CHECK_TIMEOUT).linearizability,
        Linearizability::Illegal(_)
    );
    let other_client = [write, get(2, 2, 20).completed(30, missing)];
    assert!(check(&other_client, CHECK_TIMEOUT).passed());
}

#[test]
fn counterexample_omits_irrelevant_operations() {
    let mut ops = generate_history(Workload { keys: 1, ..Workload::PUTS }, 5);
    let end = ops.iter().filter_map(|op| op.return_time).max().unwrap_or(0) + 10;
    ops.push(put(1001, 91, end, "first").completed(end + 1, ReturnValue::Done));
    ops.push(put(1002, 92, end + 2, "second").completed(end + 3, ReturnValue::Done));
    ops.push(get(1003, 93, end + 4).completed(end + 5, returned("first")));

    // Move all operations to one key, so that shrinking has to discard the generated ones.
    for op in &mut ops {
        if let Invocation::Put { key, .. } | Invocation::Get { key } = &mut op.action {
            *key = b"k".to_vec();
        }
    }

    let report = check(&ops, CHECK_TIMEOUT);
    let Linearizability::Illegal(violation) = &report.linearizability else { panic!("{report}") };
    assert_eq!(
        violation.counterexample.iter().map(|op| op.id).collect::<Vec<_>>(),
        [1001, 1002, 1003]
    );
    assert_eq!(violation.culprit.id, 1003);
    assert_eq!(violation.key, b"k");
    assert!(report.to_string().starts_with("NOT linearizable"), "{report}");
}

#[test]
fn overlapping_reads_count_as_contended() {
    let sequential = [
        put(1, 1, 10, "x").completed(20, ReturnValue::Done),
        get(2, 2, 30).completed(40, returned("x")),
        get(3, 2, 50).completed(60, returned("x")),
    ];
    let report = check(&sequential, CHECK_TIMEOUT);
    assert_eq!((report.counts.checked_reads, report.counts.contended_reads), (2, 0));
    let overlapping = [
        put(1, 1, 10, "x").completed(35, ReturnValue::Done),
        get(2, 2, 30).completed(40, returned("x")),
        get(3, 2, 41).completed(60, returned("x")),
        get(4, 3, 59).completed(61, returned("x")),
    ];
    let report = check(&overlapping, CHECK_TIMEOUT);
    assert_eq!((report.counts.checked_reads, report.counts.contended_reads), (3, 3));
}

#[test]
fn keys_written_by_transactions_are_skipped_and_counted() {
    let step = |kind, value: &str| TxnStep { kind, key: b"k".to_vec(), value: value.into() };
    let txn = |kind| {
        let steps = vec![step(kind, "x")];
        Operation::invoked(9, 9, 1, Invocation::Txn { steps }).completed(2, ReturnValue::Done)
    };
    let read = get(2, 2, 30).completed(40, returned("x"));
    let report = check(&[txn(StepKind::Write), read.clone()], CHECK_TIMEOUT);
    assert_eq!((report.linearizability, report.counts.skipped_keys), (Linearizability::Ok, 1));
    assert_eq!((report.counts.transactions, report.counts.checked_reads), (1, 0));
    let report = check(&[txn(StepKind::Read), put(1, 1, 1, "y"), read], CHECK_TIMEOUT);
    assert_matches!(report.linearizability, Linearizability::Illegal(_));
}

/// Returns a history with a huge search space: 60 concurrent compare-and-swaps on four values, then
/// an impossible read.
fn hard_history() -> Vec<Operation> {
    let mut rng = Rng::new(4);
    let mut ops: Vec<Operation> = (0..60)
        .map(|id| {
            let mut text = || vec![b'a' + rng.below(4) as u8];
            let key = b"k".to_vec();
            let expect = Some(text());
            let value = text();
            let action = Invocation::Cas { key, expect, value };
            Operation::invoked(id, id, 1, action)
                .completed(1_000, ReturnValue::Swapped(id % 2 == 0))
        })
        .collect();
    ops.push(put(100, 100, 1, "a").completed(1_000, ReturnValue::Done));
    ops.push(get(101, 101, 1_001).completed(1_002, returned("z")));
    ops
}

#[test]
fn timeout_yields_unknown_verdict() {
    let ops = hard_history();
    let started = Instant::now();
    let report = check(&ops, Duration::ZERO);
    assert!(started.elapsed() < Duration::from_secs(5));
    assert_matches!(
        report.linearizability,
        Linearizability::Unknown(LimitExceeded::Deadline { keys: 1 }),
        "{report}"
    );
    assert!(!report.passed());
}

#[test]
fn unlimited_timeout_gives_a_verdict() {
    assert_eq!(check(&[put(1, 1, 1, "x")], Duration::MAX).linearizability, Linearizability::Ok);
}

/// The key never had the value "paq", but it did have the prefix "pa".
#[test]
fn swap_expecting_impossible_value_does_not_hide_append() {
    let key = || b"k".to_vec();
    let append = Invocation::Append { key: key(), value: "a".into() };
    let cas = |expect: &str, value: &str| Invocation::Cas {
        key: key(),
        expect: Some(expect.into()),
        value: value.into(),
    };
    let history = [
        put(1, 1, 10, "p").completed(20, ReturnValue::Done),
        Operation::invoked(2, 2, 10, append).completed(20, ReturnValue::Done),
        Operation::invoked(3, 3, 30, cas("pa", "z")),
        Operation::invoked(4, 4, 30, cas("paq", "y")).completed(40, ReturnValue::Swapped(false)),
        get(5, 5, 50).completed(60, returned("z")),
    ];
    assert_eq!(check(&history, CHECK_TIMEOUT).linearizability, Linearizability::Ok);
}
