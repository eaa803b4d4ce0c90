//! The rules by which a coordinator and a resolver decide, with the replies of two shards given.

use layer_simulations::direct::{clerk::first_map, describe_request, describe_result, shards_of};
use protocol::Time;
use shardkv::task::{Input, Task};
use txn2pc::{
    AbortReason, AckAt, GlobalTxnStatus, Op, OpResult, QueryResult, Response, ShardId,
    StartTimestamp,
    commit::{
        Call, Coordinator,
        OnMissingVote::{self, ForceVote, LeaveUndecided},
        RequestResult, Resolver, Vote,
    },
    layer::{
        Outcome, ShardReply,
        TxnStatus::{self, Aborted, Absent, ClientExpired, Closed, Committed, Prepared},
    },
};

use crate::fixture::{id, on_each_key};

const RESULT: OpResult = OpResult::Deleted(true);
/// Stands for a request that times out.
const TIMEOUT: TxnStatus = TxnStatus::WrongGroup;

/// Passes the name and shard of each request to `answer`. Returns the names of the unanswered ones.
#[track_caller]
fn run(
    driver: &mut dyn Task<Request = txn2pc::layer::ShardRequest, Reply = RequestResult>,
    shards_per_group: usize,
    mut answer: impl FnMut(&str, usize) -> Option<RequestResult>,
) -> Vec<&'static str> {
    simulator::begin_run();
    let by_owner = |shards: &[ShardId]| shards.chunks(shards_per_group).map(Vec::from).collect();

    let mut requests = driver.step(Time::ZERO, Input::Wake, &by_owner);
    let mut unanswered = Vec::new();
    while !requests.is_empty() {
        let Call { id: request_id, request, .. } = requests.remove(0);
        assert!(request_id.0 < 30, "the requests never end");
        let name = describe_request(&request);
        let shard = shards_of(&request)[0];
        let result = answer(name, shard.0.into());
        let reply = result.as_ref().map_or("no reply yet".into(), describe_result);
        simulator::event!("{name} at {shard}: {reply}");
        match result {
            Some(result) => requests.extend(driver.step(
                Time::ZERO,
                Input::Reply(request_id, result),
                &by_owner,
            )),
            None => unanswered.push(name),
        }
    }
    unanswered
}

/// Takes the first of `replies`. The last one repeats.
fn next<T: Clone>(replies: &mut &[T]) -> Option<T> {
    if replies.len() > 1 { replies.split_off_first() } else { replies.first() }.cloned()
}

fn reply(response: Response) -> RequestResult {
    RequestResult::Reply(ShardReply::Response(response))
}

fn vote(shard: u16, vote: Vote) -> RequestResult {
    reply(Response::Votes(vec![(ShardId(shard), vote)]))
}

fn yes(shard: u16) -> RequestResult {
    vote(shard, Vote::Yes(vec![RESULT]))
}

fn coordinator() -> Coordinator {
    let body = on_each_key(&["0", "1"], Op::Delete);
    Coordinator::new(id(1, 1), StartTimestamp(1), body, &first_map(), AckAt::Votes)
}

/// Answers each shard's prepares with its `results`. Returns the outcome and the unanswered requests.
#[track_caller]
fn coordinate(mut results: [&[RequestResult]; 2]) -> (Option<Outcome>, Vec<&'static str>) {
    let mut coordinator = coordinator();
    let answer = |name: &str, shard: usize| match name {
        "prepare" => next(&mut results[shard]),
        _ => None,
    };
    let unanswered = run(&mut coordinator, 1, answer);
    let outcome = coordinator.outcome().cloned();
    (outcome.map(|outcome| outcome.expect("a commit or an abort")), unanswered)
}

/// Lets each shard report its `statuses` in turn. Only a forced vote ends `Absent`.
#[track_caller]
fn resolve(
    on_missing_vote: OnMissingVote,
    mut statuses: [&[TxnStatus]; 2],
) -> Option<GlobalTxnStatus> {
    let mut resolver = Resolver::new(id(1, 1), vec![ShardId(0), ShardId(1)], on_missing_vote);
    run(&mut resolver, 1, |name, shard| {
        let status = match (name, statuses[shard]) {
            ("status", [Absent, ..]) => Absent,
            ("force vote", [Absent, after @ ..]) => {
                statuses[shard] = after;
                *after.first()?
            }
            ("status" | "force vote", _) => next(&mut statuses[shard])?,
            _ => return None,
        };
        Some(match status {
            TIMEOUT => RequestResult::Timeout,
            _ if name == "force vote" => reply(Response::TxnStatus(vec![status])),
            _ => RequestResult::Reply(ShardReply::QueryResult(QueryResult::TxnStatus(status))),
        })
    });
    resolver.status()
}

#[test]
fn coordinator_commits_exactly_when_all_shards_have_voted_yes() {
    let (outcome, _) = coordinate([&[yes(0)], &[]]);
    assert_eq!(outcome, None);

    let committed = (Some(Outcome::Committed(vec![RESULT; 2])), vec!["commit"; 2]);
    assert_eq!(coordinate([&[yes(0)], &[yes(1)]]), committed);
    // A resolver has delivered the decision to shard 0 already.
    assert_eq!(coordinate([&[vote(0, Vote::Committed(vec![RESULT]))], &[yes(1)]]), committed);
}

#[test]
fn coordinator_aborts_at_the_first_no() {
    let (outcome, unanswered) = coordinate([&[], &[vote(1, Vote::No(AbortReason::TooLarge))]]);
    assert_eq!(outcome, Some(Outcome::Aborted(AbortReason::TooLarge)));
    assert!(unanswered.contains(&"abort"), "the decision is not sent");
}

#[test]
fn coordinator_asks_a_shard_again_that_has_moved_or_is_omitted() {
    let split = RequestResult::Reply(ShardReply::Split);
    for first in [vote(1, Vote::WrongGroup), split, reply(Response::Votes(vec![]))] {
        let (outcome, _) = coordinate([&[yes(0)], &[first, yes(1)]]);
        assert_eq!(outcome, Some(Outcome::Committed(vec![RESULT; 2])));
    }
}

#[test]
fn coordinator_counts_every_vote_of_a_reply() {
    let votes = vec![(ShardId(0), Vote::WrongGroup), (ShardId(1), Vote::Yes(vec![RESULT]))];
    let mut coordinator = coordinator();
    let mut first = Some(reply(Response::Votes(votes)));
    run(&mut coordinator, 2, |name, shard| match name {
        "exec" => Some(RequestResult::Reply(ShardReply::Split)),
        "prepare" => Some(first.take().unwrap_or_else(|| yes(shard as u16))),
        _ => None,
    });
    assert_eq!(coordinator.outcome(), Some(&Ok(Outcome::Committed(vec![RESULT; 2]))));
}

#[test]
fn coordinator_resolves_the_transaction_after_a_timeout_or_refusal() {
    let expired = vote(1, Vote::ClientExpired);
    let closed = vote(1, Vote::Closed);
    for result in [RequestResult::Timeout, reply(Response::SessionFull), expired, closed] {
        let (outcome, unanswered) = coordinate([&[yes(0)], &[result]]);
        assert_eq!(outcome, None, "another copy of the prepare may have got a yes");
        assert!(!unanswered.is_empty(), "the coordinator waits, but has asked nobody");
    }
}

#[test]
fn resolver_follows_a_decided_shard_without_waiting_for_the_others() {
    assert_eq!(resolve(ForceVote, [&[], &[Committed]]), Some(GlobalTxnStatus::Committed));
    assert_eq!(resolve(ForceVote, [&[], &[Aborted]]), Some(GlobalTxnStatus::Aborted));
}

#[test]
fn resolver_needs_every_reply_to_decide_a_prepared_transaction() {
    assert_eq!(resolve(ForceVote, [&[Prepared], &[]]), None);
    assert_eq!(resolve(ForceVote, [&[Prepared], &[TIMEOUT]]), Some(GlobalTxnStatus::Undecided));
    assert_eq!(resolve(ForceVote, [&[Prepared], &[Prepared]]), Some(GlobalTxnStatus::Committed));
}

#[test]
fn resolver_forces_a_missing_vote_and_follows_the_reply() {
    // The prepare arrives just before the `ForceVote`.
    assert_eq!(
        resolve(ForceVote, [&[Prepared], &[Absent, Prepared]]),
        Some(GlobalTxnStatus::Committed)
    );
    assert_eq!(
        resolve(ForceVote, [&[Prepared], &[Absent, Aborted]]),
        Some(GlobalTxnStatus::Aborted)
    );
    assert_eq!(
        resolve(ForceVote, [&[TIMEOUT], &[Absent, Aborted]]),
        Some(GlobalTxnStatus::Aborted)
    );
}

#[test]
fn resolver_that_may_not_force_a_vote_leaves_a_missing_vote_undecided() {
    assert_eq!(resolve(LeaveUndecided, [&[Prepared], &[Absent]]), Some(GlobalTxnStatus::Undecided));
    assert_eq!(resolve(LeaveUndecided, [&[Absent], &[]]), None, "shard 1 may yet report an abort");
}

/// Between the first two replies, both shards may commit, and shard 1 may forget that.
#[test]
fn resolver_asks_the_prepared_shards_again_if_another_refuses_the_client() {
    for refusal in [ClientExpired, Closed] {
        let after_recheck = |status| resolve(ForceVote, [&[Prepared, status], &[refusal]]);
        assert_eq!(after_recheck(Committed), Some(GlobalTxnStatus::Committed));
        assert_eq!(after_recheck(Prepared), Some(GlobalTxnStatus::Aborted));
        assert_eq!(after_recheck(TIMEOUT), Some(GlobalTxnStatus::Undecided));
        assert_eq!(after_recheck(refusal), Some(GlobalTxnStatus::Forgotten));
    }
}

#[test]
fn coordinator_aborts_without_the_vote_of_a_shard_that_it_has_never_reached() {
    let aborted = Some(Outcome::Aborted(AbortReason::Unreachable(ShardId(1))));
    let moved = Response::Votes(vec![(ShardId(1), Vote::WrongGroup)]);
    let histories = [
        vec![],
        vec![RequestResult::OnlyReply(ShardReply::Split)],
        vec![RequestResult::OnlyReply(ShardReply::Response(moved))],
    ];
    for mut results in histories {
        results.push(RequestResult::Unreachable);
        // Only the shard that has voted needs the decision.
        assert_eq!(coordinate([&[yes(0)], &results]), (aborted.clone(), vec!["abort"]));
    }
}

#[test]
fn coordinator_waits_for_a_shard_that_any_attempt_may_have_reached() {
    let histories: [&[RequestResult]; 3] = [
        &[RequestResult::Timeout],
        &[RequestResult::Reply(ShardReply::Split), RequestResult::Unreachable],
        &[vote(1, Vote::WrongGroup), RequestResult::Unreachable],
    ];
    for results in histories {
        assert_eq!(coordinate([&[yes(0)], results]), (None, vec!["status"; 2]), "{results:?}");
    }
}
