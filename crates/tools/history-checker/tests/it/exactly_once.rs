//! Each acknowledged append is in the final value exactly once.

use history_checker::{Completion, Invocation, Operation, ReturnValue, check_appends};

fn append(id: u64, token: &str, outcome: Completion) -> Operation {
    let action = Invocation::Append { key: b"k".to_vec(), value: token.into() };
    Operation { id, client: id, call_time: id, return_time: None, action, outcome, version: None }
}

#[test]
fn append_count_must_match_its_outcome() {
    let ops = [
        append(1, "a]", Completion::Ok(ReturnValue::Done)),
        append(2, "b]", Completion::Unknown),
        append(3, "c]", Completion::Fail),
    ];
    let ops: Vec<&Operation> = ops.iter().collect();

    for valid in ["a]", "a]b]", "b]a]"] {
        assert_eq!(check_appends(valid.as_bytes(), b']', &ops), Ok(()), "{valid}");
    }

    for (invalid, reason) in [
        ("", "0 times"),
        ("b]", "0 times"),
        ("a]a]", "2 times"),
        ("a]b]b]", "2 times"),
        ("a]c]", "1 times"),
        ("a]d]", "no operation appended d]"),
        ("a]b", "no operation appended b"),
    ] {
        let message = check_appends(invalid.as_bytes(), b']', &ops).expect_err(invalid);
        assert!(message.contains(reason), "{invalid}: {message}");
    }
}
