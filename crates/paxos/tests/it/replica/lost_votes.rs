//! A node whose storage was restored from an older copy.

use super::*;
use paxos::core::{KnownVote, Probe};

fn probe(voter: NodeId, ballot: Ballot, slot: u64) -> Request {
    Probe { is_pre_vote: true, votes: vec![KnownVote { voter, ballot, slot: Slot(slot) }] }.into()
}

fn has_stopped(node: &Harness) -> bool {
    node.driver.outputs.iter().any(|output| matches!(output, Output::VotesLost))
}

#[test]
fn node_that_lacks_its_vote_stops_for_good() {
    let (mut node, leader) = (Harness::new(Mode::Append), ballot(1, N2));
    // Neither a later vote nor the fetched value hides the loss.
    node.call(Some(N2), accept(leader, 3, "v"));
    node.call(Some(N2), heartbeat(leader, 4));
    node.run_millis(10);
    node.reply(N2, is_fetch, page(0..3));
    node.auto_sync = false;
    assert_eq!(node.call(Some(N3), probe(N1, leader, 2)), None);
    assert!(!has_stopped(&node), "the process must not exit before the loss is recorded");
    node.driver.sync();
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
fn vote_that_was_truncated_or_replaced_is_not_lost() {
    let (promised, floor) = (ballot(2, N3), Slot(1));
    let records = vec![
        Record::Learned { slot: Slot(1), value: value("v") },
        Record::Accepted { ballot: promised, slot: Slot(2), value: value("v"), committed: floor },
        Record::Checkpoint { promised, floor, committed: floor },
    ];
    let mut node = Harness::recover_with_snapshot(config(Mode::Append), floor, records);
    for slot in 0..3 {
        assert!(node.call(Some(N2), probe(N1, ballot(1, N2), slot)).is_some(), "slot {slot}");
    }
    node.call(Some(N2), probe(N1, ballot(3, N2), 2));
    assert!(has_stopped(&node), "a vote at a lower ballot is no replacement");
}

#[test]
fn leader_reports_a_vote_until_the_voter_has_checked_a_later_one() {
    let mut node = Harness::new(Mode::Append);
    let ballot = node.become_leader(Vec::new());
    node.append(1);
    node.reply(N2, is_accept, vote(ballot, 0));
    node.call(Some(N2), probe(N2, ballot, 0));
    // Node 2 is restored, and votes before its first probe.
    node.append(1);
    node.reply(N2, is_accept, vote(ballot, 1));
    let Some(Reply::ProbeReply(reply)) = node.call(Some(N2), Probe::default().into()) else {
        panic!("the probe is not answered")
    };
    let votes: Vec<_> = reply.votes.iter().map(|vote| (vote.voter, vote.slot.0)).collect();
    assert_eq!(votes, [(N2, 0), (N1, 1), (N2, 1)]);
}
