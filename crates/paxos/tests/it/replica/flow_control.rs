//! No node takes in values faster than its disk can write them.

use std::assert_matches;

use super::*;

#[test]
fn next_page_is_fetched_once_the_previous_one_is_durable() {
    let mut node = Harness::new(Mode::Append);
    node.call(Some(N2), heartbeat(ballot(1, N2), 10));
    node.run_millis(10);
    node.auto_sync = false;
    node.reply(N2, is_fetch, page(0..5));
    node.run_millis(200);
    assert_eq!(node.recipients(is_fetch), [N2]);
    node.sync();
    assert_eq!(node.recipients(is_fetch), [N2, N2]);
}

#[test]
fn failed_accept_is_sent_again_once_the_peers_disk_is_healthy() {
    let mut node = Harness::new(Mode::Append);
    let ballot = node.become_leader(Vec::new());
    node.append(1);
    node.fail_call(N2, is_accept);
    node.reply(
        N2,
        is_heartbeat,
        HeartbeatReply { disk: DiskHealth::Stalled, ..heartbeat_reply(ballot, 0) },
    );
    node.append(1);
    assert_eq!(node.recipients(is_accept), [N2, N3, N3]);
    node.reply(N2, is_heartbeat, heartbeat_reply(ballot, 0));
    assert_eq!(node.recipients(is_accept), [N2, N3, N3, N2, N2]);
}

#[test]
fn leader_skips_a_peer_whose_window_is_full() {
    let mut node = Harness::new(Mode::Append);
    let ballot = node.become_leader(Vec::new());
    for slot in 0..20 {
        node.append(1);
        node.reply(N3, is_accept, vote(ballot, slot));
    }
    assert_eq!((node.decided().len(), node.proposals().len()), (20, 8));
}

#[test]
fn leader_waits_for_its_own_disk() {
    let mut node = Harness::new(Mode::Append);
    let ballot = node.become_leader(Vec::new());
    node.auto_sync = false;
    for slot in 0..17 {
        node.append(1 << 20);
        node.reply(N2, is_accept, vote(ballot, slot));
        node.reply(N3, is_accept, vote(ballot, slot));
    }
    assert_eq!(node.proposals().len(), 16);
    node.sync();
    node.wake(Duration::ZERO);
    assert_eq!(node.proposals().len(), 17);
}

/// The disk hangs while it writes the node's promise for its own campaign. No peer gets a `Prepare`,
/// so the leader keeps sending heartbeats at a lower ballot.
#[test]
fn rejected_heartbeats_do_not_pile_up_behind_a_stalled_disk() {
    let mut node = Harness::new(Mode::Append);
    let leader = ballot(1, N2);
    node.call(Some(N2), heartbeat(leader, 0));
    node.auto_sync = false;
    node.campaign();
    node.driver.on_disk_health(DiskHealth::Stalled);
    let held = node.driver.durable_core.held_count();
    let reply = node.call(Some(N2), heartbeat(leader, 0));
    assert_eq!(node.driver.durable_core.held_count(), held, "no further reply waits for the disk");
    assert_eq!(reply, Some(HeartbeatReply::default().into()), "the reply confirms no read");
}

/// The node lacks slot 0, and no snapshot arrives.
#[test]
fn node_that_cannot_deliver_stops_voting() {
    let ballot = ballot(1, N2);
    let value = Value::Data(Bytes::from(vec![0; 1 << 20]));
    let votes = |node: &mut Harness, slot, committed| {
        let watermark = Watermark { end: Slot(committed), ..Watermark::default() };
        let accept =
            Accept { ballot, slot: Slot(slot), value: value.clone(), watermark, in_flight_kib: 0 };
        matches!(node.call(Some(N2), stamped(accept)), Some(Reply::Accepted(_)))
    };
    let mut node = Harness::new(Mode::Append);
    assert_eq!((1..600).filter(|slot| votes(&mut node, *slot, *slot)).count(), 512);
    let reply = node.call(Some(N2), heartbeat(ballot, 600));
    assert_matches!(reply, Some(Reply::HeartbeatReply(reply)) if reply.disk == DiskHealth::Hung);

    let mut node = Harness::recover(config(Mode::Append), node.driver.records);
    assert!(!votes(&mut node, 600, 600), "the backlog survives a restart");
    assert!(votes(&mut node, 601, 0), "the leader has yet to commit slot 0");
    node.call(None, LocalRequest::Install(Slot(1)));
    assert!(votes(&mut node, 600, 600));
}

#[test]
fn heartbeat_does_not_announce_a_large_value_in_transit() {
    for has_arrived in [true, false] {
        let mut node = Harness::new(Mode::Append);
        let ballot = node.become_leader(Vec::new());
        for (slot, bytes) in [(0, 100), (1, 32 << 10)] {
            node.append(bytes);
            node.reply(N2, is_accept, vote(ballot, slot));
        }

        let announced = |node: &Harness, peer| {
            node.driver.sent.iter().rev().find_map(|sent| match &sent.request {
                Request::Peer(_, PeerRequest::Heartbeat(heartbeat)) if sent.to == peer => {
                    Some(heartbeat.watermark.end.0)
                }
                _ => None,
            })
        };

        node.run_millis(5);
        assert_eq!((announced(&node, N2), announced(&node, N3)), (Some(2), Some(1)));

        if has_arrived {
            node.reply(N3, is_accept, vote(ballot, 1));
        }
        // The transfer to both peers may take 128 ms. After that, the value is probably lost.
        node.run_millis(if has_arrived { 75 } else { 150 });
        assert_eq!(announced(&node, N3), Some(2));
    }
}

/// Heartbeats and values have separate connections, of which only one may be down.
#[test]
fn failed_accepts_cause_one_extra_heartbeat_between_two_regular_ones() {
    let mut node = Harness::new(Mode::Append);
    let leader = node.become_leader(Vec::new());
    node.append(1);
    let heartbeats_after_failure = |node: &mut Harness| {
        let before = node.recipients(is_heartbeat).len();
        node.fail_call(N2, is_accept);
        node.recipients(is_heartbeat).len() - before
    };
    for _ in 0..2 {
        assert_eq!(heartbeats_after_failure(&mut node), 1);
        node.reply(N2, is_heartbeat, heartbeat_reply(leader, 0));
        assert_eq!(heartbeats_after_failure(&mut node), 0);
        node.driver.sent.clear();
        node.wake(config(Mode::Append).tuning.heartbeat_interval);
        node.reply(N2, is_heartbeat, heartbeat_reply(leader, 0));
        assert_eq!(node.recipients(is_accept), [N2]);
    }
}
