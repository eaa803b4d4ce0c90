//! How a node gets the values that it has missed.

use std::assert_matches;

use super::*;
use paxos::{ConfigError, core::Fetch};

/// Returns a log that was truncated below slot 5, and has that slot's chosen value.
fn truncated_log() -> Vec<NodeRecord> {
    let promised = ballot(1, N2);
    let floor = Slot(5);
    vec![
        Record::Checkpoint { promised, floor, committed: floor }.into(),
        Record::Learned { slot: floor, value: value("v") }.into(),
    ]
}

#[test]
fn fetch_from_dead_leader_is_abandoned() {
    for is_elected in [true, false] {
        let mut node = Harness::new(Mode::Append);
        node.call(Some(N2), heartbeat(ballot(1, N2), 10));
        node.run_millis(100);
        node.reply(N2, is_probe, ProbeReply { committed: Slot(20), ..ProbeReply::default() });
        // Node 2 loses power, so the fetch sent to it neither fails nor returns.
        if is_elected {
            let ballot = node.campaign();
            node.reply(N3, is_prepare, promise(ballot, 10));
        } else {
            node.call(Some(N3), heartbeat(ballot(2, N3), 10));
        }
        node.run_millis(10);
        assert_eq!(node.recipients(is_fetch), [N2, N3]);
    }
}

#[test]
fn failed_fetch_goes_to_the_next_peer_with_twice_the_timeout() {
    let mut node = Harness::new(Mode::Append);
    node.call(Some(N3), heartbeat(ballot(1, N3), 10));
    for (peer, seconds) in [(N3, 2), (N2, 4), (N3, 8), (N2, 16), (N3, 16)] {
        node.run_millis(80);
        let fetch = node.driver.sent.iter().rfind(|sent| is_fetch(&sent.request)).expect("a fetch");
        assert_eq!((fetch.to, fetch.request.timeout()), (peer, Duration::from_secs(seconds)));
        node.fail_call(peer, is_fetch);
    }
}

#[test]
fn fetch_returns_only_chosen_values_and_none_below_the_floor() {
    let mut node = Harness::recover_with_snapshot(config(Mode::Append), Slot(5), truncated_log());
    node.call(Some(N2), accept(ballot(1, N2), 6, "undecided"));
    for (from, slots) in [(5, 5..6), (4, 6..6)] {
        let reply = FetchReply { floor: Slot(5), snapshot: Some(Slot(5)), ..page(slots) };
        assert_eq!(
            node.call(Some(N3), stamped(Fetch { from: Slot(from), failures: 0 })),
            Some(reply.into())
        );
    }
}

#[test]
fn proposal_overtaken_by_its_watermark_needs_no_fetch() {
    let mut node = Harness::new(Mode::Append);
    let leader = ballot(1, N2);
    for request in [heartbeat(leader, 1), accept(leader, 0, "v"), heartbeat(leader, 1)] {
        node.call(Some(N2), request);
    }
    assert_eq!(node.decided(), [0]);
}

#[test]
fn state_older_than_the_log_is_refused_without_peers() {
    let result = recover(Config::new(N1, vec![N1]), Slot(2), truncated_log());
    assert_eq!(result.err(), Some(ConfigError::LogTruncated { floor: Slot(5), applied: Slot(2) }));
}

#[test]
fn state_older_than_the_log_is_completed_from_a_peers_log() {
    let mut node = Harness::recover_with_snapshot(config(Mode::Append), Slot(2), truncated_log());
    let leader = ballot(1, N2);
    assert_eq!(node.call(Some(N2), accept(leader, 6, "v")), Some(vote(leader, 6).into()));
    let offer = FetchReply { floor: Slot(5), snapshot: Some(Slot(2)), ..page(6..6) };
    let reply = node.call(Some(N3), stamped(Fetch { from: Slot(0), failures: 0 }));
    assert_eq!(reply, Some(offer.into()), "the node offers the older snapshot that it still has");
    for slots in [2..4, 4..5] {
        node.run_millis(10);
        node.reply(N2, is_fetch, page(slots));
    }
    assert_eq!(node.decided(), [2, 3, 4, 5]);
}

#[test]
fn state_older_than_the_log_is_replaced_by_a_peers_snapshot() {
    let mut node = Harness::recover_with_snapshot(config(Mode::Append), Slot(2), truncated_log());
    assert_eq!(node.pre_vote(&ProbeReply::default()), None, "the node postpones its campaign");
    node.reply(N2, is_fetch, FetchReply { floor: Slot(4), snapshot: Some(Slot(5)), ..page(6..6) });
    assert_matches!(
        node.driver.outputs[..],
        [Output::Membership { .. }, Output::NeedSnapshot { from: N2, upto: Slot(5) }]
    );
    node.call(None, LocalRequest::Install(Slot(5)));
    assert_eq!(node.decided(), [5]);
}

#[test]
fn node_does_not_lead_while_it_loads_a_snapshot() {
    let mut node = Harness::new(Mode::Append);
    node.become_leader(Vec::new());
    node.call(None, LocalRequest::PauseDelivery);
    node.run_millis(80);
    assert!(!node.core().is_leader());
    node.wake(Duration::from_millis(800));
    for _ in 0..5 {
        assert_eq!(node.pre_vote(&ProbeReply::default()), None);
    }
    node.call(None, LocalRequest::Install(Slot(5)));
    node.campaign();
}

/// The slots of the state may hold memberships that the node has forgotten.
#[test]
fn state_ahead_of_the_log_commits_only_what_a_fetch_reply_reports() {
    let mut node = Harness::recover_with_snapshot(config(Mode::Append), Slot(9), Vec::new());
    assert_eq!(expect_promise(node.call(Some(N2), prepare(ballot(1, N2)))).committed, Slot(0));
    node.call(Some(N2), heartbeat(ballot(1, N2), 7));
    node.run_millis(10);
    node.reply(N2, is_fetch, FetchReply { floor: Slot(5), snapshot: Some(Slot(5)), ..page(7..7) });
    assert_eq!(node.core().chosen_log().committed(), Slot(7));
}

#[test]
fn value_above_a_gap_is_delivered_when_the_state_closes_the_gap() {
    for is_forced in [false, true] {
        let mut node = Harness::recover_with_snapshot(config(Mode::Append), Slot(9), Vec::new());
        node.call(Some(N2), accept(ballot(1, N2), 9, "v"));
        node.call(Some(N2), heartbeat(ballot(1, N2), 10));
        node.run_millis(10);
        if is_forced {
            node.call_local(LocalRequest::ForceMembership);
        } else {
            let reply = FetchReply { floor: Slot(9), snapshot: Some(Slot(9)), ..page(10..10) };
            node.reply(N2, is_fetch, reply);
        }
        assert_eq!(node.decided(), [9]);
    }
}

#[test]
fn only_survivor_proposes_after_its_state() {
    let mut node = Harness::recover_with_snapshot(config(Mode::Append), Slot(9), Vec::new());
    assert_eq!(node.call_local(LocalRequest::ForceMembership), Some(Ok(())));
    node.run_millis(200);
    node.append(1);
    assert_eq!(node.decided(), [9]);
}

#[test]
fn survivor_that_crashes_while_it_forces_its_membership_proposes_after_its_state() {
    let recover = |records| Harness::recover_with_snapshot(config(Mode::Append), Slot(9), records);
    let mut first = recover(Vec::new());
    first.call_local(LocalRequest::ForceMembership);
    for kept in 0..=first.driver.records.len() {
        let mut node = recover(first.driver.records[..kept].to_vec());
        node.run_millis(200);
        if node.core().is_leader() {
            node.append(1);
            assert_eq!(node.decided(), [9], "with {kept} records");
        }
    }
}

/// A survivor would otherwise fill the gap with new commands, and then apply the old value over them.
#[test]
fn page_of_a_log_ends_at_the_first_gap() {
    let mut node = Harness::new(Mode::Append);
    node.call(Some(N2), accept(ballot(1, N2), 1, "v"));
    node.call(Some(N2), heartbeat(ballot(1, N2), 2));
    let reply = node.call(Some(N3), stamped(Fetch { from: Slot(0), failures: 0 }));
    assert_eq!(reply, Some(page(0..0).into()));
}

#[test]
fn node_without_a_state_and_without_peers_stays_idle() {
    let mut node = Harness::recover_with_snapshot(config(Mode::Append), Slot(2), truncated_log());
    let alone = node.core().membership().unwrap().forced(N1);
    let probe = PeerRequest::Probe(Default::default());
    node.call(
        Some(N2),
        Request::Peer(paxos::core::Stamp::Full { membership: alone.into(), origin: 0 }, probe),
    );
    node.run_millis(2000);
    assert!(node.decided().is_empty());
}

#[test]
fn only_voter_whose_state_was_saved_without_a_checkpoint_proposes_after_it() {
    let mut node = Harness::recover_with_snapshot(Config::new(N1, [N1]), Slot(9), Vec::new());
    node.append(1);
    assert_eq!(node.decided(), [9]);
}
