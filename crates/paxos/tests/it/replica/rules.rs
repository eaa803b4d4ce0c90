//! The rules of agreement in a whole core. P2c is named as in *Paxos Made Simple*.

use std::assert_matches;

use super::*;
use paxos::core::Ignored;

/// A smaller quorum would not intersect all others; a larger one would cost availability.
#[test]
fn candidate_wins_with_smallest_majority() {
    for count in 2..=9_u16 {
        let mut node = Harness::recover(Config::new(N1, (1..=count).map(NodeId)), Vec::new());
        let ballot = node.campaign();
        // The candidate's own promise is the first, so counting starts at 2.
        for (promises, peer) in (2..).zip((2..=count).rev()) {
            node.reply(NodeId(peer), is_prepare, promise(ballot, 0));
            assert_eq!(node.core().is_leader(), 2 * promises > count, "{promises} of {count}");
        }
    }
}

/// The order in which the promises arrive must not matter.
#[test]
fn p2c_leader_proposes_value_of_highest_vote() {
    let old = (ballot(1, N2), "old");
    let new = (ballot(2, N3), "new");
    for ((own_ballot, own_value), (peer_ballot, peer_value)) in [(old, new), (new, old)] {
        let mut node = Harness::new(Mode::Append);
        node.call(Some(own_ballot.node), accept(own_ballot, 0, own_value));
        node.become_leader(vec![proposal(0, peer_ballot, peer_value)]);
        assert_eq!(node.proposals(), [(Slot(0), value("new"))]);
    }
}

#[test]
fn gaps_are_filled_only_in_append_mode() {
    let accepted = || vec![proposal(0, ballot(1, N3), "a"), proposal(2, ballot(1, N3), "c")];
    let a = (Slot(0), value("a"));
    let c = (Slot(2), value("c"));
    let mut node = Harness::new(Mode::Append);
    node.become_leader(accepted());
    assert_eq!(node.proposals(), [a.clone(), (Slot(1), Value::Noop), c.clone()]);
    let mut node = Harness::new(Mode::Explicit);
    node.become_leader(accepted());
    assert_eq!(node.proposals(), [a, c]);
}

#[test]
fn value_is_chosen_by_majority_of_durable_votes() {
    let mut node = Harness::new(Mode::Append);
    let ballot = node.become_leader(Vec::new());
    node.auto_sync = false;
    node.call(None, LocalRequest::Propose(Bytes::from_static(b"x")));
    node.wake(Duration::ZERO);
    let vote = Accepted { ballot, slot: Slot(0) };
    for _ in 0..2 {
        node.reply(N2, is_accept, vote);
    }
    assert_eq!(node.core().chosen_log().value(Slot(0)), None, "a duplicate vote counts once");
    node.sync();
    assert!(node.core().chosen_log().value(Slot(0)).is_some(), "the leader's vote is durable now");
}

/// A watermark names the slots chosen at its ballot. An older vote may be for a different value.
#[test]
fn watermark_does_not_cover_votes_at_lower_ballots() {
    for (vote_ballot, is_chosen) in [(ballot(1, N3), false), (ballot(2, N2), true)] {
        let mut node = Harness::new(Mode::Append);
        node.call(Some(vote_ballot.node), accept(vote_ballot, 0, "v"));
        let watermark = Watermark { start: Slot(0), end: Slot(1), ranges: Vec::new() };
        let read_seq = 0;
        let done = Vec::new();
        let heartbeat =
            Heartbeat { ballot: ballot(2, N2), watermark, read_seq, sent_at: None, done };
        node.call(Some(N2), stamped(heartbeat));
        assert_eq!(node.core().chosen_log().value(Slot(0)).is_some(), is_chosen);
    }
}

#[test]
fn promises_and_votes_survive_restart() {
    let mut node = Harness::new(Mode::Append);
    node.call(Some(N2), accept(ballot(3, N2), 1, "v"));
    expect_promise(node.call(Some(N3), prepare(ballot(7, N3))));
    let mut node = Harness::recover(config(Mode::Append), node.driver.records);
    for request in [prepare(ballot(7, N2)), accept(ballot(7, N2), 0, "low")] {
        assert_eq!(expect_nack(node.call(Some(N2), request)).promised, ballot(7, N3));
    }
    let promise = expect_promise(node.call(Some(N3), prepare(ballot(8, N3))));
    assert_eq!(promise.votes, [proposal(1, ballot(3, N2), "v")]);
    assert_eq!(node.campaign(), ballot(9, N1), "the next ballot is above the recovered promise");
}

#[test]
fn votes_at_different_ballots_do_not_add_up() {
    let mut node = Harness::new(Mode::Append);
    node.become_leader(Vec::new());
    node.auto_sync = false;
    node.call(None, LocalRequest::Propose(Bytes::from_static(b"x")));
    node.wake(Duration::ZERO);
    let vote = Accepted { ballot: ballot(0, N2), slot: Slot(0) };
    node.reply(N2, is_accept, vote);
    node.reply(N3, is_accept, vote);
    assert_eq!(node.core().chosen_log().value(Slot(0)), None);
    assert_choice(node.ignored() == [Ignored::StaleBallot; 2], "each stale vote is reported");
}

/// The follower campaigns before the election timeout, even if a peer notices the failure slightly
/// later.
#[test]
fn broken_leader_connection_triggers_early_election() {
    let mut node = Harness::new(Mode::Append);
    let leader = ballot(1, N2);
    node.call(Some(N2), accept(leader, 0, "x"));
    node.wake(Duration::ZERO);
    let reply =
        |healthy_leader| ProbeReply { ballot: leader, healthy_leader, ..ProbeReply::default() };
    node.reply(N2, is_probe, reply(Some(leader)));
    // The next probe fails immediately, as a refused connection does.
    node.wake(Duration::from_millis(80));
    node.fail_call(N2, is_probe);
    // Node 3 still reports a healthy leader in the first pre-vote, but not in the second.
    for healthy_leader in [Some(leader), None] {
        node.wake(Duration::from_millis(150));
        node.fail_call(N2, is_probe);
        node.reply(N3, is_probe, reply(healthy_leader));
    }
    assert!(node.core().role().ballot().is_some(), "the node campaigns within 380 ms");
}

#[test]
fn promise_and_later_votes_survive_truncation() {
    for has_later_vote in [false, true] {
        let mut node = Harness::new(Mode::Append);
        let later = if has_later_vote { vec![proposal(7, ballot(1, N2), "v")] } else { Vec::new() };
        node.call(Some(N2), accept(ballot(1, N2), if has_later_vote { 7 } else { 0 }, "v"));
        node.call(Some(N3), prepare(ballot(4, N3)));

        node.call(Some(N3), heartbeat(ballot(4, N3), 5));
        node.run_millis(10);
        node.reply(
            N3,
            is_fetch,
            FetchReply { floor: Slot(5), snapshot: Some(Slot(5)), ..page(5..5) },
        );
        node.call(None, LocalRequest::Install(Slot(5)));

        let kept = node.driver.records.split_off(node.driver.first_needed.0 as usize - 1);
        let of_agreement = kept.iter().filter(|record| matches!(record, NodeRecord::Agreement(_)));
        let needed = if has_later_vote { 3 } else { 1 };
        assert_choice(
            of_agreement.count() == needed,
            "truncation deletes the longest prefix it can",
        );

        let mut node = Harness::recover_with_snapshot(config(Mode::Append), Slot(5), kept);
        expect_nack(node.call(Some(N2), prepare(ballot(3, N2))));
        let promise = expect_promise(node.call(Some(N3), prepare(ballot(5, N3))));
        assert_eq!((promise.committed, promise.votes), (Slot(5), later));
        expect_nack(node.call(Some(N3), accept(ballot(5, N3), 4, "truncated")));
    }
}

/// If the fetched value were not saved, recovery would find only the older vote in a committed
/// slot. It would take the value of that vote for the chosen one.
#[test]
fn fetched_value_replaces_an_older_vote_on_disk() {
    let mut node = Harness::new(Mode::Append);
    node.call(Some(N3), accept(ballot(1, N3), 0, "lost"));
    node.call(Some(N2), heartbeat(ballot(2, N2), 1));
    node.run_millis(10);
    node.reply(N2, is_fetch, page(0..1));
    node.call(Some(N2), accept(ballot(2, N2), 1, "next"));
    let node = Harness::recover(config(Mode::Append), node.driver.records);
    assert_eq!(node.core().chosen_log().value(Slot(0)), Some(&value("v")));
    assert_eq!(node.decided(), [0]);
}

#[test]
fn reply_to_a_duplicate_request_also_waits_for_the_sync() {
    for request in [prepare(ballot(1, N2)), accept(ballot(1, N2), 0, "v")] {
        let mut node = Harness::new(Mode::Append);
        node.auto_sync = false;
        assert_eq!(node.call(Some(N2), request.clone()), None);
        assert_eq!(node.call(Some(N2), request), None);
        node.sync();
        assert_eq!(node.driver.replies.len(), 2);
        assert_choice(node.driver.records.len() == 1, "a repeated request saves no record");
    }
}

/// Promises omit the votes of committed slots, so those slots look unused.
#[test]
fn leader_proposes_and_announces_only_above_committed_slots() {
    let mut node = Harness::new(Mode::Append);
    let ballot = node.campaign();
    node.reply(N2, is_prepare, promise(ballot, 5));
    let overtaken = node.append(1);
    node.reply(N2, is_accept, Nack { promised: ballot, committed: Slot(8) });
    node.run_millis(10);
    node.reply(N2, is_fetch, page(0..8));
    assert_eq!(node.error_of(overtaken), Some(RequestError::OutcomeUnknown));
    node.append(1);
    assert_matches!(node.proposals()[..], [(Slot(5), _), (Slot(8), _)]);
    node.reply(N2, is_accept, vote(ballot, 8));
    node.driver.sent.clear();
    node.run_millis(5); // After `commit_linger`, a heartbeat announces the chosen slot.
    let watermark = Watermark { start: Slot(8), end: Slot(9), ranges: Vec::new() };
    let request = &node.driver.sent[0].request;
    assert_eq!(*request, stamped(Heartbeat { ballot, watermark, ..Heartbeat::default() }));
}
