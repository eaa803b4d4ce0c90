//! The budget for the values that transactions have read, which a shard keeps to answer retries.

use kvpaxos::MAX_VALUE;
use paxosrsm::StateMachine;
use shardkv::{
    Command, Group, MAX_KEPT_READ_BYTES, MigratorCommand, Op, OpResult, RequestOutcome, Response,
};
use testkit::direct::Harness;

use crate::fixture::{append, b, body, exec, exec_command, expired, id, value};

/// Returns a store in which these clients have used up the budget of shard 0, in this order.
fn full_budget(clients: [u64; MAX_KEPT_READ_BYTES / MAX_VALUE]) -> Harness {
    let mut harness = Harness::new(2, &[1, 2]);
    exec(harness.group(1), id(99, 1), append("0 large", &"v".repeat(MAX_VALUE)));
    assert_eq!(clients.map(|client| reply_has_value(harness.group(1), client)), [true; 4]);
    harness
}

/// Sends or repeats the first request of `client`, which must commit. Returns whether the reply has
/// the value that it read.
fn reply_has_value(group: &mut Group, client: u64) -> bool {
    let body = body(&[("0 large", Op::Get), ("0 log", Op::Append(b("x")))]);
    match exec(group, id(client, 1), body) {
        Response::Outcome(RequestOutcome::Committed(results)) => results[0] != OpResult::Discarded,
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
    group.apply(Command::Migrator(MigratorCommand::ExpireClients(expired(2))));
    group.apply(exec_command(id(2, 2), 2, append("0 log", "y")));
    assert_eq!([5, 6, 3, 4].map(|client| reply_has_value(group, client)), [true; 4]);
}

#[test]
fn snapshot_shares_unchanged_sessions() {
    let mut sessions = shardkv::ShardSessions::default();
    let [none, idle, active] = [0, 1, 2].map(paxosrsm::ClientId::lowest);
    for client in [idle, active] {
        sessions.close_below(client, paxosrsm::SeqNum(1));
    }
    let snapshot = sessions.clone();
    sessions.close_below(active, paxosrsm::SeqNum(2));
    let pairs = snapshot.iter_from(none).zip(sessions.iter_from(none));
    let shared: Vec<_> = pairs.map(|((_, old), (_, new))| std::ptr::eq(old, new)).collect();
    assert_eq!(shared, [true, false]);
}
