//! Both ends of a transfer of leadership.

use paxos::core::TimeoutNow;

use super::{
    leases::{LEADER, follow, grant, lease_config, millis, reads_alone},
    *,
};

fn is_timeout_now(request: &Request) -> bool {
    matches!(request, Request::Peer(_, PeerRequest::TimeoutNow(_)))
}

fn with_committed(committed: Slot) -> Harness {
    let checkpoint = Record::Checkpoint { promised: Ballot::NONE, floor: committed, committed };
    Harness::recover_with_snapshot(config(Mode::Append), committed, vec![checkpoint.into()])
}

/// Delivers a heartbeat reply in which node 3 reports that it could take over.
fn offer(node: &mut Harness, ballot: Ballot, committed: u64) {
    let can_take_over = true;
    let committed = Slot(committed);
    let reply = HeartbeatReply { can_take_over, committed, ..heartbeat_reply(ballot, 0) };
    node.reply(N3, is_heartbeat, reply);
}

#[test]
fn leader_finishes_its_proposals_and_steps_down() {
    let mut node = Harness::recover(lease_config(), Vec::new());
    let ballot = node.become_leader(Vec::new());
    grant(&mut node, N2, ballot);
    let proposed = node.append(1);
    assert_eq!(node.call_local(LocalRequest::Transfer(N3)), Some(Ok(())));
    offer(&mut node, ballot, 0);
    let queued = node.append(1);
    node.reply(N2, is_accept, vote(ballot, 0));
    offer(&mut node, ballot, 0);
    assert!(reads_alone(&mut node), "the successor still lacks a slot");
    offer(&mut node, ballot, 1);
    assert_eq!(node.recipients(is_timeout_now), [N3]);
    assert!(!reads_alone(&mut node), "the lease is given up");
    assert!(node.is_ready(proposed));
    assert_eq!(node.error_of(queued), Some(RequestError::NotLeader(Some(N3))));
}

#[test]
fn transfer_needs_a_leader_and_a_member_and_can_be_cancelled() {
    let mut node = Harness::new(Mode::Append);
    assert_eq!(
        node.call_local(LocalRequest::Transfer(N3)),
        Some(Err(RequestError::NotLeader(None)))
    );
    let ballot = node.become_leader(Vec::new());
    assert_eq!(
        node.call_local(LocalRequest::Transfer(NodeId(9))),
        Some(Err(RequestError::Malformed))
    );
    node.call(None, LocalRequest::Transfer(N3));
    node.call(None, LocalRequest::Transfer(N1));
    offer(&mut node, ballot, 0);
    assert!(node.core().is_leader());
}

#[test]
fn lagging_or_unready_successor_does_not_interrupt_the_leader() {
    let mut node = with_committed(Slot(100));
    let ballot = node.become_leader(Vec::new());
    node.call(None, LocalRequest::Transfer(N3));
    offer(&mut node, ballot, 0);
    let unready = HeartbeatReply { committed: Slot(100), ..heartbeat_reply(ballot, 0) };
    node.reply(N3, is_heartbeat, unready);
    node.append(1);
    assert_eq!(node.proposals().len(), 1);
}

#[test]
fn overdue_transfer_is_abandoned() {
    let mut node = with_committed(Slot(1));
    let ballot = node.become_leader(Vec::new());
    node.call(None, LocalRequest::Transfer(N3));
    offer(&mut node, ballot, 0);
    node.append(1);
    assert_eq!(node.proposals().len(), 0);
    node.wake(millis(1000));
    assert_eq!(node.proposals().len(), 1, "the leader has abandoned the transfer");
    node.reply(N2, is_accept, vote(ballot, 1));
    offer(&mut node, ballot, 2);
    assert!(node.core().is_leader());
}

#[test]
fn successor_campaigns_once() {
    let mut node = Harness::recover(lease_config(), Vec::new());
    assert!(follow(&mut node, LEADER).can_take_over);
    let timeout_now = || stamped(TimeoutNow { ballot: LEADER });
    node.call(Some(N3), timeout_now());
    assert_eq!(node.core().status().campaigns, 0, "node 3 does not own the ballot");
    node.call(Some(N2), timeout_now());
    node.call(Some(N2), timeout_now());
    follow(&mut node, ballot(9, N2));
    node.call(Some(N2), timeout_now());
    assert_eq!(node.core().status().campaigns, 1);
}

#[test]
fn restarted_node_does_not_take_over_during_its_wait() {
    let mut node = Harness::recover(lease_config(), vec![NodeRecord::Lease(millis(500))]);
    assert!(!follow(&mut node, LEADER).can_take_over);
    node.call(Some(N2), stamped(TimeoutNow { ballot: LEADER }));
    assert_eq!(node.core().status().campaigns, 0);
}

#[test]
fn node_does_not_take_over_while_it_loads_a_snapshot() {
    let mut node = Harness::recover(lease_config(), Vec::new());
    node.call(None, LocalRequest::PauseDelivery);
    assert!(!follow(&mut node, LEADER).can_take_over);
    node.call(Some(N2), stamped(TimeoutNow { ballot: LEADER }));
    assert_eq!(node.core().status().campaigns, 0);
    node.call(None, LocalRequest::Install(Slot(1)));
    node.call(Some(N2), stamped(TimeoutNow { ballot: LEADER }));
    assert_eq!(node.core().status().campaigns, 1);
}

#[test]
fn former_leader_gives_a_distant_successor_time_to_campaign() {
    let mut node = Harness::new(Mode::Append);
    let ballot = node.become_leader(Vec::new());
    node.call(None, LocalRequest::Transfer(N3));
    offer(&mut node, ballot, 0);
    // Node 2 is nearby. A round trip to node 3 and its sync take 300 ms each.
    for _ in 0..6 {
        node.run_millis(100);
        node.reply(N2, is_probe, ProbeReply::default());
    }
    assert_eq!(node.core().role().ballot(), None);
    node.run_millis(100);
    assert!(node.core().role().ballot().is_some(), "the successor has stayed silent");
}
