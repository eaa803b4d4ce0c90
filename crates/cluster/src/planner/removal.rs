//! The operator's request to remove a node.
//!
//! It is accepted only together with the means to carry it out: a spare, or a set that drains. So a
//! removal never waits for a node that nobody has started, nor for another removal.

use protocol::{Gid, NodeId};
use serde::{Deserialize, Serialize};

use super::choose_spare;
use crate::{
    overview::Overview,
    registry::{Change, FIRST_SET, Phase, Registry},
};

/// The reason why a node cannot be removed now. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RemovalRefusal {
    /// The cluster has never had this node.
    #[error("there is no node {}: see `synod node list`", .0.0)]
    NoSuchNode(NodeId),
    /// A group of this set has no leader.
    #[error(
        "{0} has no majority: start the nodes that `synod node list` names, and repeat the command"
    )]
    NoMajority(Gid),
    /// No node could take over.
    #[error("no spare could take over from node {}: start another node with --join first", .0.0)]
    NoSpare(NodeId),
    /// This group is joining, or the shardmaster cannot say whether it is.
    #[error("{0} is joining the store: repeat the command once `synod status` is healthy")]
    Joining(Gid),
}

/// Returns the change that begins to remove `node`, or `None` if that has begun before.
///
/// # Errors
///
/// If the removal could not finish, or would leave a group with fewer voters.
pub fn plan_removal(view: &Overview, node: NodeId) -> Result<Option<Change>, RemovalRefusal> {
    let registry = &view.registry;
    let leave = |successor, drain| Ok(Some(Change::Leave { node, successor, drain }));
    if !registry.is_staying(node) {
        let is_known = registry.nodes.contains_key(&node) || registry.retired.contains(&node);
        return if is_known { Ok(None) } else { Err(RemovalRefusal::NoSuchNode(node)) };
    }
    let Some(gid) = registry.set_of(node) else { return leave(None, None) };
    let has_future_spare = view.future_spares() > owed_spares(registry);
    if registry.sets[&gid].phase == Phase::Draining {
        let is_needed = view.is_up(node) && !has_future_spare;
        return if is_needed { Err(RemovalRefusal::NoSpare(node)) } else { leave(None, None) };
    }
    view.memberships(gid).ok_or(RemovalRefusal::NoMajority(gid))?;
    if let Some(spare) = choose_spare(view, gid, Some(node)) {
        return leave(Some(spare), None);
    }
    // An odd number of nodes has as many voters as the next even number.
    let mut others = registry.staying(gid).filter(|other| *other != node);
    let is_surplus = others.clone().count() % 2 == 1
        && registry.nodes_of(gid).all(|other| registry.is_staying(other))
        && others.all(|other| view.is_up(other));
    if is_surplus || has_future_spare {
        return leave(None, None);
    }
    let can_drain =
        |other: &Gid| *other != FIRST_SET && registry.sets[other].phase != Phase::Draining;
    let drain = Some(gid).filter(can_drain).or(registry.sets.keys().copied().rfind(can_drain));
    let drain = drain.ok_or(RemovalRefusal::NoSpare(node))?;
    view.memberships(drain).ok_or(RemovalRefusal::NoMajority(drain))?;
    // A join may be under way, and would give shards to a group that is about to be deleted.
    let has_joined = view.shards.as_ref().is_some_and(|shards| shards.joined.contains_key(&drain));
    if registry.sets[&drain].phase == Phase::Serving && !has_joined {
        return Err(RemovalRefusal::Joining(drain));
    }
    leave(None, Some(drain))
}

/// Counts the spares that the sets lack, which the planner gives out before any other.
fn owed_spares(registry: &Registry) -> usize {
    let sets = registry.sets.iter().filter(|(_, set)| set.phase != Phase::Draining);
    sets.map(|(gid, _)| registry.replicas.saturating_sub(registry.staying(*gid).count())).sum()
}
