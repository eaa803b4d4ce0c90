//! Both ends of a transfer of leadership.

use paxos::core::TimeoutNow;

use super::{
    leases::{LEADER, follow, grant, lease_config, millis, reads_alone},
    *,
};

fn is_timeout_now(request: &Request) -> bool {
    matches!(request, Request::TimeoutNow(_))
}

/// Delivers a heartbeat reply in which node 3 reports that it could take over.
fn offer(node: &mut Harness, ballot: Ballot, priority: u8, committed: u64) {
    let (priority, committed) = (Some(priority), Slot(committed));
    let reply = HeartbeatReply { priority, committed, ..heartbeat_reply(ballot, 0) };
    node.reply(N3, is_heartbeat, reply);
}

#[test]
fn leader_finishes_its_proposals_and_steps_down() {
    let mut node = Harness::recover(lease_config(), Vec::new());
    let ballot = node.become_leader(Vec::new());
    grant(&mut node, N2, ballot);
    let proposed = node.append(1);
    assert_eq!(node.call_local(Request::Transfer(N3)), Some(LocalReply::Ack));
    offer(&mut node, ballot, 0, 0);
    let queued = node.append(1);
    node.reply(N2, is_accept, vote(ballot, 0));
    offer(&mut node, ballot, 0, 0);
    assert!(reads_alone(&mut node), "the successor still lacks a slot");
    offer(&mut node, ballot, 0, 1);
    assert_eq!(node.recipients(is_timeout_now), [N3]);
    assert!(!reads_alone(&mut node), "the lease is given up");
    assert_eq!(node.reply_to(proposed), Some(LocalReply::Appended(Slot(0)).into()));
    assert_eq!(node.reply_to(queued), Some(error(RequestError::NotLeader(Some(N3)))));
}

#[test]
fn transfer_needs_a_leader_and_a_member_and_can_be_cancelled() {
    let mut node = Harness::new(Mode::Append);
    assert_eq!(node.call(None, Request::Transfer(N3)), Some(error(RequestError::NotLeader(None))));
    let ballot = node.become_leader(Vec::new());
    assert_eq!(node.call(None, Request::Transfer(NodeId(9))), Some(error(RequestError::Malformed)));
    node.call(None, Request::Transfer(N3));
    node.call(None, Request::Transfer(N1));
    offer(&mut node, ballot, 0, 0);
    assert!(node.core().is_leader());
}

#[test]
fn lagging_or_unready_successor_does_not_interrupt_the_leader() {
    let mut node = Harness::new(Mode::Append);
    node.call(None, Request::Install(Slot(100)));
    let ballot = node.become_leader(Vec::new());
    node.call(None, Request::Transfer(N3));
    offer(&mut node, ballot, 1, 0);
    let unready = HeartbeatReply { committed: Slot(100), ..heartbeat_reply(ballot, 0) };
    node.reply(N3, is_heartbeat, unready);
    node.append(1);
    assert_eq!(node.proposals().len(), 1);
}

#[test]
fn failed_transfer_is_not_repeated_soon() {
    let mut node = Harness::new(Mode::Append);
    node.call(None, Request::Install(Slot(1)));
    let ballot = node.become_leader(Vec::new());
    offer(&mut node, ballot, 1, 0);
    node.append(1);
    assert_eq!(node.proposals().len(), 0);
    node.wake(millis(1000));
    assert_eq!(node.proposals().len(), 1, "the leader has abandoned the transfer");
    node.reply(N2, is_accept, vote(ballot, 1));
    offer(&mut node, ballot, 1, 2);
    assert!(node.core().is_leader());
    node.driver.now = node.driver.now.plus(millis(30_000));
    offer(&mut node, ballot, 1, 2);
    assert_eq!(node.recipients(is_timeout_now), [N3]);
}

#[test]
fn successor_campaigns_once_and_withholds_its_priority_if_it_loses() {
    let mut node = Harness::recover(Config { priority: 3, ..lease_config() }, Vec::new());
    assert_eq!(follow(&mut node, LEADER).priority, Some(3));
    let timeout_now = || Request::from(TimeoutNow { ballot: LEADER });
    node.call(Some(N3), timeout_now());
    assert_eq!(node.core().status().campaigns, 0, "node 3 does not own the ballot");
    node.call(Some(N2), timeout_now());
    node.call(Some(N2), timeout_now());
    assert_eq!(follow(&mut node, ballot(9, N2)).priority, Some(0));
    node.call(Some(N2), timeout_now());
    assert_eq!(node.core().status().campaigns, 1);
}

#[test]
fn restarted_node_does_not_take_over_during_its_wait() {
    let mut node = Harness::recover(lease_config(), vec![Record::Lease { length: millis(500) }]);
    assert_eq!(follow(&mut node, LEADER).priority, None);
    node.call(Some(N2), TimeoutNow { ballot: LEADER }.into());
    assert_eq!(node.core().status().campaigns, 0);
}

#[test]
fn node_does_not_take_over_while_it_loads_a_snapshot() {
    let mut node = Harness::recover(lease_config(), Vec::new());
    node.call(None, Request::PauseDelivery);
    assert_eq!(follow(&mut node, LEADER).priority, None);
    node.call(Some(N2), TimeoutNow { ballot: LEADER }.into());
    assert_eq!(node.core().status().campaigns, 0);
    node.call(None, Request::Install(Slot(1)));
    node.call(Some(N2), TimeoutNow { ballot: LEADER }.into());
    assert_eq!(node.core().status().campaigns, 1);
}

#[test]
fn former_leader_gives_a_distant_successor_time_to_campaign() {
    let mut node = Harness::new(Mode::Append);
    let ballot = node.become_leader(Vec::new());
    offer(&mut node, ballot, 1, 0);
    // Node 2 is nearby. A round trip to node 3 and its sync take 300 ms each.
    for _ in 0..6 {
        node.run_millis(100);
        node.reply(N2, is_probe, ProbeReply::default());
    }
    assert_eq!(node.core().role().ballot(), None);
    node.run_millis(100);
    assert!(node.core().role().ballot().is_some(), "the successor has stayed silent");
}

/// A node may be a healthy follower but fail as the leader, for example if it cannot send values.
#[test]
fn deposed_successor_does_not_take_over_again_soon() {
    for (is_deposed, priority) in [(true, 0), (false, 3)] {
        let mut node = Harness::recover(Config { priority: 3, ..lease_config() }, Vec::new());
        follow(&mut node, LEADER);
        node.call(Some(N2), TimeoutNow { ballot: LEADER }.into());
        node.reply(N2, is_prepare, promise(ballot(6, N1), 0));
        node.wake(Duration::ZERO);
        assert!(node.core().is_leader());
        if !is_deposed {
            node.call(None, Request::Transfer(N3));
            offer(&mut node, ballot(6, N1), 0, 0);
        }
        assert_eq!(follow(&mut node, ballot(7, N3)).priority, Some(priority));
        node.wake(millis(30_000));
        assert_eq!(follow(&mut node, ballot(8, N3)).priority, Some(3));
    }
}
