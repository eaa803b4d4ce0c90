//! Evaluation of compares and operations.

use std::{assert_matches, collections::BTreeMap};

use bytes::Bytes;
use simulator::b;
use table::{MAX_VALUE, Timestamp, Write};
use txn2pc::{
    AbortReason, Compare, MiniTransaction, Op, OpResult, ReadResult, Token, Version,
    internals::{Plan, plan},
};

/// Plans against a store with `a` = `one` (version 3), `n` = `7` (version 4) and a last deletion at
/// version 2.
fn planned(
    compares: &[(&'static str, Compare)],
    ops: &[(&'static str, Op)],
) -> Result<Plan, AbortReason> {
    let store = BTreeMap::from([(b("a"), (b("one"), Version(3))), (b("n"), (b("7"), Version(4)))]);
    let compares = compares.iter().map(|(key, compare)| (b(key), compare.clone())).collect();
    let ops = ops.iter().map(|(key, op)| (b(key), op.clone())).collect();
    plan(&MiniTransaction { compares, ops }, Timestamp(0), |key| {
        let (value, version) =
            store.get(key).map_or((None, Version(2)), |(value, version)| (Some(value), *version));
        ReadResult { value: value.cloned(), version, deadline: None }
    })
}

fn read(value: Option<&'static str>, version: u64) -> OpResult {
    OpResult::Read(ReadResult { value: value.map(b), version: Version(version), deadline: None })
}

#[test]
fn compares_are_evaluated_before_operations() {
    for (key, holds, fails) in [
        ("a", Compare::Version(Version(3)), Compare::Version(Version(2))),
        ("a", Compare::Value(b("one")), Compare::Value(b("two"))),
        ("a", Compare::Exists, Compare::Absent),
        ("x", Compare::Absent, Compare::Exists),
        ("x", Compare::Version(Version(2)), Compare::Version(Version(0))),
    ] {
        assert!(planned(&[(key, holds)], &[("a", Op::Delete)]).is_ok());
        let failed = planned(&[(key, fails)], &[("a", Op::Delete)]);
        assert_matches!(
            failed,
            Err(AbortReason::CompareFailed { key: failed_key, .. }) if failed_key == b(key)
        );
    }
}

#[test]
fn operations_see_earlier_ones_and_writes_are_merged() {
    let plan = planned(
        &[],
        &[
            ("a", Op::Get),
            ("a", Op::Append(b("+"))),
            ("a", Op::Append(b("-"))),
            ("a", Op::Get),
            ("x", Op::Append(b("new"))),
            ("x", Op::Delete),
            ("x", Op::Get),
            ("n", Op::Add { delta: -7, min: 0, max: 9 }),
            ("n", Op::Append(b("!"))),
            ("y", Op::Delete),
        ],
    );
    let plan = plan.expect("every operation succeeds");

    let writes = [
        (b("a"), Write::Append(b("+-"))),
        (b("x"), Write::Delete),
        (b("n"), Write::Set { value: b("0!"), deadline: None }),
    ];
    assert_eq!(plan.writes, writes);

    let written = || OpResult::Written(Version(0));
    let results = [
        read(Some("one"), 3),
        written(),
        written(),
        read(Some("one+-"), 0),
        written(),
        OpResult::Deleted(true),
        read(None, 0),
        OpResult::Sum(0),
        written(),
        OpResult::Deleted(false),
    ];
    assert_eq!(plan.results, results);
}

#[test]
fn failing_operation_aborts_whole_transaction() {
    let add = |delta, min, max| Op::Add { delta, min, max };
    assert_eq!(planned(&[], &[("n", add(3, 0, 9))]), Err(AbortReason::OutOfBounds(b("n"))));
    assert_eq!(
        planned(&[], &[("n", add(i64::MAX, 0, i64::MAX))]),
        Err(AbortReason::OutOfBounds(b("n")))
    );
    assert_eq!(planned(&[], &[("a", add(3, 0, 9))]), Err(AbortReason::NotANumber(b("a"))));
    assert!(planned(&[], &[("n", Op::Token(Token(7)))]).is_ok());
    assert_eq!(planned(&[], &[("n", Op::Token(Token(6)))]), Err(AbortReason::StaleToken(b("n"))));
    assert!(planned(&[], &[("x", add(3, 0, 9))]).is_ok(), "a missing key counts as 0");
    let long = Bytes::from(vec![b'x'; MAX_VALUE - 2]);
    let ops = [("a", Op::Append(long.clone()))];
    assert_eq!(planned(&[], &ops), Err(AbortReason::TooLarge));
    assert!(planned(&[], &[("x", Op::Append(long))]).is_ok());
}
