//! When a node campaigns, and when a leader steps down.

use protocol::Time;

use super::*;

#[test]
fn lagging_node_postpones_its_campaign_three_times() {
    // In the last case the node lacks only two slots, but needs a snapshot.
    for (committed, floor, postponements) in [(1024, 0, 0), (1025, 0, 3), (2, 1, 3)] {
        let mut node = Harness::new(Mode::Append);
        let reply =
            ProbeReply { committed: Slot(committed), floor: Slot(floor), ..ProbeReply::default() };
        let first_campaign = (0..10).position(|_| node.pre_vote(&reply).is_some());
        assert_eq!(first_campaign, Some(postponements), "{reply:?}");
    }
}

/// The leader was killed, so every probe of it fails at once.
#[test]
fn refused_probes_do_not_shorten_a_postponement() {
    let mut node = Harness::new(Mode::Append);
    node.call(Some(N2), heartbeat(ballot(1, N2), 0));
    let far_ahead = ProbeReply { committed: Slot(2000), ..ProbeReply::default() };
    while node.core().status().campaigns == 0 {
        assert!(node.driver.now.since(Time::ZERO) < Duration::from_secs(3), "no campaign");
        node.driver.sent.clear();
        node.run_millis(5);
        for peer in node.recipients(is_probe) {
            match peer {
                N2 => node.fail_call(N2, is_probe),
                _ => node.reply(peer, is_probe, far_ahead.clone()),
            }
        }
    }
    let waited = node.driver.now.since(Time::ZERO);
    assert!(
        waited >= 3 * config(Mode::Append).tuning.election_timeout,
        "campaigned after {waited:?}"
    );
}

#[test]
fn leader_that_cannot_catch_up_yields() {
    for mode in [Mode::Append, Mode::Explicit] {
        let mut node = Harness::new(mode);
        let ballot = node.campaign();
        node.reply(N2, is_prepare, promise(ballot, 10));

        for _ in 0..11 {
            assert!(node.core().is_leader());
            node.run_millis(100);
            node.reply(N2, is_heartbeat, heartbeat_reply(ballot, 0));
        }
        assert_eq!(node.core().role().ballot(), None);

        if mode == Mode::Explicit {
            // A pending instance would otherwise bring the next election forward.
            node.call(None, LocalRequest::Start(Slot(20), Bytes::new()));
        }
        node.driver.sent.clear();
        node.run_millis(800);
        assert_eq!(
            node.recipients(is_probe),
            [],
            "the former leader starts no pre-vote before its followers time out"
        );
    }
}

#[test]
fn isolated_leader_releases_its_clients() {
    let mut node = Harness::new(Mode::Append);
    node.become_leader(Vec::new());
    let [proposed, _, queued] = [1, 1, 1].map(|bytes| node.append(bytes));
    node.run_millis(1200);
    let not_leader = Some(RequestError::NotLeader(None));
    assert_eq!(node.error_of(proposed), Some(RequestError::OutcomeUnknown));
    assert_eq!(node.error_of(queued), not_leader);
    assert_eq!(node.call_local(LocalRequest::Propose(Bytes::new())), not_leader.map(Err));
}

#[test]
fn paused_leader_stays_if_its_followers_still_reply() {
    let mut node = Harness::new(Mode::Append);
    let ballot = node.become_leader(Vec::new());
    for _ in 0..2 {
        node.wake(Duration::from_secs(10));
        node.reply(N2, is_heartbeat, heartbeat_reply(ballot, 0));
        node.run_millis(100);
        assert!(node.core().is_leader());
    }
}

#[test]
fn deposed_leader_names_its_successor() {
    for is_told_by_successor in [true, false] {
        let mut node = Harness::new(Mode::Append);
        node.become_leader(Vec::new());
        let requests = [LocalRequest::Propose(Bytes::new()), LocalRequest::ReadIndex(Bytes::new())];
        let request_ids = requests.map(|request| node.driver.submit(None, request.into()));
        let promised = ballot(9, N3);
        if is_told_by_successor {
            node.call(Some(N3), prepare(promised));
        } else {
            node.reply(N2, is_heartbeat, Nack { promised, committed: Slot(0) });
        }
        for request_id in request_ids {
            assert_eq!(node.error_of(request_id), Some(RequestError::NotLeader(Some(N3))));
        }
    }
}

#[test]
fn node_does_not_campaign_against_a_leader_or_candidate() {
    let mut node = Harness::new(Mode::Append);
    let candidate = ProbeReply { is_campaigning: true, ..ProbeReply::default() };
    assert_eq!(node.pre_vote(&candidate), None);
    let follower = ProbeReply { healthy_leader: Some(ballot(1, N2)), ..ProbeReply::default() };
    assert_eq!(node.pre_vote(&follower), None);
    node.campaign();
}

#[test]
fn repeated_pre_vote_counts_each_peer_once() {
    let mut node = Harness::recover(Config::new(N1, (1..=5).map(NodeId)), Vec::new());
    for _ in 0..5 {
        node.run_millis(200);
        node.reply(N2, is_probe, ProbeReply::default());
    }
    assert_eq!(node.core().status().campaigns, 0);
    node.reply(N3, is_probe, ProbeReply::default());
    node.run_millis(200);
    assert_eq!(node.core().status().campaigns, 1);
}

#[test]
fn node_with_stalled_disk_does_not_campaign() {
    let mut node = Harness::new(Mode::Append);
    node.driver.on_disk_health(DiskHealth::Stalled);
    assert_eq!(node.pre_vote(&ProbeReply::default()), None);
    node.driver.on_disk_health(DiskHealth::Slow);
    node.campaign();
}

#[test]
fn failed_prepare_is_sent_again() {
    let mut node = Harness::new(Mode::Append);
    node.campaign();
    node.fail_call(N2, is_prepare);
    node.run_millis(200);
    assert_eq!(node.recipients(is_prepare)[2..], [N2]);
    assert_choice(node.recipients(is_prepare)[..2] == [N2, N3], "lower ids are asked first");
}

/// Heartbeats are answered, but the proposal is not. The leader still counts as healthy if the
/// cause is a large value or the follower's disk, because another leader would do no better.
#[test]
fn leader_with_stalled_proposal_reports_itself_unhealthy() {
    for (bytes, disk, is_healthy) in [
        (1, DiskHealth::Fast, false),
        (1 << 20, DiskHealth::Fast, true),
        (1, DiskHealth::Stalled, true),
    ] {
        let mut node = Harness::new(Mode::Append);
        let ballot = node.become_leader(Vec::new());
        node.append(bytes);
        for _ in 0..11 {
            node.run_millis(100);
            node.reply(N2, is_heartbeat, HeartbeatReply { disk, ..heartbeat_reply(ballot, 0) });
        }
        let healthy_leader = is_healthy.then_some(ballot);
        let votes = vec![paxos::core::KnownVote { voter: N1, ballot, slot: Slot(0) }];
        let reply = ProbeReply { ballot, healthy_leader, votes, ..ProbeReply::default() };
        assert_eq!(node.call(Some(N2), stamped(paxos::core::Probe::default())), Some(reply.into()));
    }
}

#[test]
fn status_names_no_leader_while_it_is_unreachable() {
    let mut node = Harness::new(Mode::Append);
    node.call(Some(N2), heartbeat(ballot(1, N2), 0));
    assert_eq!(node.core().status().leader, Some(N2));
    node.run_millis(800);
    node.call(Some(N2), heartbeat(ballot(1, N2), 0));
    assert_eq!(node.core().status().leader, None);
    node.reply(
        N2,
        is_probe,
        ProbeReply { healthy_leader: Some(ballot(1, N2)), ..ProbeReply::default() },
    );
    assert_eq!(node.core().status().leader, Some(N2));
}

/// The node can call the leader, but the leader has a wrong address for the node.
#[test]
fn status_names_no_leader_whose_heartbeats_do_not_arrive() {
    let mut node = Harness::new(Mode::Append);
    let healthy = ProbeReply { healthy_leader: Some(ballot(1, N2)), ..ProbeReply::default() };
    node.pre_vote(&healthy);
    assert_eq!(node.core().status().leader, None);
    node.call(Some(N2), heartbeat(ballot(1, N2), 0));
    for _ in 0..6 {
        assert_eq!(node.core().status().leader, Some(N2));
        node.run_millis(100);
        node.reply(N2, is_probe, healthy.clone());
    }
    assert_eq!(node.core().status().leader, None);
}
