//! Slow disks: a node gives way only to nodes whose disks are better.

use paxos::core::Probe;
use protocol::DiskHealth::{Fast, Hung, Slow, Stalled};

use super::*;

/// Runs a leader for `millis`, while each of `followers` answers heartbeats and reports its disk.
fn lead(node: &mut Harness, millis: u64, followers: &[(NodeId, DiskHealth)]) {
    let ballot = node.core().role().ballot().expect("the node leads");
    for _ in 0..millis / 100 {
        node.run_millis(100);
        for &(follower, disk) in followers {
            let reply = HeartbeatReply { disk, can_take_over: true, ..heartbeat_reply(ballot, 0) };
            node.reply(follower, is_heartbeat, reply);
        }
    }
}

fn reports_itself_healthy(node: &mut Harness) -> bool {
    let Some(Reply::ProbeReply(reply)) = node.call(Some(N2), stamped(Probe::default())) else {
        panic!("a probe is answered at once");
    };
    reply.healthy_leader.is_some()
}

/// Makes a leader whose vote in slot 0 waits for its disk. If both `followers` live, they choose that slot.
fn leader_with_unsynced_vote(followers: &[(NodeId, DiskHealth)]) -> Harness {
    let mut node = Harness::new(Mode::Append);
    let ballot = node.become_leader(Vec::new());
    node.auto_sync = false;
    node.append(1);
    for &(follower, _) in followers {
        node.reply(follower, is_accept, vote(ballot, 0));
    }
    node
}

/// A follower that is missing from a list is dead.
#[test]
fn leader_gives_way_to_a_quorum_with_better_disks_or_if_its_own_hangs() {
    for (own, followers, gives_way) in [
        (Stalled, &[(N2, Fast), (N3, Fast)][..], true),
        (Stalled, &[(N2, Stalled), (N3, Stalled)], false),
        (Stalled, &[(N2, Slow), (N3, Slow)], false),
        (Stalled, &[(N2, Fast), (N3, Stalled)], false),
        (Stalled, &[(N2, Fast)], false),
        (Slow, &[(N2, Fast)], false),
        (Hung, &[(N2, Fast), (N3, Fast)], true),
        (Hung, &[(N2, Slow), (N3, Stalled)], true),
        // The third node may be alive, and only cut off from the leader.
        (Hung, &[(N2, Fast)], true),
    ] {
        let mut node = leader_with_unsynced_vote(followers);
        node.driver.on_disk_health(own);
        lead(&mut node, 1500, followers);
        assert_eq!(!reports_itself_healthy(&mut node), gives_way, "{own:?} with {followers:?}");
    }
}

#[test]
fn leader_among_fast_followers_is_unhealthy_only_while_its_disk_is_stalled() {
    let followers = [(N2, Fast), (N3, Fast)];
    let mut node = leader_with_unsynced_vote(&followers);
    lead(&mut node, 100, &followers);

    node.driver.on_disk_health(Stalled);
    assert!(!reports_itself_healthy(&mut node));
    node.driver.on_disk_health(Slow);
    assert!(reports_itself_healthy(&mut node));
}

/// The followers have had nothing to write, so their disks may be just as slow.
#[test]
fn idle_leader_gives_way_only_once_its_disk_hangs() {
    for (own, gives_way) in [(Stalled, false), (Hung, true)] {
        let mut node = Harness::new(Mode::Append);
        node.become_leader(Vec::new());
        node.driver.on_disk_health(own);
        lead(&mut node, 100, &[(N2, Fast), (N3, Fast)]);
        assert_eq!(!reports_itself_healthy(&mut node), gives_way, "{own:?}");
    }
}

#[test]
fn overdue_proposal_does_not_count_against_a_leader_with_slow_followers() {
    let mut node = Harness::new(Mode::Append);
    node.become_leader(Vec::new());
    node.append(1);
    lead(&mut node, 1500, &[(N2, Slow), (N3, Stalled)]);
    assert!(reports_itself_healthy(&mut node));
}

#[test]
fn node_waits_for_a_candidate_unless_its_own_disk_is_better() {
    for (own, disk, waits) in
        [(Fast, Slow, true), (Fast, Stalled, false), (Slow, Stalled, true), (Slow, Hung, false)]
    {
        let mut node = Harness::new(Mode::Append);
        node.driver.on_disk_health(own);
        let candidate = ProbeReply { is_campaigning: true, disk, ..ProbeReply::default() };
        assert_eq!(node.pre_vote(&candidate).is_none(), waits, "{own:?} against {disk:?}");
    }
}

#[test]
fn candidate_with_a_slow_disk_waits_for_slow_promises() {
    let mut node = Harness::new(Mode::Append);
    let ballot = node.campaign();
    node.driver.on_disk_health(Stalled);
    node.run_millis(2000);
    node.driver.on_disk_health(Slow);
    node.run_millis(4000);

    node.reply(N2, is_prepare, promise(ballot, 0));
    assert!(node.core().is_leader());
}

#[test]
fn new_leader_whose_catch_up_waits_for_its_disk_stays() {
    let mut node = Harness::new(Mode::Append);
    let ballot = node.campaign();
    node.reply(N2, is_prepare, promise(ballot, 10));
    node.driver.on_disk_health(Stalled);

    lead(&mut node, 3000, &[(N2, Slow)]);
    assert!(node.core().is_leader());
}

#[test]
fn leader_that_waits_for_slow_disks_adds_a_batch_each_half_second() {
    for (own, follower, batches) in
        [(Fast, Fast, [2, 2]), (Fast, Stalled, [4, 8]), (Stalled, Stalled, [4, 8])]
    {
        let mut node = Harness::new(Mode::Append);
        node.become_leader(Vec::new());
        node.driver.on_disk_health(own);

        let proposed = [13, 60].map(|commands| {
            for _ in 0..commands {
                node.append(1);
                lead(&mut node, 100, &[(N2, follower)]);
            }
            node.proposals().len()
        });
        assert_eq!(proposed, batches, "{own:?} with {follower:?}");
    }
}

/// Under load, a slow disk never catches up.
#[test]
fn failed_accept_is_sent_again_to_a_disk_that_is_as_slow_as_the_leaders() {
    for (disk, is_sent_again) in [(Stalled, true), (Hung, false)] {
        let mut node = Harness::new(Mode::Append);
        node.become_leader(Vec::new());
        node.driver.on_disk_health(Stalled);
        node.append(1);
        node.fail_call(N2, is_accept);

        lead(&mut node, 100, &[(N2, disk)]);
        assert_eq!(node.proposals().len() == 2, is_sent_again, "{disk:?}");
    }
}

/// Changes of the membership rely only on voters whose disks do not count as stalled.
#[test]
fn stalled_follower_counts_as_working_once_it_has_finished_a_late_sync() {
    let is_stalled = |node: &Harness| node.core().status().peers[0].is_disk_stalled;
    let mut node = Harness::new(Mode::Append);
    let ballot = node.become_leader(Vec::new());
    node.append(1);

    lead(&mut node, 100, &[(N2, Stalled)]);
    assert!(is_stalled(&node), "the disk may hang");
    node.reply(N2, is_accept, vote(ballot, 0));
    lead(&mut node, 100, &[(N2, Stalled)]);
    assert!(!is_stalled(&node), "the disk is only slow");
    lead(&mut node, 100, &[(N2, Hung)]);
    assert!(is_stalled(&node));
}

#[test]
fn leader_hands_over_to_a_slow_disk_unless_its_own_is_better() {
    for (own, hands_over) in [(Fast, false), (Stalled, true)] {
        let mut node = Harness::new(Mode::Append);
        node.become_leader(Vec::new());
        node.driver.on_disk_health(own);
        node.call(None, LocalRequest::Transfer(N3));

        lead(&mut node, 100, &[(N3, Stalled)]);
        assert_eq!(!node.core().is_leader(), hands_over, "{own:?}");
    }
}

#[test]
fn transfer_waits_for_proposals_that_slow_disks_delay() {
    let mut node = Harness::new(Mode::Append);
    let ballot = node.become_leader(Vec::new());
    node.append(1);
    node.driver.on_disk_health(Stalled);
    node.call(None, LocalRequest::Transfer(N3));
    lead(&mut node, 3000, &[(N3, Stalled)]);

    node.reply(N3, is_accept, vote(ballot, 0));
    node.run_millis(100);
    let committed = Slot(1);
    let reply = HeartbeatReply { can_take_over: true, committed, ..heartbeat_reply(ballot, 0) };
    node.reply(N3, is_heartbeat, reply);
    assert!(!node.core().is_leader());
}
