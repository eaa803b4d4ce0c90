//! The planner: a pure function from an [`Overview`] to the next steps.
//!
//! The registry says where the replicas belong. This file decides how it changes, and `members.rs`
//! brings the membership of each group in line with it. `removal.rs` answers the operator's request to
//! remove a node, and `findings.rs` explains what is going on.
//!
//! The planner remembers nothing, so a new leader simply continues. Each step names the version,
//! membership or configuration from which it was planned, so the step of an old leader is refused.

#![deny(clippy::disallowed_methods)]

mod findings;
mod members;
mod removal;
mod room;

use std::{cmp::Reverse, collections::BTreeSet, fmt, time::Duration};

use paxos::MembershipChange;
use protocol::{Gid, NodeId};
use shardmaster::{ConfigNum, JoiningGroup};

pub use findings::{Finding, Severity, findings};
pub use removal::{RemovalRefusal, plan_cancellation, plan_removal};

use crate::{
    overview::{Contact, MAX_SILENCE, Overview},
    registry::{Change, Command, FIRST_SET, GroupId, Phase, voters_among},
};

/// How long spares must be up before they form a set. Nodes that are started together then get the
/// chance to be spread over zones, or to take the place of a dead one.
pub const FORM_AFTER: Duration = Duration::from_secs(10);
/// How long a spare must be up before it brings another zone to the first set. Nodes that are started
/// together register within this time, and the choice among all of them spreads the later sets best.
const NEW_ZONE_AFTER: Duration = Duration::from_secs(2);

/// One request that the registry's leader sends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Changes the registry.
    Registry(Command),
    /// Changes the members of a group.
    Members {
        /// The group.
        group: GroupId,
        /// Its leader.
        leader: NodeId,
        /// The number of its membership.
        expected: u64,
        /// The change.
        change: MembershipChange,
    },
    /// Lets a group join or leave the sharded store, if this is still the latest configuration.
    Shardmaster(ConfigNum, shardmaster::Change),
}

/// Returns the next steps, which can run at the same time. There is at most one for the registry, one
/// for the shardmaster, and one for the members of each group.
#[must_use]
pub fn plan(view: &Overview) -> Vec<Step> {
    let sets = || view.registry.sets.keys().copied();
    // Of the sets with a majority, that with the fewest working nodes is the first to get a spare.
    let repair = |phase| {
        let sets = sets().filter(|gid| view.registry.sets[gid].phase == phase);
        let mut sets: Vec<_> = sets.filter(|gid| needs_repair(view, *gid)).collect();
        let working = |gid| view.registry.nodes_of(gid).filter(|node| view.is_up(*node)).count();
        sets.sort_by_key(|gid| (view.memberships(*gid).is_none(), working(*gid)));
        [displace, fill, replace]
            .iter()
            .find_map(|rule| sets.iter().find_map(|gid| rule(view, *gid)))
    };
    let change = sets()
        .find_map(|gid| next_phase(view, gid))
        .or_else(|| take_back(view))
        .or_else(|| retire(view))
        .or_else(|| [Phase::Serving, Phase::Founding, Phase::Draining].into_iter().find_map(repair))
        .or_else(|| form(view));
    let registry = change.map(|change| Step::Registry(Command(view.registry.version, change)));
    let shardmaster = sets().find_map(|gid| join_or_leave(view, gid));
    let members = sets().flat_map(GroupId::of_set).filter_map(|group| {
        let leader = view.leader(group)?;
        let change = members::next_change(view, group, leader)?;
        Some(Step::Members {
            group,
            leader: leader.node,
            expected: leader.membership.number,
            change,
        })
    });
    registry.into_iter().chain(shardmaster).chain(members).collect()
}

/// Returns whether a set has keys, or is the first. Any other is dissolved instead of repaired.
fn needs_repair(view: &Overview, gid: Gid) -> bool {
    match view.registry.sets[&gid].phase {
        Phase::Founding => gid == FIRST_SET,
        Phase::Serving => true,
        Phase::Draining => {
            view.shards.as_ref().is_some_and(|it| it.has_keys(gid) && !it.lost.contains(&gid))
        }
    }
}

/// Lets a node leave that its group has removed by itself, in a recovery from one survivor.
fn displace(view: &Overview, gid: Gid) -> Option<Change> {
    let memberships = view.memberships(gid)?;
    let is_removed = |node: &NodeId| memberships.iter().any(|it| it.is_retired(*node));
    view.registry.staying(gid).find(is_removed).map(Change::Displace)
}

/// Gives a spare to a set that has too few nodes.
fn fill(view: &Overview, gid: Gid) -> Option<Change> {
    let registry = &view.registry;
    let has_room = registry.staying(gid).count() < registry.replicas;
    // The choice of zones needs all founders.
    if !has_room || registry.missing_founders() > 0 {
        return None;
    }
    let spare = fitting_spare(view, gid, None)?;
    (uptime(view, spare) >= delay_for_zones(view, gid, spare)).then_some(Change::Assign(spare, gid))
}

/// Returns how long a set waits for a better node than `spare`. The first nodes to register may share a
/// zone, and a replica never moves by itself. A repair does not wait.
fn delay_for_zones(view: &Overview, gid: Gid, spare: NodeId) -> Duration {
    let registry = &view.registry;
    let is_repair =
        !registry.retired.is_empty() || registry.nodes_of(gid).any(|it| !registry.is_staying(it));
    match count_in_zone(view, registry.staying(gid), spare) {
        _ if is_repair || !registry.has_zones() => Duration::ZERO,
        0 => NEW_ZONE_AFTER,
        _ => FORM_AFTER,
    }
}

/// Lets a node leave that has lost its disk or has been down for too long, if a spare can take its place.
/// Without a spare, or without a majority that could make the change, it stays, since it may return.
fn replace(view: &Overview, gid: Gid) -> Option<Change> {
    view.memberships(gid)?;
    view.registry.staying(gid).find_map(|node| {
        let Contact::Down(time) = view.contact(node) else { return None };
        let spare = choose_spare(view, gid, Some(node)).filter(|_| time >= view.down_after);
        let successor = view.spare_in_place_of(node).or(spare)?;
        Some(Change::Leave { node, successor: Some(successor), drain: None })
    })
}

/// Handles a machine that has run with an empty directory, and then has got its own back. The node of
/// the empty directory leaves, unless it has already replaced the other.
fn take_back(view: &Overview) -> Option<Change> {
    let registry = &view.registry;
    let mut down =
        registry.nodes.keys().copied().filter(|it| registry.is_staying(*it) && !view.is_up(*it));
    down.find_map(|gone| {
        let node = registry.sharing_address(gone).find(|other| view.is_up(*other))?;
        let Some(gid) = registry.set_of(gone) else {
            // A spare that has just registered is not up yet.
            let is_gone = matches!(view.contact(gone), Contact::Down(time) if time >= MAX_SILENCE);
            return is_gone.then_some(Change::Leave { node: gone, successor: None, drain: None });
        };
        let can_stay = !registry.is_staying(node)
            && registry.set_of(node) == Some(gid)
            && view
                .memberships(gid)?
                .iter()
                .all(|it| it.member(node).is_some() && !it.is_voter(gone));
        can_stay.then_some(Change::Stay { node, successor: Some(gone), resume: None })
    })
}

/// Returns the spare whose zone is rarest among the nodes of a set, not counting `leaving`. Of equally rare
/// zones it takes the one with the most spares, which leaves the best choice for later sets.
/// A spare that is too small for the set's data comes last.
fn choose_spare(view: &Overview, gid: Gid, leaving: Option<NodeId>) -> Option<NodeId> {
    let others = view.registry.staying(gid).filter(|node| Some(*node) != leaving);
    let spares = Vec::from_iter(free_spares(view, leaving));
    let rank = |spare: &NodeId| {
        let supply = count_in_zone(view, spares.iter().copied(), *spare);
        (count_in_zone(view, others.clone(), *spare), Reverse((supply, uptime(view, *spare))))
    };
    spares.iter().copied().min_by_key(|it| (view.shortage(*it, gid).is_some(), rank(it)))
}

/// Like [`choose_spare`], but never returns a spare that is too small. Only the repair of a dead node takes
/// such a spare: a set that grows by small nodes would refuse writes, and depend on nodes that cannot start.
fn fitting_spare(view: &Overview, gid: Gid, leaving: Option<NodeId>) -> Option<NodeId> {
    choose_spare(view, gid, leaving).filter(|spare| view.shortage(*spare, gid).is_none())
}

/// Iterates over the spares, except those on the machine of a node of a set other than `leaving`. Such a
/// spare either replaces that node, or vanishes when the machine gets its disk back.
fn free_spares(view: &Overview, leaving: Option<NodeId>) -> impl Iterator<Item = NodeId> {
    let registry = &view.registry;
    let is_placed =
        move |node| Some(node) != leaving && registry.is_staying(node) && !registry.is_spare(node);
    view.spares().filter(move |spare| !registry.sharing_address(*spare).any(is_placed))
}

/// Returns how long a node has been up. One that fails whenever it is given a replica has the least.
fn uptime(view: &Overview, node: NodeId) -> Duration {
    if let Contact::Up(time) = view.contact(node) { time } else { Duration::ZERO }
}

/// Counts the `nodes` that may be in the zone of `like`. A node without a zone may be in any.
fn count_in_zone(view: &Overview, nodes: impl Iterator<Item = NodeId>, like: NodeId) -> usize {
    let zone = view.registry.zone(like);
    nodes.filter(|node| zone.is_empty() || [zone, ""].contains(&view.registry.zone(*node))).count()
}

/// Retires a leaving node once none of its groups needs it.
fn retire(view: &Overview) -> Option<Change> {
    let is_unneeded = |node: NodeId| {
        let Some(gid) = view.registry.set_of(node) else { return true };
        let is_removed =
            |all: Vec<&paxos::Membership>| all.iter().all(|it| it.member(node).is_none());
        // A removed replica stops by itself, once a majority of the new voters has saved the change.
        let is_running = |group| view.has_data(group, node);
        view.memberships(gid).is_some_and(is_removed) && !GroupId::of_set(gid).any(is_running)
    };
    let mut nodes = view.registry.nodes.iter();
    nodes
        .find(|(node, entry)| entry.is_leaving && is_unneeded(**node))
        .map(|(node, _)| Change::Retire(*node))
}

/// Makes a new set of spares, keeping one back for each node that may need a successor.
fn form(view: &Overview) -> Option<Change> {
    let registry = &view.registry;
    let mut spares = BTreeSet::from_iter(free_spares(view, None));
    let has_waited = |spare: &NodeId| uptime(view, *spare) >= FORM_AFTER;
    let needed = room::for_new_set(view);
    spares.retain(|spare| view.room(*spare).shortage(needed).is_none());
    let in_sets = registry.sets.keys().flat_map(|gid| registry.staying(*gid));
    let down = in_sets.filter(|node| !view.is_up(*node)).count();
    let is_settled = registry.sets.values().all(|set| set.phase != Phase::Founding);
    if !is_settled || spares.iter().copied().filter(has_waited).count() < registry.replicas + down {
        return None;
    }
    let mut nodes = BTreeSet::new();
    while nodes.len() < registry.replicas {
        // Drawing on the largest zones leaves the best choice for later sets.
        let rank = |spare: &NodeId| {
            let count =
                |nodes: &BTreeSet<NodeId>| count_in_zone(view, nodes.iter().copied(), *spare);
            let has_no_zone = registry.zone(*spare).is_empty();
            (has_no_zone, count(&nodes), Reverse((count(&spares), uptime(view, *spare))))
        };
        let best = spares.iter().copied().min_by_key(rank)?;
        spares.remove(&best);
        nodes.insert(best);
    }
    // The spares that have waited first may all be in one zone, so the choice includes the others.
    nodes.iter().all(has_waited).then_some(Change::Form(nodes))
}

/// Moves a set on to its next phase, once the present one is over.
fn next_phase(view: &Overview, gid: Gid) -> Option<Change> {
    let registry = &view.registry;
    match registry.sets[&gid].phase {
        Phase::Founding if gid == FIRST_SET => {
            has_voters(view, gid, registry.founders.min(registry.replicas))
                .then_some(Change::Admit(gid))
        }
        Phase::Founding if should_abandon(view, gid) => Some(Change::Drain(gid)),
        Phase::Founding => {
            let is_up = registry.nodes_of(gid).all(|node| view.is_up(node));
            (is_up && has_voters(view, gid, registry.replicas)).then_some(Change::Admit(gid))
        }
        Phase::Serving => {
            let is_lost = view.shards.as_ref()?.lost.contains(&gid) && gid != FIRST_SET;
            is_lost.then_some(Change::Drain(gid))
        }
        Phase::Draining => {
            let shards = view.shards.as_ref()?;
            let change = shards.lost.contains(&gid).then(|| give_up_node(view, gid)).flatten();
            change.or((!shards.has_keys(gid)).then_some(Change::Drop(gid)))
        }
    }
}

/// Returns whether a founding set lacks a node, and its others are of more use as spares. Forming it anew
/// from the same nodes would use up a group id for each failed start of one of them.
fn should_abandon(view: &Overview, gid: Gid) -> bool {
    let registry = &view.registry;
    let is_short = |gid: &Gid| {
        registry.staying(*gid).filter(|node| view.is_up(*node)).count() < registry.replicas
    };
    let has_other_use = view.spares().next().is_some()
        || registry.sets.keys().any(|other| *other != gid && is_short(other));
    registry.staying(gid).count() < registry.replicas
        || missing_founder(view, gid).is_some() && has_other_use
}

/// Returns a node for which a new set has waited so long that it is not merely creating its replica.
fn missing_founder(view: &Overview, gid: Gid) -> Option<NodeId> {
    let limit = FORM_AFTER.min(view.down_after);
    let is_missing =
        |node: &NodeId| matches!(view.contact(*node), Contact::Down(time) if time >= limit);
    view.registry.staying(gid).find(is_missing)
}

/// Retires the nodes that may have data of a lost group. They keep their files, which a drop of the
/// group would delete.
fn give_up_node(view: &Overview, gid: Gid) -> Option<Change> {
    let is_empty =
        |node| view.replica(GroupId::Shards(gid), node).is_some_and(|it| it.membership.is_none());
    let node = view.registry.nodes_of(gid).find(|node| !is_empty(*node))?;
    Some(if view.registry.is_staying(node) {
        Change::Leave { node, successor: None, drain: None }
    } else {
        Change::Retire(node)
    })
}

/// Returns whether each group of a set has as many voters as `nodes` nodes allow: an odd number.
fn has_voters(view: &Overview, gid: Gid, nodes: usize) -> bool {
    let voters = voters_among(nodes);
    view.memberships(gid).is_some_and(|all| all.iter().all(|it| it.voters.len() >= voters))
}

/// Lets a serving group join the sharded store, and a draining one leave it.
fn join_or_leave(view: &Overview, gid: Gid) -> Option<Step> {
    let shards = view.shards.as_ref().filter(|shards| !shards.lost.contains(&gid))?;
    let change = match (view.registry.sets[&gid].phase, shards.joined.contains_key(&gid)) {
        (Phase::Serving, false) => {
            let membership = &view.leader(GroupId::Shards(gid))?.membership;
            let members =
                membership.members().map(|(node, it)| (node, it.address.clone())).collect();
            shardmaster::Change::Join(
                [(gid, JoiningGroup { members, identity: membership.group })].into(),
            )
        }
        (Phase::Draining, true) => {
            shardmaster::Change::Leave { gids: [gid].into(), allow_empty: false }
        }
        _ => return None,
    };
    Some(Step::Shardmaster(shards.latest, change))
}

/// Describes the step in the past tense, for the leader's log.
impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use MembershipChange::{AddLearner, Move, Promote, Remove};
        match self {
            Self::Members { group, change, .. } => match change {
                AddLearner(NodeId(id), _) => write!(f, "{group}: added node {id} as a learner"),
                Promote(NodeId(id)) => write!(f, "{group}: promoted node {id}"),
                Remove(NodeId(id)) => write!(f, "{group}: removed node {id}"),
                Move(NodeId(id), address) => write!(f, "{group}: moved node {id} to {address}"),
            },
            Self::Shardmaster(_, shardmaster::Change::Join(groups)) => {
                groups.keys().try_for_each(|gid| write!(f, "{gid} joined the sharded store"))
            }
            Self::Shardmaster(..) => f.write_str("a draining group left the sharded store"),
            Self::Registry(Command(_, change)) => match change {
                Change::Assign(NodeId(id), gid) => write!(f, "assigned node {id} to {gid}"),
                Change::Leave { node: NodeId(id), successor: Some(NodeId(new)), .. } => {
                    write!(f, "chose node {new} to replace node {id}")
                }
                Change::Stay { node: NodeId(id), .. } => write!(f, "took node {id} back"),
                Change::Leave { node: NodeId(id), .. } | Change::Displace(NodeId(id)) => {
                    write!(f, "began to remove node {id}")
                }
                Change::Retire(NodeId(id)) => write!(f, "retired node {id}"),
                Change::Form(nodes) => {
                    write!(f, "formed a group of {}", name_nodes(nodes.iter().copied()))
                }
                Change::Admit(gid) => write!(f, "{gid} has its voters"),
                Change::Drain(gid) => write!(f, "gave up {gid}"),
                Change::Drop(gid) => write!(f, "dissolved {gid}"),
                Change::Found(_) | Change::Register(_) | Change::Move(..) | Change::Report(..) => {
                    write!(f, "{change:?}")
                }
            },
        }
    }
}

/// Returns `node 2` or `nodes 2, 3`.
pub(crate) fn name_nodes(nodes: impl IntoIterator<Item = NodeId>) -> String {
    let ids: Vec<_> = nodes.into_iter().map(|node| node.0.to_string()).collect();
    format!("{} {}", if ids.len() == 1 { "node" } else { "nodes" }, ids.join(", "))
}
