//! Strict serializability of list-append transactions.

use serde_json::json;

use history_checker::{
    Completion, Invocation, Operation, ReturnValue, Serializability, StepKind, TxnStep,
    check_serializable,
};

/// Builds a committed transaction. The step `r x 1 2` reads `x` as `[1, 2]`, and `a x 3` appends 3
/// to `x`.
fn txn(id: u64, (call_time, return_time): (u64, u64), steps: &[&str]) -> Operation {
    let step = |text: &&str| {
        let mut words = text.split(' ');
        let kind = if words.next() == Some("a") { StepKind::Append } else { StepKind::Read };
        let key = words.next().unwrap_or_default().as_bytes().to_vec();
        let elements: Vec<&str> = words.collect();
        let value = if kind == StepKind::Append { json!(elements[0]) } else { json!(elements) };
        TxnStep { kind, key, value }
    };
    let action = Invocation::Txn { steps: steps.iter().map(step).collect() };
    Operation::invoked(id, id, call_time, action).completed(return_time, ReturnValue::Done)
}

fn assert_illegal(history: &[Operation], expected: &str) {
    match check_serializable(history) {
        Serializability::Illegal(message) => {
            assert!(message.contains(expected), "{expected}: {message}");
        }
        _ => panic!("anomaly not detected: {expected}"),
    }
}

#[test]
fn serializable_history_is_accepted() {
    let history = [
        txn(1, (0, 9), &["a x 1", "a y 1"]),
        txn(2, (1, 8), &["r x", "a x 2", "r x 2"]),
        txn(3, (10, 20), &["r x 2 1", "r y 1"]),
    ];
    assert_eq!(check_serializable(&history), Serializability::Ok(3));
    let mut unknown = txn(4, (11, 12), &["a x 4"]);
    unknown.outcome = Completion::Unknown;
    unknown.return_time = None;
    let late = txn(5, (30, 31), &["r x 2 1 4"]);
    let [a, b, c] = history;
    assert_eq!(check_serializable(&[a, b, c, unknown, late]), Serializability::Ok(4));
}

#[test]
fn write_skew_is_detected() {
    let writers =
        [txn(1, (0, 9), &["r x", "r y", "a x 1"]), txn(2, (0, 9), &["r x", "r y", "a y 2"])];
    let last = txn(3, (10, 11), &["r x 1", "r y 2"]);
    assert_illegal(&[writers[0].clone(), writers[1].clone(), last], "did not see");
}

#[test]
fn read_skew_and_long_fork_are_detected() {
    let write = txn(1, (0, 9), &["a x 1", "a y 1"]);
    assert_illegal(&[write, txn(2, (0, 9), &["r x 1", "r y"])], "was seen by");
    let fork = [
        txn(1, (0, 9), &["a x 1"]),
        txn(2, (0, 9), &["a y 2"]),
        txn(3, (0, 9), &["r x 1", "r y"]),
        txn(4, (0, 9), &["r x", "r y 2"]),
    ];
    assert_illegal(&fork, "did not see");
}

#[test]
fn lost_update_and_stale_read_are_detected() {
    let writers = [txn(1, (0, 9), &["r x", "a x 1"]), txn(2, (0, 9), &["r x", "a x 2"])];
    let last = txn(3, (10, 11), &["r x 1 2"]);
    assert_illegal(&[writers[0].clone(), writers[1].clone(), last], "did not see");
    assert_illegal(&[txn(1, (0, 5), &["a x 1"]), txn(2, (6, 9), &["r x"])], "ended before");
}

#[test]
fn aborted_intermediate_and_inconsistent_reads_are_detected() {
    let mut failed = txn(1, (0, 5), &["a x 1"]);
    failed.outcome = Completion::Fail;
    assert_illegal(&[failed, txn(2, (6, 9), &["r x 1"])], "which aborted");
    assert_illegal(
        &[txn(1, (0, 9), &["a x 1", "a x 2"]), txn(2, (0, 9), &["r x 1"])],
        "intermediate state",
    );
    assert_illegal(&[txn(1, (0, 9), &["r x 7"])], "never appended");
    assert_illegal(&[txn(1, (0, 9), &["a x 1", "r x"])], "its own appends");
    let diverging_reads = [
        txn(1, (0, 9), &["a x 1"]),
        txn(2, (0, 9), &["a x 2"]),
        txn(3, (0, 9), &["r x 1 2"]),
        txn(4, (0, 9), &["r x 2"]),
    ];
    assert_illegal(&diverging_reads, "not a prefix of");
}

/// The readers come first in the history and depend on the cycle, but are not part of it.
#[test]
fn cycle_listed_after_many_dependent_transactions_is_detected() {
    let readers: Vec<_> = (3..200).map(|id| txn(id, (10, 11), &["r x 1"])).collect();
    let write_skew = [txn(1, (0, 9), &["r y", "a x 1"]), txn(2, (0, 9), &["r x", "a y 2"])];
    assert_illegal(&[&readers[..], &write_skew].concat(), "did not see");
    let stale_read = [txn(1, (0, 5), &["a x 1"]), txn(2, (6, 9), &["r x"])];
    assert_illegal(&[&readers[..], &stale_read].concat(), "ended before");
}

#[test]
fn order_within_a_transaction_is_checked() {
    assert_illegal(&[txn(1, (0, 9), &["r x 1", "a x 1"])], "its own later append");
    let writer = txn(1, (0, 9), &["a x 1", "a x 2", "a x 3"]);
    for read in ["r x 2 1 3", "r x 1 3"] {
        assert_illegal(&[writer.clone(), txn(2, (0, 9), &[read])], "in order");
    }
}

#[test]
fn unsupported_steps_neither_pass_nor_fail() {
    let mut writer = txn(1, (0, 5), &["a y 1"]);
    let Invocation::Txn { steps } = &mut writer.action else { unreachable!() };
    steps.push(TxnStep { kind: StepKind::Write, key: b"x".to_vec(), value: json!(["7"]) });
    let reader = txn(2, (6, 9), &["r x 7", "r y 1"]);
    assert_eq!(check_serializable(&[writer.clone(), reader]), Serializability::Incomplete(2));
    // The other steps of such a transaction are still checked.
    assert_illegal(&[writer, txn(2, (6, 9), &["r y"])], "ended before");
    let same_element = [txn(1, (0, 5), &["a x 1"]), txn(2, (0, 5), &["a x 1"])];
    assert_eq!(check_serializable(&same_element), Serializability::Incomplete(2));
}

#[test]
fn half_applied_transaction_of_unknown_outcome_is_detected() {
    let writer = txn(1, (0, 5), &["a x 1", "a y 1"]);
    let writer = Operation { outcome: Completion::Unknown, return_time: None, ..writer };
    assert_illegal(&[writer.clone(), txn(2, (6, 9), &["r x 1", "r y"])], "did not see");
    let not_applied = [writer, txn(2, (6, 9), &["r x", "r y"])];
    assert_eq!(check_serializable(&not_applied), Serializability::Ok(1));
}

#[test]
fn timeline_shows_verdict_on_transactions() {
    let page = |operations: Vec<Operation>| {
        let report = history_checker::check(&operations, std::time::Duration::MAX);
        history_checker::timeline(
            &history_checker::History { operations, ..Default::default() },
            &report,
        )
    };
    let after_append = |step| page(vec![txn(1, (0, 5), &["a x 1"]), txn(2, (6, 9), &[step])]);
    assert!(after_append("r x").contains(r#""kind":"illegal""#));
    assert!(after_append("r x 1").contains(r#""kind":"ok""#));
    assert!(after_append("a x 1").contains(r#""kind":"unknown""#));
    assert!(page(Vec::new()).contains(r#""kind":"unknown""#));
}
