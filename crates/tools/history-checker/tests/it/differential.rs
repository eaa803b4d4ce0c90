//! Compares the checker with the brute-force reference on small histories.

use std::time::Duration;

use history_checker::{
    ByteString, Completion, Invocation, Linearizability, Operation, ReturnValue, check,
};

use super::{
    brute_force,
    generator::{Rng, Workload, generate_history},
};

/// Number of histories per test, enough for each verdict to occur over a thousand times.
const HISTORIES: u64 = 10_000;

/// Generates a history with few distinct values, and random results and times.
fn arbitrary_history(rng: &mut Rng) -> Vec<Operation> {
    let span = 1 + rng.below(12);
    let count = 1 + rng.below(6) as u64;
    (0..count).map(|id| arbitrary_operation(rng, id, span)).collect()
}

/// Returns an operation that is called before the time `span`, and has any outcome.
fn arbitrary_operation(rng: &mut Rng, id: u64, span: usize) -> Operation {
    let text = |rng: &mut Rng| -> ByteString { ["a", "b", "ab", ""][rng.below(4)].into() };
    let observed = |rng: &mut Rng| (rng.below(4) > 0).then(|| text(rng));

    let key = b"k".to_vec();
    let action = match rng.below(9) {
        0..=3 => Invocation::Get { key },
        4 => Invocation::Put { key, value: text(rng) },
        5 | 6 => Invocation::Append { key, value: text(rng) },
        7 => Invocation::Delete { key },
        _ => Invocation::Cas { key, expect: observed(rng), value: text(rng) },
    };
    let result = match &action {
        Invocation::Get { .. } => ReturnValue::Value(observed(rng)),
        Invocation::Cas { .. } => ReturnValue::Swapped(rng.below(2) == 0),
        _ => ReturnValue::Done,
    };

    let call_time = rng.below(span) as u64;
    // Each operation has its own client, so equal timestamps mean overlap.
    let operation = Operation::invoked(id, id, call_time, action);
    match rng.below(10) {
        0 => operation,
        1 => operation.failed(call_time + 1),
        _ => operation.completed(call_time + rng.below(6) as u64, result),
    }
}

/// Generates a linearizable history with unique values, then randomizes up to two results.
fn perturbed_history(rng: &mut Rng) -> Vec<Operation> {
    // Frequencies of get, put, append, delete and compare-and-swap.
    let weights =
        [[3, 2, 2, 1, 1], [2, 1, 2, 0, 0], [3, 2, 0, 1, 2], [2, 3, 1, 1, 0]][rng.below(4)];
    let operations = 2 + rng.below(6);
    let workload = Workload {
        operations,
        clients: 3,
        keys: 1,
        abandoned_per_mille: 120,
        has_versions: false,
        weights,
    };
    let mut ops = generate_history(workload, rng.next());

    for _ in 0..rng.below(3) {
        let index = rng.below(ops.len());
        let parts = rng.below(3);
        let text: String = (0..parts).map(|_| format!("{};", rng.below(operations))).collect();
        let text = (parts > 0).then(|| text.into_bytes());

        match &mut ops[index].outcome {
            Completion::Ok(ReturnValue::Value(observed)) => *observed = text,
            Completion::Ok(ReturnValue::Swapped(swapped)) => *swapped = !*swapped,
            _ => {}
        }
        if let Invocation::Cas { expect, .. } = &mut ops[index].action {
            *expect = (parts > 0).then(|| format!("{};", rng.below(operations)).into_bytes());
        }
    }
    ops
}

#[test]
fn agrees_with_brute_force_on_repeated_values() {
    assert_agrees_with_brute_force(arbitrary_history);
}

#[test]
fn agrees_with_brute_force_on_unique_values() {
    assert_agrees_with_brute_force(perturbed_history);
}

fn assert_agrees_with_brute_force(generate: fn(&mut Rng) -> Vec<Operation>) {
    let mut verdict_counts = [0; 2];
    simulator::seeds(HISTORIES, |seed| {
        let history = generate(&mut Rng::new(seed));
        let is_legal = brute_force::is_linearizable(&history);
        let report = check(&history, Duration::from_secs(60));
        assert_eq!(
            report.linearizability == Linearizability::Ok,
            is_legal,
            "{history:#?}\n{report}"
        );
        verdict_counts[usize::from(is_legal)] += 1;

        if let Linearizability::Illegal(violation) = &report.linearizability {
            // The counterexample must stay illegal when all other outcomes are unknown.
            let is_in_counterexample =
                |op: &Operation| violation.counterexample.iter().any(|kept| kept.id == op.id);
            let mut weakened = history.clone();
            for op in &mut weakened {
                if !is_in_counterexample(op) {
                    *op = with_unknown_outcome(op);
                }
            }
            assert!(!brute_force::is_linearizable(&weakened), "{history:#?}\n{report}");
            assert!(is_in_counterexample(&violation.culprit));
        }
    });

    assert!(
        simulator::has_few_seeds() || verdict_counts.iter().all(|count| *count > HISTORIES / 8),
        "{verdict_counts:?}"
    );
}

fn with_unknown_outcome(operation: &Operation) -> Operation {
    if operation.outcome == Completion::Fail {
        return operation.clone();
    }
    Operation { outcome: Completion::Unknown, return_time: None, ..operation.clone() }
}
