//! What a new leader is bound to, and what it may claim.

use super::*;
use paxos::{Accepted, Forward, ForwardReply};

/// P2c: a value started here must not overtake the one that an earlier quorum may have chosen.
/// Both ways in are tried, before the leader has come round to proposing what it is bound to.
#[test]
fn p2c_recovered_value_wins_over_started_value() {
    let mut node = Harness::new(Mode::Explicit);
    node.call(None, Request::Start(Slot(5), Bytes::from_static(b"mine")));
    node.become_leader(vec![accepted_value(5, ballot(1, N3), "theirs")]);
    assert_eq!(node.proposals(), [(Slot(5), value("theirs"))], "the own start came too early");

    let mut node = Harness::new(Mode::Explicit);
    let ballot = node.campaign();
    let accepted = vec![accepted_value(5, super::ballot(1, N3), "theirs")];
    let promise = Promise { ballot, committed: Slot(0), accepted, next_page: None };
    node.reply(N2, |r| matches!(r, Request::Prepare(_)), promise);
    let forward = Forward { slot: Slot(5), value: value("mine") };
    assert_eq!(node.call(Some(N3), Request::Forward(forward)), None, "it waits for the outcome");
    let forward_id = node.last_request_id;
    node.wake(Duration::ZERO);
    assert_eq!(node.proposals(), [(Slot(5), value("theirs"))], "the forward came too early");
    let accepted = Accepted { ballot, slot: Slot(5), committed: Slot(0) };
    node.reply(N2, |r| matches!(r, Request::Accept(_)), accepted);
    let reply = ForwardReply::Chosen(Slot(5), value("theirs"));
    assert_eq!(node.reply_to(forward_id), Some(reply.into()), "and hears what was chosen");
}

/// P2c: a vote far ahead of what the first acceptor to answer has settled binds as any other. The
/// second answer may say that almost everything before it is settled.
#[test]
fn p2c_vote_far_ahead_of_candidate_is_recovered() {
    let mut node = Harness::new(Mode::Append);
    let ballot = node.campaign();
    // Its own answer came first: node 1 itself has settled nothing. Now node 2's, in two pages.
    let far_slot = 100_000;
    let page = Promise {
        ballot,
        committed: Slot(0),
        accepted: vec![accepted_value(far_slot, super::ballot(1, N3), "chosen")],
        next_page: Some(Slot(far_slot + 1)),
    };
    node.reply(N2, |r| matches!(r, Request::Prepare(_)), page);
    let page =
        Promise { ballot, committed: Slot(far_slot - 1), accepted: Vec::new(), next_page: None };
    node.reply(N2, |r| matches!(r, Request::Prepare(_)), page);
    node.wake(Duration::ZERO);
    let proposals = node.proposals();
    assert_eq!(proposals, [(Slot(far_slot - 1), Value::Noop), (Slot(far_slot), value("chosen"))]);
}
