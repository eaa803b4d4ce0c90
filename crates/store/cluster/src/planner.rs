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

pub use findings::{Finding, Notice, Severity, findings};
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
    /// Lets a group join or leave the sharded store.
    Shardmaster {
        /// The change is made only if this configuration is still the latest.
        latest: ConfigNum,
        /// The change.
        change: shardmaster::Change,
    },
}

/// Returns the next steps, which can run at the same time. There is at most one for the registry, one
/// for the shardmaster, and one for the members of each group.
#[must_use]
pub fn plan(view: &Overview) -> Vec<Step> {
    let mut steps = Vec::new();
    if let Some(change) = next_registry_change(view) {
        steps.push(Step::Registry(Command { version: view.registry.version, change }));
    }

    let sets = view.registry.sets.keys().copied();
    if let Some(step) = sets.clone().find_map(|gid| join_or_leave(view, gid)) {
        steps.push(step);
    }

    for group in sets.flat_map(GroupId::of_set) {
        if let Some(leader) = view.leader(group)
            && let Some(change) = members::next_change(view, group, leader)
        {
            let expected = leader.membership.number;
            steps.push(Step::Members { group, leader: leader.node, expected, change });
        }
    }
    steps
}

/// Returns the change of the first rule that applies. A new set comes last, so that it gets only
/// the spares that no repair needs.
fn next_registry_change(view: &Overview) -> Option<Change> {
    let mut sets = view.registry.sets.keys();
    sets.find_map(|gid| next_phase(view, *gid))
        .or_else(|| take_back(view))
        .or_else(|| retire(view))
        .or_else(|| repair(view, Phase::Serving))
        .or_else(|| repair(view, Phase::Founding))
        .or_else(|| repair(view, Phase::Draining))
        .or_else(|| form(view))
}

/// Returns the next change that repairs one of the sets in `phase`.
fn repair(view: &Overview, phase: Phase) -> Option<Change> {
    let registry = &view.registry;
    let mut sets: Vec<_> = registry.sets.keys().copied().collect();
    sets.retain(|gid| registry.sets[gid].phase == phase && needs_repair(view, *gid));

    // Of the sets with a majority, that with the fewest working nodes is the first to get a spare.
    sets.sort_by_key(|&gid| {
        let lacks_leader = view.memberships(gid).is_none();
        let working_nodes = registry.nodes_of(gid).filter(|node| view.is_up(*node)).count();
        (lacks_leader, working_nodes)
    });

    for rule in [displace, fill, replace] {
        for &gid in &sets {
            if let Some(change) = rule(view, gid) {
                return Some(change);
            }
        }
    }
    None
}

/// Returns whether a set has keys, or is the first. Any other is dissolved instead of repaired.
fn needs_repair(view: &Overview, gid: Gid) -> bool {
    match view.registry.sets[&gid].phase {
        Phase::Founding => gid == FIRST_SET,
        Phase::Serving => true,
        Phase::Draining => view
            .shards
            .as_ref()
            .is_some_and(|shards| shards.has_keys(gid) && !shards.lost.contains(&gid)),
    }
}

/// Lets a node leave that its group has removed by itself, in a recovery from one survivor.
fn displace(view: &Overview, gid: Gid) -> Option<Change> {
    let memberships = view.memberships(gid)?;
    let is_removed = |node: &NodeId| memberships.iter().any(|members| members.is_retired(*node));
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
    let has_waited = uptime(view, spare) >= delay_for_zones(view, gid, spare);
    has_waited.then_some(Change::Assign(spare, gid))
}

/// Returns how long a set waits for a better node than `spare`. The first nodes to register may share a
/// zone, and a replica never moves by itself. A repair does not wait.
fn delay_for_zones(view: &Overview, gid: Gid, spare: NodeId) -> Duration {
    let registry = &view.registry;
    let is_repair = !registry.retired.is_empty()
        || registry.nodes_of(gid).any(|node| !registry.is_staying(node));
    if is_repair || !registry.has_zones() {
        Duration::ZERO
    } else if count_in_zone(view, registry.staying(gid), spare) == 0 {
        NEW_ZONE_AFTER
    } else {
        FORM_AFTER
    }
}

/// Lets a node leave that has lost its disk or has been down for too long, if a spare can take its place.
/// Without a spare, or without a majority that could make the change, it stays, since it may return.
fn replace(view: &Overview, gid: Gid) -> Option<Change> {
    let has_leaders = view.memberships(gid).is_some();
    if !has_leaders {
        return None;
    }

    for node in view.registry.staying(gid) {
        let Contact::Down(downtime) = view.contact(node) else { continue };
        // A spare on the node's own machine shows that the disk is gone, so waiting cannot help.
        let mut successor = successor_in_place(view, gid, node);
        if successor.is_none() && downtime >= view.down_after {
            successor = fitting_spare(view, gid, Some(node));
        }
        if successor.is_some() {
            return Some(Change::Leave { node, successor, drain: None });
        }
    }
    None
}

/// Returns the spare on the machine of `node`, if it has room for the data of the set `gid`.
fn successor_in_place(view: &Overview, gid: Gid, node: NodeId) -> Option<NodeId> {
    view.spare_in_place_of(node).filter(|spare| view.shortage(*spare, gid).is_none())
}

/// Handles a machine that has run with an empty directory, and then has got its own back. The node of
/// the empty directory leaves, unless it has already replaced the other.
fn take_back(view: &Overview) -> Option<Change> {
    let registry = &view.registry;
    for &gone in registry.nodes.keys() {
        if !registry.is_staying(gone) || view.is_up(gone) {
            continue;
        }
        let Some(back) = registry.sharing_address(gone).find(|other| view.is_up(*other)) else {
            continue;
        };

        match registry.set_of(gone) {
            // A spare that has just registered is not up yet, so only a longer silence counts.
            None if matches!(view.contact(gone), Contact::Down(time) if time >= MAX_SILENCE) => {
                return Some(Change::Leave { node: gone, successor: None, drain: None });
            }
            Some(gid) if can_stay(view, gid, back, gone) => {
                return Some(Change::Stay { node: back, successor: Some(gone), resume: None });
            }
            _ => {}
        }
    }
    None
}

/// Returns whether `node` is leaving the set `gid`, but `successor` has replaced it in no group yet.
fn can_stay(view: &Overview, gid: Gid, node: NodeId, successor: NodeId) -> bool {
    if view.registry.is_staying(node) || view.registry.set_of(node) != Some(gid) {
        return false;
    }
    view.holds_in_each_group(gid, |members| {
        members.member(node).is_some() && !members.is_voter(successor)
    })
}

/// Returns the spare whose zone is rarest among the nodes of a set, not counting `leaving`. Of equally rare
/// zones it takes the one with the most spares, which leaves the best choice for later sets.
/// A spare that is too small for the set's data comes last.
fn choose_spare(view: &Overview, gid: Gid, leaving: Option<NodeId>) -> Option<NodeId> {
    let others = view.registry.staying(gid).filter(|node| Some(*node) != leaving);
    let spares: Vec<_> = free_spares(view, leaving).collect();
    spares.iter().copied().min_by_key(|&spare| {
        let is_too_small = view.shortage(spare, gid).is_some();
        let nodes_in_zone = count_in_zone(view, others.clone(), spare);
        let spares_in_zone = count_in_zone(view, spares.iter().copied(), spare);
        (is_too_small, nodes_in_zone, Reverse(spares_in_zone), Reverse(uptime(view, spare)))
    })
}

/// Like [`choose_spare`], but never returns a spare that is too small. Such a node would make the whole set
/// refuse writes, which is worse than a set that lacks a node.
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
    match view.contact(node) {
        Contact::Up(time) => time,
        Contact::Down(_) => Duration::ZERO,
    }
}

/// Counts the `nodes` that may be in the zone of `like`. A node without a zone may be in any.
fn count_in_zone(view: &Overview, nodes: impl Iterator<Item = NodeId>, like: NodeId) -> usize {
    let zone = view.registry.zone(like);
    let zones = nodes.map(|node| view.registry.zone(node));
    zones.filter(|other| zone.is_empty() || other.is_empty() || *other == zone).count()
}

/// Retires a leaving node once none of its groups needs it.
fn retire(view: &Overview) -> Option<Change> {
    for (&node, entry) in &view.registry.nodes {
        if entry.is_leaving && is_unneeded(view, node) {
            return Some(Change::Retire(node));
        }
    }
    None
}

/// Returns whether each group of its set has removed `node`, and the node's replicas have stopped.
fn is_unneeded(view: &Overview, node: NodeId) -> bool {
    let Some(gid) = view.registry.set_of(node) else { return true };
    let is_removed = view.holds_in_each_group(gid, |members| members.member(node).is_none());
    // A removed replica stops by itself, once a majority of the new voters has saved the change.
    let is_running = GroupId::of_set(gid).any(|group| view.has_data(group, node));
    is_removed && !is_running
}

/// Makes a new set of spares, keeping one back for each node that may need a successor.
fn form(view: &Overview) -> Option<Change> {
    let registry = &view.registry;
    let needed = room::for_new_set(view);
    let spares: BTreeSet<_> = free_spares(view, None)
        .filter(|spare| view.room(*spare).shortage(needed).is_none())
        .collect();

    let has_waited = |spare: &NodeId| uptime(view, *spare) >= FORM_AFTER;
    let ready_spares = spares.iter().copied().filter(has_waited).count();
    let in_sets = registry.sets.keys().flat_map(|gid| registry.staying(*gid));
    let kept_back = in_sets.filter(|node| !view.is_up(*node)).count();
    let is_founding_another = registry.sets.values().any(|set| set.phase == Phase::Founding);
    if is_founding_another || ready_spares < registry.replicas + kept_back {
        return None;
    }

    // The spares that have waited first may all be in one zone, so the choice includes the others.
    let nodes = choose_new_set(view, spares)?;
    nodes.iter().all(has_waited).then_some(Change::Form(nodes))
}

/// Returns the nodes of a complete set, which are spread over as many zones as `spares` allow.
fn choose_new_set(view: &Overview, mut spares: BTreeSet<NodeId>) -> Option<BTreeSet<NodeId>> {
    let mut chosen = BTreeSet::new();
    while chosen.len() < view.registry.replicas {
        let best = spares.iter().copied().min_by_key(|&spare| {
            let has_no_zone = view.registry.zone(spare).is_empty();
            let chosen_in_zone = count_in_zone(view, chosen.iter().copied(), spare);
            // Drawing on the largest zones leaves the best choice for later sets.
            let spares_in_zone = count_in_zone(view, spares.iter().copied(), spare);
            (has_no_zone, chosen_in_zone, Reverse(spares_in_zone), Reverse(uptime(view, spare)))
        })?;
        spares.remove(&best);
        chosen.insert(best);
    }
    Some(chosen)
}

/// Moves a set on to its next phase, once the present one is over.
fn next_phase(view: &Overview, gid: Gid) -> Option<Change> {
    let registry = &view.registry;
    match registry.sets[&gid].phase {
        // A cluster may be founded by fewer nodes than a complete set has.
        Phase::Founding if gid == FIRST_SET => {
            let nodes = registry.founders.min(registry.replicas);
            has_voters(view, gid, nodes).then_some(Change::Admit(gid))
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
            if shards.lost.contains(&gid)
                && let Some(change) = give_up_node(view, gid)
            {
                return Some(change);
            }
            if shards.has_keys(gid) { None } else { Some(Change::Drop(gid)) }
        }
    }
}

/// Returns whether a founding set lacks a node, and its others are of more use as spares. Forming it anew
/// from the same nodes would use up a group id for each failed start of one of them.
fn should_abandon(view: &Overview, gid: Gid) -> bool {
    let registry = &view.registry;
    if registry.staying(gid).count() < registry.replicas {
        return true;
    }

    let is_short = |gid: &Gid| {
        registry.staying(*gid).filter(|node| view.is_up(*node)).count() < registry.replicas
    };
    let has_other_use = view.spares().next().is_some()
        || registry.sets.keys().any(|other| *other != gid && is_short(other));
    missing_founder(view, gid).is_some() && has_other_use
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
    let is_empty = |node| {
        view.replica(GroupId::Shards(gid), node).is_some_and(|replica| replica.membership.is_none())
    };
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
    view.holds_in_each_group(gid, |members| members.voters.len() >= voters)
}

/// Lets a serving group join the sharded store, and a draining one leave it.
fn join_or_leave(view: &Overview, gid: Gid) -> Option<Step> {
    let shards = view.shards.as_ref().filter(|shards| !shards.lost.contains(&gid))?;
    let has_joined = shards.joined.contains_key(&gid);

    let change = match view.registry.sets[&gid].phase {
        Phase::Serving if !has_joined => {
            let membership = &view.leader(GroupId::Shards(gid))?.membership;
            let members =
                membership.members().map(|(node, member)| (node, member.address.clone())).collect();
            let group = JoiningGroup { members, identity: membership.group };
            shardmaster::Change::Join([(gid, group)].into())
        }
        Phase::Draining if has_joined => {
            shardmaster::Change::Leave { gids: [gid].into(), allow_empty: false }
        }
        _ => return None,
    };
    Some(Step::Shardmaster { latest: shards.latest, change })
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
                Move { node: NodeId(id), addr } => write!(f, "{group}: moved node {id} to {addr}"),
            },
            Self::Shardmaster { change: shardmaster::Change::Join(groups), .. } => {
                for gid in groups.keys() {
                    write!(f, "{gid} joined the sharded store")?;
                }
                Ok(())
            }
            Self::Shardmaster { .. } => f.write_str("a draining group left the sharded store"),
            Self::Registry(Command { change, .. }) => match change {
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
                Change::Finalize(version) => write!(f, "turned {version} on"),
                Change::Found(_)
                | Change::Register(_)
                | Change::Move { .. }
                | Change::Report(..) => {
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
