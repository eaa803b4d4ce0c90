//! The checker reaches a verdict on large and highly concurrent histories.
//!
//! A workload's `weights` are the frequencies of get, put, append, delete and compare-and-swap.

use std::{assert_matches, time::Duration};

use history_checker::{Completion, Linearizability, check};

use super::generator::{Workload, generate_history};

/// A generous limit: reaching it means that the search's pruning is broken.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn checks_100k_operations_on_1000_keys() {
    let workload = Workload { operations: 100_000, clients: 64, keys: 1000, ..Workload::ALL };
    let ops = generate_history(workload, 1);
    let report = check(&ops, CHECK_TIMEOUT);
    assert!(report.passed(), "{report}");
    assert!(report.counts.checked_reads > 30_000, "{report}");
    assert!(report.counts.unknown > 1_000, "{report}");
}

#[test]
fn checks_single_highly_contended_key() {
    for weights in [[4, 3, 3, 1, 2], [1, 1, 0, 0, 0], [1, 0, 3, 0, 0], [1, 8, 0, 1, 0]] {
        let workload = Workload {
            operations: 4_000,
            clients: 64,
            keys: 1,
            abandoned_per_mille: 3,
            weights,
            ..Workload::ALL
        };
        let report = check(&generate_history(workload, 7), CHECK_TIMEOUT);
        assert!(report.passed(), "{weights:?}: {report}");
        assert!(report.counts.contended_reads * 10 > report.counts.checked_reads * 9, "{report}");
    }
}

#[test]
fn finds_one_wrong_read_among_many_clients() {
    for weights in [[1, 1, 0, 0, 0], [1, 0, 3, 0, 0], [4, 3, 3, 1, 0]] {
        let workload = Workload {
            operations: 2_000,
            clients: 32,
            keys: 1,
            abandoned_per_mille: 3,
            weights,
            ..Workload::ALL
        };
        let mut ops = generate_history(workload, 3);

        let has_read_value = |op: &&mut history_checker::Operation| {
            matches!(&op.outcome, Completion::Ok(history_checker::ReturnValue::Value(Some(_))))
        };
        let wrong = ops.iter_mut().filter(has_read_value).nth(100).expect("enough reads");
        wrong.outcome = Completion::Ok(history_checker::ReturnValue::Value(None));

        let report = check(&ops, CHECK_TIMEOUT);
        // With deletes in the workload, a missing value may be legal.
        if weights[3] == 0 {
            assert_matches!(
                report.linearizability,
                Linearizability::Illegal(_),
                "{weights:?}: {report}"
            );
        }
        assert!(
            !matches!(report.linearizability, Linearizability::Unknown(_)),
            "{weights:?}: {report}"
        );
    }
}
