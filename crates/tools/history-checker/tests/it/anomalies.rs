//! Injects one anomaly at a time into linearizable histories, and expects the checker to find it.
//!
//! Each written value is unique and ends with `;`. A workload's `weights` are the frequencies of
//! get, put, append, delete and compare-and-swap.

use std::{assert_matches, time::Duration};

use history_checker::{
    ByteString, Completion, Invocation, Linearizability, Operation, ReturnValue, check,
};

use super::generator::{Rng, Workload, generate_history};

/// Number of histories per anomaly.
const SEEDS: u64 = 60;

/// Minimum number of histories in which the injection must succeed.
const MIN_INJECTED: usize = 40;

/// Number of operations to which a counterexample should shrink.
const MAX_COUNTEREXAMPLE_LEN: usize = 6;

/// So long that a busy machine does not cut the shrinking short.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1200);

/// Returns a copy of the history with an anomaly, or `None` if it has no suitable operations.
type Injector = fn(&[Operation], &mut Rng) -> Option<Vec<Operation>>;

/// Asserts that generated histories pass, and are illegal after `inject`.
fn assert_detected(workload: Workload, inject: Injector) {
    let mut injected = 0;
    let mut oversized = Vec::new();
    simulator::seeds(SEEDS, |seed| {
        let valid = generate_history(workload, seed);
        let report = check(&valid, CHECK_TIMEOUT);
        assert!(report.passed(), "seed {seed}: {report}");

        let Some(broken) = inject(&valid, &mut Rng::new(seed)) else { return };
        assert_ne!(valid, broken, "seed {seed}: the injection changed nothing");

        let report = check(&broken, CHECK_TIMEOUT);
        let Linearizability::Illegal(violation) = &report.linearizability else {
            panic!("seed {seed}: anomaly not detected: {report}");
        };

        if violation.counterexample.len() > MAX_COUNTEREXAMPLE_LEN {
            oversized.push(format!("seed {seed}: {report}"));
        }
        injected += 1;
    });

    // Shrinking is a heuristic, so 1% of the counterexamples may stay long.
    assert!(100 * oversized.len() <= injected, "long counterexamples: {oversized:#?}");
    assert!(
        simulator::has_few_seeds() || injected >= MIN_INJECTED,
        "only {injected} injections succeeded"
    );
}

fn is_ok(op: &Operation) -> bool {
    matches!(op.outcome, Completion::Ok(_))
}

fn precedes(a: &Operation, b: &Operation) -> bool {
    is_ok(a)
        && a.key() == b.key()
        && a.return_time.is_some_and(|return_time| return_time < b.call_time)
}

fn value_read(op: &Operation) -> Option<&ByteString> {
    match &op.outcome {
        Completion::Ok(ReturnValue::Value(observed)) => observed.as_ref(),
        _ => None,
    }
}

fn is_get(op: &Operation) -> bool {
    is_ok(op) && matches!(op.action, Invocation::Get { .. })
}

fn is_put(op: &Operation) -> bool {
    is_ok(op) && matches!(op.action, Invocation::Put { .. })
}

fn is_append(op: &Operation) -> bool {
    is_ok(op) && matches!(op.action, Invocation::Append { .. })
}

fn is_delete(op: &Operation) -> bool {
    is_ok(op) && matches!(op.action, Invocation::Delete { .. })
}

fn value_written(op: &Operation) -> Option<&ByteString> {
    match &op.action {
        Invocation::Put { value, .. } | Invocation::Append { value, .. } => Some(value),
        _ => None,
    }
}

/// Returns all pairs `(a, b)` on one key where `a` matches `first`, `b` matches `second`, and `a`
/// precedes `b`.
fn ordered_pairs(
    ops: &[Operation],
    first: fn(&Operation) -> bool,
    second: fn(&Operation) -> bool,
) -> Vec<(&Operation, &Operation)> {
    let firsts = ops.iter().filter(|op| first(op));
    firsts
        .flat_map(|a| ops.iter().filter(move |b| second(b) && precedes(a, b)).map(move |b| (a, b)))
        .collect()
}

/// Returns a copy of the history in which the get `id` returns `observed`.
fn with_read_result(ops: &[Operation], id: u64, observed: Option<ByteString>) -> Vec<Operation> {
    let mut ops = ops.to_vec();
    for op in ops.iter_mut().filter(|op| op.id == id) {
        op.outcome = Completion::Ok(ReturnValue::Value(observed.clone()));
    }
    ops
}

/// Makes a get return a value that was replaced before the get was called.
fn inject_stale_read(
    ops: &[Operation],
    rng: &mut Rng,
    replaces: fn(&Operation) -> bool,
) -> Option<Vec<Operation>> {
    let (old, new) = *rng.pick(&ordered_pairs(ops, is_put, replaces))?;
    let later: Vec<_> = ops.iter().filter(|op| is_get(op) && precedes(new, op)).collect();
    Some(with_read_result(ops, rng.pick(&later)?.id, value_written(old).cloned()))
}

#[test]
fn stale_read_is_detected() {
    assert_detected(Workload::PUTS, |ops, rng| inject_stale_read(ops, rng, is_put));
}

#[test]
fn lost_write_is_detected() {
    assert_detected(Workload::PUTS, |ops, rng| {
        let (_, get) = *rng.pick(&ordered_pairs(ops, is_put, is_get))?;
        Some(with_read_result(ops, get.id, None))
    });
    assert_detected(Workload::APPENDS, |ops, rng| {
        let (append, get) = *rng.pick(&ordered_pairs(ops, is_append, is_get))?;
        let lost = value_written(append)?;
        let observed = value_read(get)?;
        let index = observed.windows(lost.len()).position(|part| part == lost)?;
        Some(with_read_result(
            ops,
            get.id,
            Some([&observed[..index], &observed[index + lost.len()..]].concat()),
        ))
    });
}

#[test]
fn duplicated_append_is_detected() {
    assert_detected(Workload::APPENDS, |ops, rng| {
        let (append, get) = *rng.pick(&ordered_pairs(ops, is_append, is_get))?;
        let doubled = [value_read(get)?.as_slice(), value_written(append)?].concat();
        Some(with_read_result(ops, get.id, Some(doubled)))
    });
}

#[test]
fn read_of_unwritten_value_is_detected() {
    assert_detected(Workload::ALL, |ops, rng| {
        let gets: Vec<_> = ops.iter().filter(|op| is_get(op)).collect();
        Some(with_read_result(ops, rng.pick(&gets)?.id, Some(b"never written".to_vec())))
    });
}

#[test]
fn swap_of_stale_value_is_detected() {
    let workload = Workload { weights: [3, 3, 0, 0, 3], ..Workload::ALL };
    assert_detected(workload, |ops, rng| {
        let overwritten = ordered_pairs(ops, is_put, is_put);
        let (old, new) = rng.pick(&overwritten)?;
        let is_later_failed_swap = |op: &&Operation| {
            op.outcome == Completion::Ok(ReturnValue::Swapped(false)) && precedes(new, op)
        };
        let later: Vec<_> = ops.iter().filter(is_later_failed_swap).collect();
        let id = rng.pick(&later)?.id;
        let mut ops = ops.to_vec();
        for op in ops.iter_mut().filter(|op| op.id == id) {
            op.outcome = Completion::Ok(ReturnValue::Swapped(true));
            if let Invocation::Cas { expect, .. } = &mut op.action {
                *expect = value_written(old).cloned();
            }
        }
        Some(ops)
    });
}

#[test]
fn non_monotonic_read_is_detected() {
    assert_detected(Workload::APPENDS, |ops, rng| {
        let (first, second) = *rng.pick(&ordered_pairs(ops, is_get, is_get))?;
        let observed = value_read(first)?;
        let delimiters: Vec<usize> =
            (0..observed.len()).filter(|index| observed[*index] == b';').collect();
        // The later read misses the last append that the earlier read returned.
        let second_to_last = *delimiters.iter().nth_back(1)?;
        let shorter = observed[..=second_to_last].to_vec();
        Some(with_read_result(ops, second.id, Some(shorter)))
    });
}

#[test]
fn reordered_appends_are_detected() {
    assert_detected(Workload::APPENDS, |ops, rng| {
        let in_order = ordered_pairs(ops, is_append, is_append);
        let (a, b) = rng.pick(&in_order)?;
        let later_gets: Vec<_> = ops.iter().filter(|op| is_get(op) && precedes(b, op)).collect();
        let get = rng.pick(&later_gets)?;
        let mut parts: Vec<&[u8]> =
            value_read(get)?.split_inclusive(|byte| *byte == b';').collect();
        let position =
            |op: &Operation| parts.iter().position(|part| value_written(op).unwrap() == part);
        let a = position(a)?;
        let b = position(b)?;
        parts.swap(a, b);
        Some(with_read_result(ops, get.id, Some(parts.concat())))
    });
}

#[test]
fn read_of_deleted_value_is_detected() {
    let workload = Workload { weights: [3, 2, 0, 2, 0], ..Workload::ALL };
    assert_detected(workload, |ops, rng| inject_stale_read(ops, rng, is_delete));
}

#[test]
fn decreasing_version_is_detected() {
    let workload = Workload { has_versions: true, weights: [1, 3, 3, 0, 1], ..Workload::ALL };
    assert_detected(workload, |ops, rng| {
        let in_order = ordered_pairs(ops, is_put, is_put);
        let (a, b) = rng.pick(&in_order)?;
        let mut broken = ops.to_vec();
        for op in &mut broken {
            if op.id == a.id {
                op.version = b.version;
            } else if op.id == b.id {
                op.version = a.version;
            }
        }
        Some(broken)
    });
}

#[test]
fn duplicate_version_is_detected() {
    let workload = Workload { has_versions: true, weights: [0, 3, 3, 0, 0], ..Workload::ALL };
    simulator::seeds(SEEDS, |seed| {
        let mut ops = generate_history(workload, seed);
        let puts: Vec<usize> = (0..ops.len()).filter(|index| is_put(&ops[*index])).collect();
        let same_key = puts.iter().skip(1).find(|index| ops[**index].key() == ops[puts[0]].key());
        let version = ops[puts[0]].version;
        ops[*same_key.expect("two puts share a key")].version = version;
        let report = check(&ops, CHECK_TIMEOUT);
        assert_matches!(
            report.linearizability,
            Linearizability::Illegal(_),
            "seed {seed}: {report}"
        );
    });
}
