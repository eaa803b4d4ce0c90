//! The limit of the bulky results, which a group keeps to answer retries.

use paxosrsm::{Metered, StateMachine};
use simulator::b;
use txn2pc::{Limits, Op, OpResult, Participant, Response, layer::Outcome};

use crate::fixture::{Harness, append, body, exec, exec_command, expire_below, id, value};

const VALUE_BYTES: usize = 10_000;
/// Room for the results of four transactions that each read one value.
const MAX_RESULT_BYTES: usize = 4 * VALUE_BYTES + 1000;

fn harness(shards: u16) -> Harness {
    let mut harness = Harness::new(shards, &[1, 2]);
    let limits = Limits { max_result_bytes: MAX_RESULT_BYTES, ..Limits::DEFAULT };
    for group in harness.groups.values_mut() {
        *group = group.clone().with_limits(shardkv::Limits::DEFAULT, limits);
    }
    harness
}

/// Returns a store in which these clients have used up the limit in shard 0, in this order.
fn full_budget(clients: [u64; 4]) -> Harness {
    let mut harness = harness(2);
    exec(harness.group(1), id(99, 1), append("0 large", &"v".repeat(VALUE_BYTES)));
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
        [3, 1, 4, 2, 5].map(|client| reply_has_value(group, client)),
        [false, false, true, true, true]
    );
    assert_eq!(value(group, "0 log"), Some(b("xxxxx")));
}

#[test]
fn limit_is_for_all_shards_together_and_leaves_the_first_results_of_each_retry() {
    let mut harness = harness(10);
    let group = harness.group(1);
    let deletes = |client: u64| body(&vec![(&*format!("{}", client % 5 * 2), Op::Delete); 500]);
    for client in 1..=50 {
        exec(group, id(client, 1), deletes(client));
        assert!(group.usage().overhead.cache_bytes <= MAX_RESULT_BYTES as u64);
    }

    let mut expected = vec![OpResult::Deleted(false); 4];
    expected.resize(500, OpResult::Discarded);
    assert_eq!(exec(group, id(1, 1), deletes(1)), Response::Outcome(Outcome::Committed(expected)));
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
    let group = harness.group(1);
    let half = group.usage().overhead.cache_bytes / 2;
    group.apply(group.shrink_command(half).expect("too much is kept"));
    assert_eq!((group.usage().freed_bytes, group.shrink_command(half)), (half, None));
    assert_eq!(
        [3, 1, 4, 2].map(|client| reply_has_value(group, client)),
        [false, false, true, true]
    );
}
