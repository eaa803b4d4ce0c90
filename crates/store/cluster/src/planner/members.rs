//! The next change that makes the members of a group those of its replica set.
//!
//! A node of the set is added as a learner. It is promoted to replace a voter that leaves, or together
//! with a second learner. So a group has an even number of voters only between two changes: with two
//! voters either failure stops it, and with one voter and a learner only one does.

use paxos::{
    ChangeError, Member, MembershipChange,
    replace::{Replacement, Step, has_caught_up},
};
use protocol::NodeId;

use crate::{
    overview::{LeaderReport, Overview},
    registry::GroupId,
};

pub(super) fn next_change(
    view: &Overview,
    group: GroupId,
    leader: &LeaderReport,
) -> Option<MembershipChange> {
    let wanted = Vec::from_iter(view.registry.staying(group.set()));
    let unwanted_learner = leader.membership.learners.keys().find(|node| !wanted.contains(node));
    correct_address(view, group, leader)
        .or(unwanted_learner.copied().map(MembershipChange::Remove))
        .or_else(|| wanted.iter().find_map(|node| add(view, group, leader, *node)))
        .or_else(|| change_voters(view, &wanted, leader))
}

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
    // Of several voters that leave, a dead one goes first.
    let unwanted = membership.voters.keys().copied().filter(|node| !wanted.contains(node));
    let old = unwanted.min_by_key(|node| peer(*node).is_none_or(has_caught_up));
    let voters = membership.voters.len();
    let replicas = view.registry.replicas;
    if voters.is_multiple_of(2) {
        let has_candidate = wanted.iter().any(|node| !membership.is_voter(*node))
            || view.spares().count() + view.future_spares() > 0;
        let can_grow = voters < replicas && has_candidate;
        return if can_grow { promotion } else { old.map(MembershipChange::Remove) };
    }
    let Some(old) = old else { return promotion.filter(|_| voters < replicas && ready.len() >= 2) };
    let new = *ready.first()?;
    match (Replacement { old, new, member: membership.learners[&new].clone() })
        .next_step(membership, peers)
    {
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
    let is_reached = |node| !leader.peers.iter().any(|it| it.node == node && it.lag.is_none());
    let members = leader.membership.members().filter(|(node, _)| has_moved(view, leader, *node));
    let moves = members.filter_map(|(node, _)| {
        let change = MembershipChange::Move(node, view.registry.nodes[&node].address.clone());
        let holder = match leader.membership.apply(&change) {
            Err(ChangeError::AddressInUse(holder)) => Some(holder),
            _ => None,
        };
        let rank = (holder.is_some(), is_reached(holder.unwrap_or(node)));
        Some((rank, claim_address(view, group, leader, change)?))
    });
    // A free address goes first. The majority may need the members that the leader reaches, so an
    // unreached one is the first to get a free address, and the one to give its address up in a swap.
    moves.min_by_key(|(rank, _)| *rank).map(|(_, change)| change)
}

fn has_moved(view: &Overview, leader: &LeaderReport, node: NodeId) -> bool {
    let addresses = view.registry.nodes.get(&node).zip(leader.membership.member(node));
    // The node counts as down for as long as the leader calls its old address.
    view.groups.values().any(|group| group.replicas.contains_key(&node))
        && addresses.is_some_and(|(entry, member)| entry.address != member.address)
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
            Some(MembershipChange::Move(other, String::new()))
        }
        result => result.ok().map(|_| change),
    }
}
