//! The budget for the values that transactions have read, which a shard keeps to answer retries.

use paxosrsm::StateMachine;
use table::MAX_VALUE;
use testkit::b;
use txn2pc::{Op, OpResult, Participant, Response, layer::Outcome};

use crate::fixture::{Harness, append, body, exec, exec_command, expire_below, id, value};

/// Returns a store in which these clients have used up the budget of shard 0, in this order.
fn full_budget(clients: [u64; txn2pc::Limits::DEFAULT.max_kept_read_bytes / MAX_VALUE]) -> Harness {
    let mut harness = Harness::new(2, &[1, 2]);
    exec(harness.group(1), id(99, 1), append("0 large", &"v".repeat(MAX_VALUE)));
    assert_eq!(clients.map(|client| reply_has_value(harness.group(1), client)), [true; 4]);
    harness
}

/// Sends or repeats the first request of `client`, which must commit. Returns whether the reply has
/// the value that it read.
fn reply_has_value(group: &mut Participant, client: u64) -> bool {
    let body = body(&[("0 large", Op::Get), ("0 log", Op::Append(b("x")))]);
    match exec(group, id(client, 1), body) {
        Response::Outcome(Outcome::Committed(results)) => results[0] != OpResult::Discarded,
        other => panic!("{other:?}"),
    }
}

#[test]
fn oldest_values_are_discarded_but_request_stays_done() {
    let mut harness = full_budget([3, 1, 4, 2]);
    // The order survives a migration.
    harness.assign(0, 2);
    harness.migrate();
    let group = harness.group(2);
    assert!(reply_has_value(group, 5));
    assert_eq!(
        [3, 1, 4, 2].map(|client| reply_has_value(group, client)),
        [false, true, true, true]
    );
    assert_eq!(value(group, "0 log"), Some(b("xxxxx")));
}

#[test]
fn closed_and_expired_requests_free_their_share() {
    let mut harness = full_budget([3, 1, 4, 2]);
    let group = harness.group(1);
    group.apply(expire_below(2));
    group.apply(exec_command(id(2, 2), 2, append("0 log", "y")));
    assert_eq!([5, 6, 3, 4].map(|client| reply_has_value(group, client)), [true; 4]);
}

#[test]
fn shrink_discards_the_oldest_values() {
    let mut harness = full_budget([3, 1, 4, 2]);
    let (group, half) = (harness.group(1), txn2pc::Limits::DEFAULT.max_kept_read_bytes as u64 / 2);
    group.apply(group.shrink_command(half).expect("too much is kept"));
    assert_eq!((group.take_freed_bytes(), group.shrink_command(half)), (half, None));
    assert_eq!(
        [3, 1, 4, 2].map(|client| reply_has_value(group, client)),
        [false, false, true, true]
    );
}
