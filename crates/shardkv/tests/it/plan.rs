//! Evaluation of conditions and operations.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvpaxos::{MAX_VALUE, Version};
use lockmgr::Token;

use shardkv::plan::{Plan, Write, plan};
use shardkv::{Body, Cond, Failure, Op, Out, Seen};

use crate::fixture::b;

/// The keys `a` = `one` and `n` = `7`, of versions 3 and 4; something was deleted at 2.
fn planned(conds: &[(&'static str, Cond)], ops: &[(&'static str, Op)]) -> Result<Plan, Failure> {
    let store = BTreeMap::from([(b("a"), (b("one"), Version(3))), (b("n"), (b("7"), Version(4)))]);
    let conds = conds.iter().map(|(key, cond)| (b(key), cond.clone())).collect();
    let ops = ops.iter().map(|(key, op)| (b(key), op.clone())).collect();
    plan(&Body { conds, ops }, |key| {
        store.get(key).map_or((None, Version(2)), |(value, version)| (Some(value), *version))
    })
}

fn seen(value: Option<&'static str>, version: u64) -> Out {
    Out::Seen(Seen { value: value.map(b), version: Version(version) })
}

#[test]
fn conditions_are_judged_before_anything_else() {
    for (key, holds, fails) in [
        ("a", Cond::Version(Version(3)), Cond::Version(Version(2))),
        ("a", Cond::Value(b("one")), Cond::Value(b("two"))),
        ("a", Cond::Exists, Cond::Absent),
        ("x", Cond::Absent, Cond::Exists),
        ("x", Cond::Version(Version(2)), Cond::Version(Version(0))),
    ] {
        assert!(planned(&[(key, holds)], &[("a", Op::Delete)]).is_ok());
        let failed = planned(&[(key, fails)], &[("a", Op::Delete)]);
        assert!(matches!(failed, Err(Failure::Condition(at, _)) if at == b(key)));
    }
}

#[test]
fn each_operation_sees_those_before_it_and_a_key_is_written_once() {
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
    let plan = plan.expect("nothing is in its way");
    let writes =
        [(b("a"), Write::Append(b("+-"))), (b("x"), Write::Delete), (b("n"), Write::Set(b("0!")))];
    assert_eq!(plan.writes, writes);
    let written = || Out::Written(Version(0));
    let outs = [
        seen(Some("one"), 3),
        written(),
        written(),
        seen(Some("one+-"), 0),
        written(),
        Out::Deleted(true),
        seen(None, 0),
        Out::Sum(0),
        written(),
        Out::Deleted(false),
    ];
    assert_eq!(plan.outs, outs);
}

#[test]
fn what_cannot_be_fails_the_whole() {
    let add = |delta, min, max| Op::Add { delta, min, max };
    assert_eq!(planned(&[], &[("n", add(3, 0, 9))]), Err(Failure::Bounds(b("n"))));
    assert_eq!(planned(&[], &[("n", add(i64::MAX, 0, i64::MAX))]), Err(Failure::Bounds(b("n"))));
    assert_eq!(planned(&[], &[("a", add(3, 0, 9))]), Err(Failure::NoNumber(b("a"))));
    assert!(planned(&[], &[("n", Op::Token(Token(7)))]).is_ok());
    assert_eq!(planned(&[], &[("n", Op::Token(Token(6)))]), Err(Failure::Late(b("n"))));
    assert!(planned(&[], &[("x", add(3, 0, 9))]).is_ok(), "what is not there is 0");
    let long = Bytes::from(vec![b'x'; MAX_VALUE - 2]);
    let ops = [("a", Op::Append(long.clone()))];
    assert_eq!(planned(&[], &ops), Err(Failure::TooLarge));
    assert!(planned(&[], &[("x", Op::Append(long))]).is_ok());
}
