//! A node whose storage was restored from an older copy.

use super::*;
use paxos::core::{KnownVote, Probe};

fn probe(voter: NodeId, ballot: Ballot, slot: u64) -> Request {
    stamped(Probe { votes: vec![KnownVote { voter, ballot, slot: Slot(slot) }] })
}

fn has_stopped(node: &Harness) -> bool {
    node.driver.outputs.iter().any(|output| matches!(output, Output::VotesLost))
}

#[test]
fn node_that_lacks_its_vote_stops_for_good() {
    let mut node = Harness::new(Mode::Append);
    let leader = ballot(1, N2);
    // A vote in a later slot does not hide the loss.
    node.call(Some(N2), accept(leader, 3, "v"));
    node.auto_sync = false;
    assert_eq!(node.call(Some(N3), probe(N1, leader, 2)), None);
    assert!(!has_stopped(&node), "the process must not exit before the loss is recorded");
    node.sync();
    let restarted = Harness::recover(config(Mode::Append), node.driver.records.clone());
    for mut node in [node, restarted] {
        assert!(has_stopped(&node));
        node.auto_sync = true;
        node.driver.sent.clear();
        for request in [prepare(ballot(2, N2)), accept(leader, 4, "v"), heartbeat(leader, 4)] {
            assert_eq!(node.call(Some(N2), request), None);
        }
        node.run_millis(1000);
        assert!(node.driver.sent.is_empty());
    }
}

#[test]
fn vote_that_was_committed_or_replaced_is_not_lost() {
    let promised = ballot(2, N3);
    let floor = Slot(1);
    let records = vec![
        Record::Learned { slot: Slot(1), value: value("v") }.into(),
        Record::Accepted { ballot: promised, slot: Slot(2), value: value("v"), committed: floor }
            .into(),
        Record::Checkpoint { promised, floor, committed: floor }.into(),
    ];
    let mut node = Harness::recover_with_snapshot(config(Mode::Append), floor, records);
    for slot in 0..3 {
        assert!(node.call(Some(N2), probe(N1, ballot(1, N2), slot)).is_some(), "slot {slot}");
    }
    node.call(Some(N2), probe(N1, ballot(3, N2), 2));
    assert!(has_stopped(&node), "a vote at a lower ballot is no replacement");
}

/// Returns whether the node takes part in a `Prepare`, an `Accept` and a `Heartbeat` of `peer`.
fn takes_part(node: &mut Harness, peer: NodeId, round: u64) -> [bool; 3] {
    let ballot = ballot(round, peer);
    [prepare(ballot), accept(ballot, round, "v"), heartbeat(ballot, 0)].map(|request| {
        match node.call(Some(peer), request) {
            Some(Reply::Promise(_) | Reply::Accepted(_)) => true,
            Some(Reply::HeartbeatReply(reply)) => reply.ballot == ballot,
            _ => false,
        }
    })
}

#[test]
fn started_node_votes_once_all_peers_have_answered() {
    let mut node = Harness::start(config(Mode::Append), Slot(0), Vec::new());
    for peer in [N2, N3] {
        assert_eq!(takes_part(&mut node, N2, 1), [false; 3]);
        node.reply(peer, is_probe, ProbeReply::default());
    }
    assert_eq!(takes_part(&mut node, N2, 1), [true; 3]);
}

#[test]
fn after_a_second_started_node_votes_only_for_peers_that_have_answered() {
    let mut node = Harness::start(config(Mode::Append), Slot(0), Vec::new());
    node.driver.now = node.driver.now.plus(Duration::from_secs(1));
    for (round, peer) in [(1, N2), (2, N3)] {
        node.driver.sent.clear(); // The earlier probes are lost.
        assert_eq!(takes_part(&mut node, peer, round), [false; 3]);
        assert_eq!(node.recipients(is_probe), [peer], "the peer is asked again, once");
        node.reply(peer, is_probe, ProbeReply::default());
        assert_eq!(takes_part(&mut node, peer, round), [true; 3]);
    }
}

#[test]
fn started_node_waits_a_second_for_a_silent_peer_before_it_campaigns() {
    let mut node = Harness::start(config(Mode::Append), Slot(0), Vec::new());
    while node.core().role().ballot().is_none() {
        assert!(node.driver.now.since(protocol::Time::ZERO) < Duration::from_millis(1400));
        node.run_millis(5);
        if node.recipients(is_probe).contains(&N2) {
            node.reply(N2, is_probe, ProbeReply::default());
            node.driver.sent.clear();
        }
    }
    assert!(node.driver.now.since(protocol::Time::ZERO) >= Duration::from_secs(1));
}

#[test]
fn known_votes_survive_restart_and_truncation() {
    let mut node = Harness::new(Mode::Append);
    let leader = ballot(1, N2);
    node.call(Some(N2), probe(N3, leader, 7));
    node.run_millis(1200);
    let records = node.driver.records.len();
    node.run_millis(3000);
    assert_eq!(node.driver.records.len(), records, "an idle node writes nothing");
    let before_truncation = node.driver.records.clone();
    node.call(None, LocalRequest::Install(Slot(5)));
    let after_truncation = node.driver.records.split_off(node.driver.first_needed.0 as usize - 1);
    for records in [before_truncation, after_truncation] {
        let mut node = Harness::recover(config(Mode::Append), records);
        let reply = node.call(Some(N3), stamped(Probe::default()));
        let Some(Reply::ProbeReply(reply)) = reply else { panic!("the probe is not answered") };
        assert_eq!(reply.votes, [KnownVote { voter: N3, ballot: leader, slot: Slot(7) }]);
    }
}
