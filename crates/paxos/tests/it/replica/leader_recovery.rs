//! A new leader's recovery of values that earlier leaders proposed.
//!
//! By rule P2c of *Paxos Made Simple*, it must propose the value of the highest reported vote.

use std::assert_matches;

use super::*;
use paxos::core::{Forward, ForwardReply};

/// The recovered value may already be chosen. Both a local `Start` and a `Forward` arrive before
/// the leader has proposed it again.
#[test]
fn p2c_recovered_value_wins_over_started_value() {
    let mut node = Harness::new(Mode::Explicit);
    node.call(None, LocalRequest::Start(Slot(5), Bytes::from_static(b"new")));
    node.become_leader(vec![proposal(5, ballot(1, N3), "old")]);
    assert_eq!(node.proposals(), [(Slot(5), value("old"))], "Start must not replace the value");

    let mut node = Harness::new(Mode::Explicit);
    let ballot = node.campaign();
    let accepted = vec![proposal(5, super::ballot(1, N3), "old")];
    let promise = Promise { votes: accepted, ..promise(ballot, 0) };
    node.reply(N2, is_prepare, promise);
    let forward = Forward { slot: Slot(5), value: value("new") };
    assert_eq!(node.call(Some(N3), stamped(forward)), None, "the reply waits for the decision");
    let forward_id = node.last_request_id;
    node.wake(Duration::ZERO);
    assert_eq!(node.proposals(), [(Slot(5), value("old"))], "Forward must not replace the value");
    let accepted = Accepted { ballot, slot: Slot(5) };
    node.reply(N2, is_accept, accepted);
    let reply = ForwardReply::Chosen(Slot(5), value("old"));
    assert_eq!(node.reply_to(forward_id), Some(reply.into()), "the peer learns the chosen value");
}

/// A distant vote must not be discarded: a later page of the promise may show that almost all slots
/// before it are committed.
#[test]
fn p2c_vote_far_ahead_of_candidate_is_recovered() {
    let mut node = Harness::new(Mode::Append);
    let ballot = node.campaign();
    // Node 1 has committed nothing. Node 2's promise arrives in two pages.
    let far_slot = 100_000;
    let page = Promise {
        ballot,
        committed: Slot(0),
        votes: vec![proposal(far_slot, super::ballot(1, N3), "chosen")],
        slots: Slot(0)..Slot(far_slot + 1),
    };
    node.reply(N2, is_prepare, page);
    let page = Promise { slots: Slot(far_slot + 1)..Slot::END, ..promise(ballot, far_slot - 1) };
    node.reply(N2, is_prepare, page);
    node.wake(Duration::ZERO);
    let proposals = node.proposals();
    assert_eq!(proposals, [(Slot(far_slot - 1), Value::Noop), (Slot(far_slot), value("chosen"))]);
}

/// A newer leader had its value chosen in slot 0, and this node has learned of it.
#[test]
fn leader_does_not_propose_in_a_slot_that_it_has_learned() {
    let mut node = Harness::new(Mode::Append);
    node.call(Some(N2), heartbeat(ballot(1, N2), 1));
    node.run_millis(10);
    node.become_leader(Vec::new());
    node.reply(N2, is_fetch, page(0..1));
    assert_eq!(node.decided(), [0]);
    node.append(1);
    assert_matches!(node.proposals()[..], [(Slot(1), _)]);
}

/// Node 3 has committed the slot, says so, and dies before it can be asked for the value.
#[test]
fn refusal_by_one_peer_does_not_keep_the_others_from_choosing() {
    let mut node = Harness::new(Mode::Append);
    let ballot = node.become_leader(vec![proposal(0, ballot(0, N3), "old")]);
    node.reply(N3, is_accept, Nack { promised: ballot, committed: Slot(1) });
    node.reply(N2, is_accept, vote(ballot, 0));
    assert_eq!(node.decided(), [0]);
}

#[test]
fn recovery_of_many_instances_leaves_room_for_new_ones() {
    let mut node = Harness::new(Mode::Explicit);
    node.become_leader((1..5000).map(|slot| proposal(slot, ballot(0, N3), "old")).collect());
    let undecided = node.core().status().undecided;
    node.call(Some(N2), stamped(Forward { slot: Slot(0), value: value("new") }));
    assert_eq!(node.core().status().undecided, undecided + 1);
}

/// A node that waits for a snapshot keeps voting while its committed prefix stands still.
#[test]
fn candidate_wins_however_many_votes_it_must_recover() {
    let vote = proposal(0, ballot(1, N3), "v");
    let votes = (0..(1 << 20) + 10).map(|slot| Proposal { slot: Slot(slot), ..vote.clone() });
    Harness::new(Mode::Append).become_leader(votes.collect());
}

#[test]
fn recovery_fills_the_window_of_slots_or_of_bytes() {
    for (bytes, window) in [(1, 1024), (64 << 10, 32), (1 << 20, 2)] {
        let mut node = Harness::new(Mode::Append);
        let old = proposal(0, ballot(1, N3), &"v".repeat(bytes));
        let votes = (0..2000).map(|slot| Proposal { slot: Slot(slot), ..old.clone() });
        let ballot = node.become_leader(votes.collect());
        assert_eq!(node.proposals().len(), window, "{bytes} bytes");
        let first =
            node.driver.sent.iter().position(|sent| sent.to == N2 && is_accept(&sent.request));
        node.driver.sent.truncate(first.expect("a proposal") + 1);
        node.reply(N2, is_accept, vote(ballot, 0));
        node.wake(Duration::ZERO);
        let slots: Vec<_> = node.proposals().into_iter().map(|(slot, _)| slot.0).collect();
        assert_eq!(slots, [0, window as u64], "one decision makes space for one proposal");
    }
}
