//! The rules of a change of the membership that random runs seldom put to the test.

use std::sync::Arc;

use paxos::{ChangeError, Member, Membership, MembershipChange, core::Stamp};

use super::{
    leases::{grant, lease_config, reads_alone},
    *,
};

const LEARNER: NodeId = NodeId(4);

/// Returns the membership of the nodes 1 to 3 after `change`.
fn after(change: &MembershipChange) -> Arc<Membership> {
    let core = recover(config(Mode::Append), Slot(0), Vec::new()).unwrap();
    core.membership().unwrap().apply(change).unwrap().into()
}

fn leader_with_learner() -> (Harness, Ballot) {
    let membership = after(&MembershipChange::AddLearner(LEARNER, Member::default()));
    let mut node = Harness::recover(lease_config(), vec![NodeRecord::Membership(membership)]);
    let ballot = node.become_leader(Vec::new());
    (node, ballot)
}

/// It would win with the promises of the earlier voters.
#[test]
fn candidate_that_learns_of_a_newer_membership_gives_up_its_ballot() {
    let mut node = Harness::new(Mode::Append);
    let ballot = node.campaign();
    node.reply(N2, is_prepare, Reply::Membership(Some(after(&MembershipChange::Remove(N3)))));
    assert_ne!(node.core().role().ballot(), Some(ballot));
}

#[test]
fn leader_that_recovers_its_own_removal_steps_down() {
    let mut node = Harness::new(Mode::Append);
    let value = Value::Membership(after(&MembershipChange::Remove(N1)));
    let ballot = node.become_leader(vec![Proposal { ballot: ballot(0, N3), slot: Slot(0), value }]);
    node.reply(N2, is_accept, vote(ballot, 0));
    assert!(!node.core().is_leader());
}

#[test]
fn grant_of_a_learner_gives_no_lease() {
    for (peer, is_voter) in [(LEARNER, false), (N2, true)] {
        let (mut node, ballot) = leader_with_learner();
        grant(&mut node, peer, ballot);
        assert_eq!(reads_alone(&mut node), is_voter, "with the grant of {peer}");
    }
}

#[test]
fn learner_is_not_promoted_before_it_has_caught_up() {
    let (mut node, ballot) = leader_with_learner();
    for peer in [N2, N3] {
        let reply = HeartbeatReply { membership: 1, ..heartbeat_reply(ballot, 0) };
        node.reply(peer, is_heartbeat, reply);
    }
    let change = MembershipChange::Promote(LEARNER);
    let result = node.call_local(LocalRequest::ChangeMembership { expected: 1, change });
    let lagging = ChangeError::Lagging { learner: LEARNER, slots: 0 };
    assert_eq!(result, Some(Err(RequestError::Refused(lagging))));
}

/// After a restart it must wait that long, because it has forgotten its grants.
#[test]
fn node_that_has_joined_saves_the_length_of_its_lease() {
    let mut node = Harness::recover(Config { leader_lease: true, ..Config::join(N1) }, Vec::new());
    let add = MembershipChange::AddLearner(N1, node.core().status().member.unwrap());
    let membership = Membership::founded([(N2, Member::default())].into()).apply(&add).unwrap();
    let sent_at = Some(node.driver.now);
    let ask = Heartbeat { ballot: ballot(1, N2), sent_at, ..Heartbeat::default() };
    node.call(
        Some(N2),
        Request::Peer(Stamp::Full { membership: membership.into(), origin: 0 }, ask.into()),
    );
    assert!(node.driver.records.contains(&NodeRecord::Lease(Duration::from_millis(500))));
}
