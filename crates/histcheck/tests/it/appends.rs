//! Each acknowledged append is in the final value exactly once.

use histcheck::{Action, Answer, Operation, Outcome, appends::each_once};

fn append(id: u64, piece: &str, outcome: Outcome) -> Operation {
    let action = Action::Append { key: b"k".to_vec(), value: piece.into() };
    Operation { id, client: id, call: id, finish: None, action, outcome, version: None }
}

#[test]
fn each_is_there_as_often_as_it_was_said_to_be() {
    let all = [
        append(1, "a]", Outcome::Ok(Answer::Done)),
        append(2, "b]", Outcome::Unknown),
        append(3, "c]", Outcome::Fail),
    ];
    let all: Vec<&Operation> = all.iter().collect();
    for sound in ["a]", "a]b]", "b]a]"] {
        assert_eq!(each_once(sound.as_bytes(), b']', &all), Ok(()), "{sound}");
    }
    for (wrong, why) in [
        ("", "0 times"),
        ("b]", "0 times"),
        ("a]a]", "2 times"),
        ("a]b]b]", "2 times"),
        ("a]c]", "1 times"),
        ("a]d]", "nobody appended d]"),
        ("a]b", "nobody appended b"),
    ] {
        let said = each_once(wrong.as_bytes(), b']', &all).expect_err(wrong);
        assert!(said.contains(why), "{wrong}: {said}");
    }
}
