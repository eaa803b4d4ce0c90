//! The order in which a [`Replacement`] changes the membership.

use std::time::Duration;

use paxos::{
    ChangeError, Member, Membership,
    MembershipChange::{self, AddLearner, Promote, Remove},
    NodeId, PeerHealth,
    agreement::MAX_VOTERS,
    replace::{Replacement, Step},
};
use protocol::DiskId;

const OLD: NodeId = NodeId(3);
const NEW: NodeId = NodeId(40);

fn member(node: NodeId) -> Member {
    Member::new(DiskId(node.0.into()), format!("host:{}", node.0))
}

fn group(voters: usize) -> Membership {
    Membership::founded((1..).map(NodeId).take(voters).map(|node| (node, member(node))).collect())
}

fn healthy(node: NodeId) -> PeerHealth {
    let last_contact = Some(Duration::ZERO);
    let lag = Some(0);
    PeerHealth { node, last_contact, lag, ..PeerHealth::default() }
}

fn replacement() -> Replacement {
    Replacement { old: OLD, new: NEW, member: member(NEW) }
}

/// Returns all changes of a replacement whose new node catches up at once.
fn changes(plan: &Replacement, mut group: Membership, old: PeerHealth) -> Vec<MembershipChange> {
    let peers = [old, healthy(NEW)];
    let mut changes = Vec::new();
    while let Step::Change(change) = plan.next_step(&group, &peers).unwrap() {
        group = group.apply(&change).unwrap();
        changes.push(change);
    }
    assert!(group.is_voter(NEW) && group.is_retired(OLD));
    changes
}

#[test]
fn old_member_leaves_last_only_if_it_can_still_vote() {
    let add = AddLearner(NEW, member(NEW));
    let live = changes(&replacement(), group(3), healthy(OLD));
    assert_eq!(live, [add.clone(), Promote(NEW), Remove(OLD)]);
    for (voters, old) in [
        (3, PeerHealth { last_contact: None, ..healthy(OLD) }),
        (3, PeerHealth { last_contact: Some(Duration::from_secs(1)), ..healthy(OLD) }),
        (3, PeerHealth { is_refused: true, ..healthy(OLD) }),
        (3, PeerHealth { is_disk_stalled: true, ..healthy(OLD) }),
        (MAX_VOTERS, healthy(OLD)),
    ] {
        let changes = changes(&replacement(), group(voters), old);
        assert_eq!(changes, [add.clone(), Remove(OLD), Promote(NEW)]);
    }
}

#[test]
fn old_member_leaves_first_if_new_one_has_its_address() {
    let member = Member { address: member(OLD).address, ..member(NEW) };
    let plan = Replacement { member: member.clone(), ..replacement() };
    let changes = changes(&plan, group(3), healthy(OLD));
    assert_eq!(changes, [Remove(OLD), AddLearner(NEW, member), Promote(NEW)]);
}

#[test]
fn old_member_stays_until_new_one_has_caught_up() {
    let group = group(3).apply(&AddLearner(NEW, member(NEW))).unwrap();
    for lag in [None, Some(65)] {
        let peers = [PeerHealth { lag, ..healthy(NEW) }];
        assert_eq!(replacement().next_step(&group, &peers), Ok(Step::Wait { lag }));
    }
}

#[test]
fn live_old_member_stays_while_the_new_ones_program_is_behind() {
    let learner = group(3).apply(&AddLearner(NEW, member(NEW))).unwrap();
    let voter = learner.apply(&Promote(NEW)).unwrap();
    let behind = PeerHealth { is_behind: true, ..healthy(NEW) };
    for group in [&learner, &voter] {
        let step = replacement().next_step(group, &[healthy(OLD), behind]);
        assert_eq!(step, Ok(Step::Wait { lag: Some(0) }));
    }

    let dead = PeerHealth { last_contact: None, ..healthy(OLD) };
    assert_eq!(replacement().next_step(&voter, &[dead, behind]), Ok(Step::Change(Remove(OLD))));
}

#[test]
fn unknown_member_and_used_id_are_refused() {
    for (old, new, error) in [
        (NodeId(9), NEW, ChangeError::NoSuchMember(NodeId(9))),
        (OLD, OLD, ChangeError::IdUsed(OLD)),
        (OLD, NodeId(2), ChangeError::IdUsed(NodeId(2))),
    ] {
        assert_eq!(Replacement { old, new, ..replacement() }.next_step(&group(3), &[]), Err(error));
    }
}
