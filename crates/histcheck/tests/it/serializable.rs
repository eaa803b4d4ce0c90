//! Strict serializability of list-append transactions.

use serde_json::json;

use histcheck::{Action, Answer, Operation, Outcome, Serial, Step, Verb, serializable};

/// `r x 1 2` reads x as [1 2]; `a x 3` appends 3 to it.
fn txn(id: u64, (call, finish): (u64, u64), steps: &[&str]) -> Operation {
    let step = |text: &&str| {
        let mut words = text.split(' ');
        let verb = if words.next() == Some("a") { Verb::Append } else { Verb::Read };
        let key = words.next().unwrap_or_default().as_bytes().to_vec();
        let rest: Vec<&str> = words.collect();
        let with = if verb == Verb::Append { json!(rest[0]) } else { json!(rest) };
        Step { verb, key, with }
    };
    let action = Action::Txn { steps: steps.iter().map(step).collect() };
    Operation::asked(id, id, call, action).answered(finish, Answer::Done)
}

fn wrong(history: &[Operation], why: &str) {
    match serializable(history) {
        Serial::Illegal(said) => assert!(said.contains(why), "{why}: {said}"),
        Serial::Ok(_) => panic!("{why}: nothing was noticed"),
    }
}

#[test]
fn an_order_is_found_where_there_is_one() {
    let history = [
        txn(1, (0, 9), &["a x 1", "a y 1"]),
        txn(2, (1, 8), &["r x", "a x 2", "r x 2"]),
        txn(3, (10, 20), &["r x 2 1", "r y 1"]),
    ];
    assert_eq!(serializable(&history), Serial::Ok(3));
    let mut lost = txn(4, (11, 12), &["a x 4"]);
    lost.outcome = Outcome::Unknown;
    lost.finish = None;
    let late = txn(5, (30, 31), &["r x 2 1 4"]);
    let [a, b, c] = history;
    assert_eq!(serializable(&[a, b, c, lost, late]), Serial::Ok(4));
}

#[test]
fn write_skew_is_noticed() {
    let each = [txn(1, (0, 9), &["r x", "r y", "a x 1"]), txn(2, (0, 9), &["r x", "r y", "a y 2"])];
    let last = txn(3, (10, 11), &["r x 1", "r y 2"]);
    wrong(&[each[0].clone(), each[1].clone(), last], "did not see");
}

#[test]
fn read_skew_and_a_long_fork_are_noticed() {
    let write = txn(1, (0, 9), &["a x 1", "a y 1"]);
    wrong(&[write, txn(2, (0, 9), &["r x 1", "r y"])], "was seen by");
    let fork = [
        txn(1, (0, 9), &["a x 1"]),
        txn(2, (0, 9), &["a y 2"]),
        txn(3, (0, 9), &["r x 1", "r y"]),
        txn(4, (0, 9), &["r x", "r y 2"]),
    ];
    wrong(&fork, "did not see");
}

#[test]
fn a_lost_update_and_a_stale_read_are_noticed() {
    let both = [txn(1, (0, 9), &["r x", "a x 1"]), txn(2, (0, 9), &["r x", "a x 2"])];
    let last = txn(3, (10, 11), &["r x 1 2"]);
    wrong(&[both[0].clone(), both[1].clone(), last], "did not see");
    wrong(&[txn(1, (0, 5), &["a x 1"]), txn(2, (6, 9), &["r x"])], "ended before");
}

#[test]
fn what_did_not_happen_is_not_seen_and_nothing_is_seen_half() {
    let mut failed = txn(1, (0, 5), &["a x 1"]);
    failed.outcome = Outcome::Fail;
    wrong(&[failed, txn(2, (6, 9), &["r x 1"])], "did not happen");
    wrong(&[txn(1, (0, 9), &["a x 1", "a x 2"]), txn(2, (0, 9), &["r x 1"])], "a part of");
    wrong(&[txn(1, (0, 9), &["r x 7"])], "nobody appended");
    wrong(&[txn(1, (0, 9), &["a x 1", "r x"])], "its own appends");
    let two = [txn(1, (0, 9), &["a x 1"]), txn(2, (0, 9), &["a x 2"])];
    let seen = [txn(3, (0, 9), &["r x 1 2"]), txn(4, (0, 9), &["r x 2"])];
    let [a, b] = two;
    let [c, d] = seen;
    wrong(&[a, b, c, d], "somebody else as");
}
