//! The operator's request to remove a node, and to cancel that.
//!
//! A removal is accepted only together with the means to carry it out: a spare, or a set whose keys fit
//! into the others. So it never waits for a node that nobody has started, nor for another removal.

use paxos::Membership;
use protocol::{Gid, NodeId};
use serde::{Deserialize, Serialize};

use super::{choose_spare, findings::missing_voters_of_set, members, room};
use crate::{
    overview::{Overview, ReplicaReport},
    registry::{Change, FIRST_SET, GroupId, Phase, Registry},
    room::{Resource, Room, Shortage},
};

/// The bytes of disk that one byte of data needs: it is in the log and in three snapshots.
const DISK_BYTES_PER_BYTE: u64 = 4;
/// A drain may fill a group to this percentage of its space. Shards differ in size, and writes go on.
const MAX_FILL_PERCENT: u64 = 90;

/// The reason why a node cannot be removed now, or its removal cannot be cancelled. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RemovalRefusal {
    /// The cluster has never had this node.
    #[error("there is no node {}: see `synod node list`", .0.0)]
    NoSuchNode(NodeId),
    /// A group of this set has too few voters up to elect a leader.
    #[error(
        "{0} has no majority: start the nodes that `synod node list` names, and repeat the command"
    )]
    NoMajority(Gid),
    /// A group of this set has no leader, although enough of its voters are up.
    #[error(
        "{0} is electing a leader: check the network between its nodes, and repeat the command"
    )]
    Electing(Gid),
    /// No node could take over.
    #[error("no spare could take over from node {}: start another node with --join first", .0.0)]
    NoSpare(NodeId),
    /// This group is joining, or the shardmaster cannot say whether it is.
    #[error("{0} is joining the store: repeat the command once it has joined")]
    Joining(Gid),
    /// Without a spare the first group would drain, and its keys would overfill the second.
    #[error(
        "there is no spare, and the keys of {0} would not fit into {1}, which {2}: start another node with \
         --join first"
    )]
    NoRoom(Gid, Gid, Shortage),
    /// The node's groups have removed it, or are being copied to its successor.
    #[error(
        "node {} is already being replaced: once it has stopped, start it with an empty directory", .0.0
    )]
    TooLate(NodeId),
    /// The shardmaster has not begun to drain this group, or does not answer.
    #[error("the shardmaster has yet to let {0} go: see `synod status`, and repeat the command")]
    Leaving(Gid),
    /// The node that would take over is too small for the data of this set.
    #[error(
        "node {id} would take over, but is too small for {1}: it {2}; restart it with {remedy}, or start a \
         larger node with --join",
        id = .0.0,
        remedy = .2.resource.remedy()
    )]
    SmallSuccessor(NodeId, Gid, Shortage),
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
    match registry.sets[&gid].phase {
        Phase::Draining if view.is_up(node) && !has_future_spare => {
            return Err(RemovalRefusal::NoSpare(node));
        }
        Phase::Draining => return leave(None, None),
        Phase::Founding if gid != FIRST_SET => return leave(None, None),
        _ => {}
    }
    memberships(view, gid)?;
    if let Some(spare) = choose_spare(view, gid, Some(node)) {
        check_successors(view, [spare], gid, view.needed_room(gid))?;
        return leave(Some(spare), None);
    }
    // An odd number of nodes has as many voters as the next even number.
    let mut others = registry.staying(gid).filter(|other| *other != node);
    let is_surplus = others.clone().count() % 2 == 1
        && registry.nodes_of(gid).all(|other| registry.is_staying(other))
        && others.all(|other| view.is_up(other));
    if is_surplus {
        return leave(None, None);
    }
    if has_future_spare {
        let draining = registry.sets.iter().filter(|(_, set)| set.phase == Phase::Draining);
        let nodes = draining.flat_map(|(gid, _)| registry.staying(*gid));
        check_successors(view, nodes, gid, view.needed_room(gid))?;
        return leave(None, None);
    }
    let can_drain =
        |other: &Gid| *other != FIRST_SET && registry.sets[other].phase != Phase::Draining;
    let drain = Some(gid).filter(can_drain).or(registry.sets.keys().copied().rfind(can_drain));
    let drain = drain.ok_or(RemovalRefusal::NoSpare(node))?;
    memberships(view, drain)?;
    // A join may be under way, and would give shards to a group that is about to be deleted.
    let has_joined = view.shards.as_ref().is_some_and(|shards| shards.joined.contains_key(&drain));
    if registry.sets[&drain].phase == Phase::Serving && !has_joined {
        return Err(RemovalRefusal::Joining(drain));
    }
    check_room(view, drain, Resource::Memory, |it, room| {
        (it.memory.map_or(0, |it| it.data_bytes), room.memory_bytes)
    })?;
    check_room(view, drain, Resource::Quota, |it, room| (it.bytes, room.quota_bytes))?;
    check_room(view, drain, Resource::Disk, |it, _| {
        (it.bytes * DISK_BYTES_PER_BYTE, it.available_bytes.saturating_add(it.bytes))
    })?;
    if drain != gid {
        check_successors(view, registry.staying(drain), gid, room::after_drain(view, gid, drain))?;
    }
    leave(None, Some(drain))
}

/// Fails if each of the working `nodes` is too small for `gid`, whose data will need `needed`.
fn check_successors(
    view: &Overview,
    nodes: impl IntoIterator<Item = NodeId>,
    gid: Gid,
    needed: Room,
) -> Result<(), RemovalRefusal> {
    let refusal =
        |node| Some(RemovalRefusal::SmallSuccessor(node, gid, view.room(node).shortage(needed)?));
    let refusals: Option<Vec<_>> =
        nodes.into_iter().filter(|it| view.is_up(*it)).map(refusal).collect();
    refusals.and_then(|all| all.first().copied()).map_or(Ok(()), Err)
}

/// Fails unless the groups that stay have room for equal shares of the keys of all others. `space`
/// returns the used bytes and the capacity of a replica whose node has the given room.
fn check_room(
    view: &Overview,
    drain: Gid,
    resource: Resource,
    space: impl Fn(&ReplicaReport, Room) -> (u64, u64),
) -> Result<(), RemovalRefusal> {
    let replicas = |gid: Gid| {
        let all = view.groups.get(&GroupId::Shards(gid)).into_iter().flat_map(|it| &it.replicas);
        all.map(|(node, replica)| space(replica, view.room(*node)))
    };
    let bytes = |gid: Gid| replicas(gid).map(|it| it.0).max().unwrap_or_default();
    let sets = &view.registry.sets;
    let (staying, leaving): (Vec<Gid>, Vec<Gid>) =
        sets.keys().partition(|gid| **gid != drain && sets[gid].phase == Phase::Serving);
    let share = leaving.into_iter().map(bytes).sum::<u64>() / staying.len().max(1) as u64;
    for gid in staying {
        memberships(view, gid)?;
        let limit = replicas(gid).map(|it| it.1).min().unwrap_or_default() / 100 * MAX_FILL_PERCENT;
        if share > 0 && bytes(gid) + share > limit {
            let shortage = Shortage { resource, needed_bytes: bytes(gid) + share, bytes: limit };
            return Err(RemovalRefusal::NoRoom(drain, gid, shortage));
        }
    }
    Ok(())
}

/// Returns the change that lets `node` stay, or `None` if there is nothing to cancel. Its set serves again
/// if it drains, and so does a set that drains only to give it a successor.
///
/// # Errors
///
/// If the node is unknown, or its replacement has gone too far.
pub fn plan_cancellation(view: &Overview, node: NodeId) -> Result<Option<Change>, RemovalRefusal> {
    let registry = &view.registry;
    let is_leaving = match registry.nodes.get(&node) {
        Some(entry) => entry.is_leaving,
        None if registry.retired.contains(&node) => return Err(RemovalRefusal::TooLate(node)),
        None => return Err(RemovalRefusal::NoSuchNode(node)),
    };
    let set = registry.set_of(node);
    let successor = match set.filter(|_| is_leaving) {
        Some(gid) => successor_to_dismiss(view, gid, node)?,
        None => None,
    };
    let is_draining = |gid: &Gid| registry.sets[gid].phase == Phase::Draining;
    let other = registry.sets.keys().copied().rfind(is_draining);
    let other = other.filter(|_| is_leaving && set.is_some() && owed_spares(registry) == 1);
    let mut resume = set.filter(is_draining).or(other);
    if let Some(gid) = resume {
        // A request to leave that is still under way could take effect after the group has resumed.
        let shards = view.shards.as_ref().filter(|it| !it.joined.contains_key(&gid));
        let shards = shards.ok_or(RemovalRefusal::Leaving(gid))?;
        resume = resume.filter(|gid| shards.draining.contains(gid) && !shards.lost.contains(gid));
    }
    Ok((is_leaving || resume.is_some()).then_some(Change::Stay { node, successor, resume }))
}

/// Returns the node that must leave a set if `node` stays in it. Fails if the replacement is under way.
fn successor_to_dismiss(
    view: &Overview,
    gid: Gid,
    node: NodeId,
) -> Result<Option<NodeId>, RemovalRefusal> {
    let registry = &view.registry;
    let too_late = RemovalRefusal::TooLate(node);
    let memberships = memberships(view, gid)?;
    // The step that was planned from this view may have been taken already.
    let is_changing = GroupId::of_set(gid).any(|group| {
        view.leader(group).is_some_and(|leader| members::next_change(view, group, leader).is_some())
    });
    if is_changing || memberships.iter().any(|it| it.member(node).is_none()) {
        return Err(too_late);
    }
    if registry.staying(gid).count() < registry.replicas {
        return Ok(None);
    }
    // A successor cannot become a spare again, so only one that is down gives way.
    let is_voter = |other| memberships.iter().any(|it| it.is_voter(other));
    registry.staying(gid).find(|it| !view.is_up(*it) && !is_voter(*it)).map(Some).ok_or(too_late)
}

/// Returns the memberships of the groups of a set. Fails unless each has a leader.
fn memberships(view: &Overview, gid: Gid) -> Result<Vec<&Membership>, RemovalRefusal> {
    view.memberships(gid).ok_or_else(|| {
        if missing_voters_of_set(view, gid).is_empty() {
            RemovalRefusal::Electing(gid)
        } else {
            RemovalRefusal::NoMajority(gid)
        }
    })
}

/// Counts the spares that the sets lack, which the planner gives out before any other.
fn owed_spares(registry: &Registry) -> usize {
    let sets = registry.sets.iter().filter(|(_, set)| set.phase != Phase::Draining);
    sets.map(|(gid, _)| registry.replicas.saturating_sub(registry.staying(*gid).count())).sum()
}
