//! Coordinators against in-memory groups: late requests, reused ids and the time of acknowledgment.
//! A key's first digit is its shard.

use std::assert_matches;

use shardkv::task::Task;
use simulator::b;
use txn2pc::{
    AbortReason, AckAt, Command, Compare, Decision, MiniTransaction, Op, ShardId, StartTimestamp,
    commit::{Call, Coordinator, OnMissingVote, RequestResult, Resolver},
    layer::{Outcome, ShardRequest},
};

use crate::fixture::{Harness, id, on_each_key};

const KEYS: [&str; 2] = ["0a", "1b"];

fn append(text: &str) -> MiniTransaction {
    on_each_key(&KEYS, Op::Append(b(text)))
}

/// Runs an attempt, and delivers the delayed requests `late` before and after each of its own.
/// Returns the attempt's requests and outcome.
#[track_caller]
fn attempt(
    harness: &mut Harness,
    seq: u64,
    body: MiniTransaction,
    late: &[ShardRequest],
) -> (Vec<ShardRequest>, Outcome) {
    let mut coordinator = Coordinator::new(
        id(1, seq),
        StartTimestamp(1),
        body,
        harness.master.latest(),
        AckAt::Votes,
    );

    let mut requests = coordinator.start(&|shards| harness.group_by_owner(shards));
    let mut sent = Vec::new();
    loop {
        for request in late {
            harness.route(request.clone());
        }
        if coordinator.is_finished() {
            return (
                sent,
                coordinator.outcome().expect("an outcome").clone().expect("a valid client id"),
            );
        }

        assert!(!requests.is_empty() && sent.len() < 100, "the coordinator never finishes");
        let Call { id: request_id, request, .. } = requests.remove(0);
        sent.push(request.clone());
        let result = harness.route(request);
        requests.extend(
            coordinator.on_result(request_id, result, &|shards| harness.group_by_owner(shards)),
        );
    }
}

#[track_caller]
fn assert_unlocked_with_value(harness: &Harness, value: &str) {
    assert_eq!(KEYS.map(|key| harness.value(key)), [Some(b(value)), Some(b(value))]);
    assert!(harness.groups.values().all(|group| group.prepared().is_empty()));
}

#[test]
fn late_requests_do_not_affect_next_attempt() {
    let mut harness = Harness::new(4, &[1, 2]);
    let refused = MiniTransaction { compares: vec![(b("0a"), Compare::Exists)], ..append("first") };
    let (late, first) = attempt(&mut harness, 1, refused, &[]);
    let (_, second) = attempt(&mut harness, 2, append("second"), &late);
    assert_matches!((first, second), (Outcome::Aborted(_), Outcome::Committed(_)));
    assert_unlocked_with_value(&harness, "second");
}

#[test]
fn decision_for_unknown_attempt_is_harmless() {
    let mut harness = Harness::new(4, &[1, 2]);
    attempt(&mut harness, 5, append("x"), &[]);
    let participants = [ShardId(0), ShardId(1)];
    for id in [id(1, 4), id(1, 5), id(1, 6), id(77, 1)] {
        for shard in participants {
            for commit in [false, true] {
                let decision = Decision { id, shard, commit, participants: participants.into() };
                harness.route(ShardRequest::Command(
                    vec![shard],
                    Command::Decide { decisions: vec![decision], can_wait: false },
                ));
                harness
                    .route(ShardRequest::Command(vec![shard], Command::Forget(vec![(id, shard)])));
            }
        }
    }
    assert_unlocked_with_value(&harness, "x");
    attempt(&mut harness, 7, append("y"), &[]);
    assert_unlocked_with_value(&harness, "xy");
}

#[test]
fn reused_transaction_id_returns_original_outcome() {
    let mut harness = Harness::new(4, &[1, 2]);
    let (_, first) = attempt(&mut harness, 1, append("first"), &[]);
    let (_, again) = attempt(&mut harness, 1, append("again"), &[]);
    assert!(matches!(first, Outcome::Committed(_)) && first == again, "{first:?} {again:?}");
    let (_, single_group) = attempt(&mut harness, 1, on_each_key(&["0a"], Op::Delete), &[]);
    assert_matches!(single_group, Outcome::Committed(_));
    assert_unlocked_with_value(&harness, "first");
}

#[test]
fn classic_commit_is_acknowledged_after_decision_is_logged() {
    let mut harness = Harness::new(4, &[1, 2]);
    let map = harness.master.latest();
    let mut coordinator =
        Coordinator::new(id(1, 1), StartTimestamp(1), append("x"), map, AckAt::DecisionLogged);
    let mut requests = coordinator.start(&|shards| harness.group_by_owner(shards));
    // The state before each request: two prepares, then two decisions in sequence.
    for (pending, acknowledged) in [(2, false), (1, false), (1, false), (1, true)] {
        assert_eq!((requests.len(), coordinator.outcome().is_some()), (pending, acknowledged));
        let Call { id: request_id, request, .. } = requests.remove(0);
        let result = harness.route(request);
        requests.extend(
            coordinator.on_result(request_id, result, &|shards| harness.group_by_owner(shards)),
        );
    }
    assert_unlocked_with_value(&harness, "x");
}

#[test]
fn blocked_multi_key_read_reports_contention() {
    let mut harness = Harness::new(4, &[1, 2]);
    let map = harness.master.latest().clone();
    let mut writer = Coordinator::new(id(1, 1), StartTimestamp(1), append("x"), &map, AckAt::Votes);
    for prepare in writer.start(&|shards| harness.group_by_owner(shards)) {
        harness.route(prepare.request);
    }
    let mut read = txn2pc::internals::SnapshotRead::new(vec![b("0a"), b("0c")], &map);
    let Call { id: request_id, request, .. } =
        read.start(&|shards| harness.group_by_owner(shards)).remove(0);
    let result = harness.route(request);
    read.on_result(request_id, result, &|shards| harness.group_by_owner(shards));
    assert_eq!(read.result(), Some(&txn2pc::internals::SnapshotReadResult::Contended));
}

#[test]
fn commit_is_finished_although_a_participant_has_lost_its_vote() {
    let mut harness = Harness::new(4, &[1, 2]);
    let old_copy = harness.group(2).clone();
    attempt(&mut harness, 1, append("x"), &[]);
    *harness.group(2) = old_copy;
    let mut resolver =
        Resolver::new(id(1, 1), vec![ShardId(0), ShardId(1)], OnMissingVote::ForceVote);
    let mut requests = resolver.start(&|shards| harness.group_by_owner(shards));
    for _ in 0..10 {
        let Some(Call { id: request_id, request, .. }) = requests.pop() else { break };
        let result = harness.route(request);
        requests.extend(
            resolver.on_result(request_id, result, &|shards| harness.group_by_owner(shards)),
        );
    }
    assert!(resolver.is_finished());
}

const NO_SPACE: RequestResult = RequestResult::NoSpace(protocol::NodeId(1));

/// Starts a coordinator, and returns its prepares for the two groups.
fn start(harness: &Harness, body: MiniTransaction, ack_at: AckAt) -> (Coordinator, [Call; 2]) {
    let mut coordinator =
        Coordinator::new(id(1, 1), StartTimestamp(1), body, harness.master.latest(), ack_at);
    let prepares = coordinator.start(&|shards| harness.group_by_owner(shards));
    (coordinator, prepares.try_into().expect("two prepares"))
}

#[test]
fn refused_transaction_is_aborted_only_where_its_prepare_may_arrive() {
    let harness = Harness::new(4, &[1, 2]);
    let by_owner = |shards: &[_]| harness.group_by_owner(shards);
    for (second_result, aborts) in [(NO_SPACE, 0), (RequestResult::Timeout, 1)] {
        let (mut coordinator, [first, second]) = start(&harness, append("x"), AckAt::Votes);
        assert_eq!(coordinator.on_result(first.id, NO_SPACE, &by_owner), []);
        assert_eq!(coordinator.on_result(second.id, second_result, &by_owner).len(), aborts);
        assert_matches!(coordinator.outcome(), Some(Ok(Outcome::Aborted(AbortReason::NoSpace(_)))));
    }
}

#[test]
fn abort_is_not_repeated_to_a_group_that_has_refused_the_prepare() {
    let mut harness = Harness::new(4, &[1, 2]);
    let body = MiniTransaction { compares: vec![(b("0a"), Compare::Exists)], ..append("x") };
    let (mut coordinator, [first, second]) = start(&harness, body, AckAt::Votes);
    let no_vote = harness.route(first.request);
    let aborts = coordinator.on_result(first.id, no_vote, &|shards| harness.group_by_owner(shards));
    let [to_first, to_second] = aborts.try_into().expect("two aborts");
    let confirmation = harness.route(to_first.request);

    let by_owner = |shards: &[_]| harness.group_by_owner(shards);
    coordinator.on_result(to_first.id, confirmation, &by_owner);
    let [again] = coordinator
        .on_result(to_second.id, NO_SPACE, &by_owner)
        .try_into()
        .expect("a repeated abort");
    coordinator.on_result(second.id, NO_SPACE, &by_owner);
    assert_eq!(coordinator.on_result(again.id, NO_SPACE, &by_owner), []);
    assert!(coordinator.is_finished());
}

#[test]
fn committed_transaction_is_not_abandoned_although_its_body_is_dropped() {
    let mut harness = Harness::new(4, &[1, 2]);
    let (mut coordinator, prepares) = start(&harness, append("x"), AckAt::DecisionLogged);
    for Call { id, request, .. } in prepares {
        let vote = harness.route(request);
        coordinator.on_result(id, vote, &|shards| harness.group_by_owner(shards));
    }
    assert_eq!(coordinator.abandon_if_read_only(&|shards| harness.group_by_owner(shards)), []);
}
