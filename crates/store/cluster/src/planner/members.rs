//! The next change that makes the members of a group those of its replica set.
//!
//! A node of the set is added as a learner. It is promoted to replace a voter that leaves, or together
//! with a second learner. So a group has an even number of voters only between two changes: with two
//! voters either failure stops it, and with one voter and a learner only one does.

use paxos::{
    ChangeError, Member, MembershipChange,
    replace::{Replacement, Step, has_caught_up},
};
use protocol::{Gid, NodeId};

use crate::{
    overview::{LeaderReport, Overview},
    registry::GroupId,
};

/// Returns whether any group of the set `gid` has a next change.
pub(super) fn is_changing(view: &Overview, gid: Gid) -> bool {
    GroupId::of_set(gid).any(|group| {
        view.leader(group).is_some_and(|leader| next_change(view, group, leader).is_some())
    })
}

/// Returns the next change of the members of `group`, or `None` if none is needed or possible now.
pub(super) fn next_change(
    view: &Overview,
    group: GroupId,
    leader: &LeaderReport,
) -> Option<MembershipChange> {
    if let Some(change) = correct_address(view, group, leader) {
        return Some(change);
    }

    // A learner does not count toward a majority, so it can go without a successor.
    let wanted: Vec<_> = view.registry.staying(group.set()).collect();
    if let Some(&learner) = leader.membership.learners.keys().find(|node| !wanted.contains(node)) {
        return Some(MembershipChange::Remove(learner));
    }

    for &node in &wanted {
        if let Some(change) = add(view, group, leader, node) {
            return Some(change);
        }
    }
    change_voters(view, &wanted, leader)
}

/// Promotes a learner or removes a voter. Begins a change only if a second change can make the number
/// of voters odd again.
fn change_voters(
    view: &Overview,
    wanted: &[NodeId],
    leader: &LeaderReport,
) -> Option<MembershipChange> {
    let LeaderReport { membership, peers, .. } = leader;
    let peer = |node: NodeId| peers.iter().find(|peer| peer.node == node);
    let learners = membership.learners.keys().copied();
    let ready: Vec<_> = learners.filter(|node| peer(*node).is_some_and(has_caught_up)).collect();
    let promotion = ready.first().copied().map(MembershipChange::Promote);

    // Of several voters that leave, a dead one goes first. The leader is not among its own peers.
    let is_alive = |node: &NodeId| peer(*node).is_none_or(has_caught_up);
    let unwanted = membership.voters.keys().copied().filter(|node| !wanted.contains(node));
    let old = unwanted.min_by_key(is_alive);

    // An even number of voters is halfway through a change. A group with too few voters waits for
    // another, if any node could become one. Otherwise the group removes a voter that leaves.
    let has_room = membership.voters.len() < view.registry.replicas;
    if membership.voters.len().is_multiple_of(2) {
        let has_candidate = wanted.iter().any(|node| !membership.is_voter(*node))
            || view.spares().count() + view.future_spares() > 0;
        return if has_room && has_candidate {
            promotion
        } else {
            old.map(MembershipChange::Remove)
        };
    }

    // No voter leaves, so the group can only grow. It begins to once a second learner can follow.
    let Some(old) = old else {
        return if has_room && ready.len() >= 2 { promotion } else { None };
    };

    let new = *ready.first()?;
    let replacement = Replacement { old, new, member: membership.learners[&new].clone() };
    match replacement.next_step(membership, peers) {
        Ok(Step::Change(change)) => Some(change),
        _ => None,
    }
}

/// Adds `node` once it has created its replica.
fn add(
    view: &Overview,
    group: GroupId,
    leader: &LeaderReport,
    node: NodeId,
) -> Option<MembershipChange> {
    let replica = view.replica(group, node).filter(|replica| replica.membership.is_none())?;
    let member = Member::new(replica.disk?, &view.registry.nodes.get(&node)?.address);
    claim_address(view, group, leader, MembershipChange::AddLearner(node, member))
}

/// Tells the group of a member that has registered a new address, and answers there.
fn correct_address(
    view: &Overview,
    group: GroupId,
    leader: &LeaderReport,
) -> Option<MembershipChange> {
    let is_reached =
        |node| !leader.peers.iter().any(|peer| peer.node == node && peer.lag.is_none());

    let mut moves = Vec::new();
    for (node, _) in leader.membership.members() {
        if !has_moved(view, leader, node) {
            continue;
        }
        let addr = view.registry.nodes[&node].address.clone();
        let change = MembershipChange::Move { node, addr };
        let address_user = match leader.membership.apply(&change) {
            Err(ChangeError::AddressInUse(address_user)) => Some(address_user),
            _ => None,
        };
        // A free address goes first. The majority may need the members that the leader reaches, so an
        // unreached one is the first to get a free address, and the one to give its address up in a swap.
        let rank = (address_user.is_some(), is_reached(address_user.unwrap_or(node)));
        if let Some(change) = claim_address(view, group, leader, change) {
            moves.push((rank, change));
        }
    }
    moves.into_iter().min_by_key(|(rank, _)| *rank).map(|(_, change)| change)
}

/// Returns whether `node` answers at a registered address that its group does not know yet.
fn has_moved(view: &Overview, leader: &LeaderReport, node: NodeId) -> bool {
    let Some(entry) = view.registry.nodes.get(&node) else { return false };
    let Some(member) = leader.membership.member(node) else { return false };
    // `Overview::is_up` would not do: the node counts as down while the leader calls its old address.
    let has_answered = view.groups.values().any(|group| group.replicas.contains_key(&node));
    has_answered && entry.address != member.address
}

/// Returns `change` if it is valid. If a dead member that leaves has its address, that one goes first.
/// Of two members that have swapped their addresses, one has none for a moment.
fn claim_address(
    view: &Overview,
    group: GroupId,
    leader: &LeaderReport,
    change: MembershipChange,
) -> Option<MembershipChange> {
    let is_gone = |node| !view.registry.is_staying(node) && view.replica(group, node).is_none();
    match leader.membership.apply(&change) {
        Err(ChangeError::AddressInUse(old)) if is_gone(old) => Some(MembershipChange::Remove(old)),
        Err(ChangeError::AddressInUse(other)) if has_moved(view, leader, other) => {
            Some(MembershipChange::Move { node: other, addr: String::new() })
        }
        Err(_) => None,
        Ok(_) => Some(change),
    }
}
