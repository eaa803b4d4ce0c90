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
    /// A group of this set has no leader, and too few of its voters answer to elect one.
    #[error("too few nodes of {0} answer: do what `synod status` says, and repeat the command")]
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
    /// Without a spare a group would drain, and its keys would overfill another group.
    #[error(
        "there is no spare, and the keys of {draining} would not fit into {receiving}, which \
         {shortage}: start another node with --join first"
    )]
    NoRoom {
        /// The group that would drain.
        draining: Gid,
        /// The group that has no room for its share of the keys.
        receiving: Gid,
        /// What the receiving group lacks.
        shortage: Shortage,
    },
    /// The node's groups have removed it, or are being copied to its successor.
    #[error(
        "node {} is already being replaced: once it has stopped, start it with an empty directory", .0.0
    )]
    TooLate(NodeId),
    /// The shardmaster has not begun to drain this group, or does not answer.
    #[error("the shardmaster has yet to let {0} go: see `synod status`, and repeat the command")]
    Leaving(Gid),
    /// The node that would take over is too small for the data of its new set.
    #[error(
        "node {id} would take over, but is too small for {gid}: it {shortage}; restart it with \
         {remedy}, or start a larger node with --join",
        id = .successor.0,
        remedy = .shortage.resource.remedy()
    )]
    SmallSuccessor {
        /// The node that would take over.
        successor: NodeId,
        /// The set whose data the successor would hold.
        gid: Gid,
        /// What the successor lacks.
        shortage: Shortage,
    },
}

/// Returns the change that begins to remove `node`, or `None` if that has begun before.
///
/// # Errors
///
/// If the removal could not finish, or would leave a group with fewer voters.
pub fn plan_removal(view: &Overview, node: NodeId) -> Result<Option<Change>, RemovalRefusal> {
    let registry = &view.registry;
    if !registry.is_staying(node) {
        let is_known = registry.nodes.contains_key(&node) || registry.retired.contains(&node);
        return if is_known { Ok(None) } else { Err(RemovalRefusal::NoSuchNode(node)) };
    }

    // Neither a spare nor a node of a new set has keys, so they need no successor. A set that drains
    // needs none either, but another set may be waiting for the node to become a spare.
    let plain_leave = Change::Leave { node, successor: None, drain: None };
    let Some(gid) = registry.set_of(node) else { return Ok(Some(plain_leave)) };
    match registry.sets[&gid].phase {
        Phase::Draining if view.is_up(node) && !has_future_spare(view) => {
            Err(RemovalRefusal::NoSpare(node))
        }
        Phase::Draining => Ok(Some(plain_leave)),
        Phase::Founding if gid != FIRST_SET => Ok(Some(plain_leave)),
        Phase::Founding | Phase::Serving => plan_succession(view, gid, node).map(Some),
    }
}

/// Returns the change that lets `node` leave the set `gid`, which must keep its number of voters.
fn plan_succession(view: &Overview, gid: Gid, node: NodeId) -> Result<Change, RemovalRefusal> {
    let registry = &view.registry;
    // Only a group that has a leader can change its members.
    memberships(view, gid)?;

    if let Some(spare) = choose_spare(view, gid, Some(node)) {
        if let Some(shortage) = view.shortage(spare, gid) {
            return Err(RemovalRefusal::SmallSuccessor { successor: spare, gid, shortage });
        }
        return Ok(Change::Leave { node, successor: Some(spare), drain: None });
    }

    if is_surplus(view, gid, node) {
        return Ok(Change::Leave { node, successor: None, drain: None });
    }

    // The planner fills the set once a set that is draining already has become spares.
    if has_future_spare(view) {
        let draining = registry.sets.iter().filter(|(_, set)| set.phase == Phase::Draining);
        let nodes = draining.flat_map(|(gid, _)| registry.staying(*gid));
        check_successors(view, nodes, gid, view.needed_room(gid))?;
        return Ok(Change::Leave { node, successor: None, drain: None });
    }

    // A set has to go: the node's own, or else the newest, one of whose nodes then takes over.
    let can_drain =
        |other: &Gid| *other != FIRST_SET && registry.sets[other].phase != Phase::Draining;
    let drain =
        if can_drain(&gid) { Some(gid) } else { registry.sets.keys().copied().rfind(can_drain) };
    let drain = drain.ok_or(RemovalRefusal::NoSpare(node))?;
    check_drain(view, drain)?;
    if drain != gid {
        check_successors(view, registry.staying(drain), gid, room::after_drain(view, gid, drain))?;
    }
    Ok(Change::Leave { node, successor: None, drain: Some(drain) })
}

/// Returns whether the sets that drain will free more nodes than the other sets are waiting for.
fn has_future_spare(view: &Overview) -> bool {
    view.future_spares() > owed_spares(&view.registry)
}

/// Returns whether the set has as many working voters without `node`. An odd number of nodes has as
/// many voters as the next even number: three nodes have three, and so have four.
fn is_surplus(view: &Overview, gid: Gid, node: NodeId) -> bool {
    let registry = &view.registry;
    let others: Vec<_> = registry.staying(gid).filter(|other| *other != node).collect();
    others.len() % 2 == 1
        && registry.nodes_of(gid).all(|other| registry.is_staying(other))
        && others.iter().all(|other| view.is_up(*other))
}

/// Fails unless the set `drain` can hand all its shards over to the others.
fn check_drain(view: &Overview, drain: Gid) -> Result<(), RemovalRefusal> {
    memberships(view, drain)?;

    // A join may be under way, and would give shards to a group that is about to be deleted.
    let has_joined = view.shards.as_ref().is_some_and(|shards| shards.joined.contains_key(&drain));
    if view.registry.sets[&drain].phase == Phase::Serving && !has_joined {
        return Err(RemovalRefusal::Joining(drain));
    }

    check_room(view, drain, Resource::Memory)?;
    check_room(view, drain, Resource::Quota)?;
    check_room(view, drain, Resource::Disk)
}

/// Fails if each of the working `nodes` is too small for `gid`, whose data will need `needed`.
fn check_successors(
    view: &Overview,
    nodes: impl IntoIterator<Item = NodeId>,
    gid: Gid,
    needed: Room,
) -> Result<(), RemovalRefusal> {
    let mut first_refusal = None;
    for successor in nodes {
        if !view.is_up(successor) {
            continue;
        }
        let Some(shortage) = view.room(successor).shortage(needed) else { return Ok(()) };
        first_refusal.get_or_insert(RemovalRefusal::SmallSuccessor { successor, gid, shortage });
    }
    match first_refusal {
        Some(refusal) => Err(refusal),
        None => Ok(()),
    }
}

/// Fails unless the groups that stay have enough of `resource` for equal shares of the keys of all
/// others.
fn check_room(view: &Overview, drain: Gid, resource: Resource) -> Result<(), RemovalRefusal> {
    let sets = &view.registry.sets;
    let (staying, leaving): (Vec<Gid>, Vec<Gid>) =
        sets.keys().partition(|gid| **gid != drain && sets[gid].phase == Phase::Serving);
    let moving_bytes: u64 =
        leaving.into_iter().map(|gid| Usage::of_group(view, gid, resource).used_bytes).sum();
    let share = moving_bytes / staying.len().max(1) as u64;

    for gid in staying {
        memberships(view, gid)?;
        let usage = Usage::of_group(view, gid, resource);
        let needed_bytes = usage.used_bytes + share;
        let limit = usage.capacity_bytes / 100 * MAX_FILL_PERCENT;
        if share > 0 && needed_bytes > limit {
            let shortage = Shortage { resource, needed_bytes, bytes: limit };
            return Err(RemovalRefusal::NoRoom { draining: drain, receiving: gid, shortage });
        }
    }
    Ok(())
}

/// How much of one resource some data takes, and how much of it there is.
#[derive(Default)]
struct Usage {
    used_bytes: u64,
    capacity_bytes: u64,
}

impl Usage {
    /// Returns the highest use and the lowest capacity among the replicas of a group of shards.
    fn of_group(view: &Overview, gid: Gid, resource: Resource) -> Self {
        let Some(group) = view.groups.get(&GroupId::Shards(gid)) else { return Self::default() };
        let replicas: Vec<_> = group
            .replicas
            .iter()
            .map(|(node, replica)| Self::of_replica(replica, view.room(*node), resource))
            .collect();
        Self {
            used_bytes: replicas.iter().map(|usage| usage.used_bytes).max().unwrap_or(0),
            capacity_bytes: replicas.iter().map(|usage| usage.capacity_bytes).min().unwrap_or(0),
        }
    }

    /// Returns the usage of a replica whose node has `room`.
    fn of_replica(replica: &ReplicaReport, room: Room, resource: Resource) -> Self {
        match resource {
            Resource::Memory => Self {
                used_bytes: replica.memory.map_or(0, |memory| memory.data_bytes),
                capacity_bytes: room.memory_bytes,
            },
            Resource::Quota => Self { used_bytes: replica.bytes, capacity_bytes: room.quota_bytes },
            Resource::Disk => Self {
                used_bytes: replica.bytes * DISK_BYTES_PER_BYTE,
                capacity_bytes: replica.available_bytes.saturating_add(replica.bytes),
            },
        }
    }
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

    let successor = match registry.set_of(node) {
        Some(gid) if is_leaving => successor_to_dismiss(view, gid, node)?,
        _ => None,
    };

    let mut resume = None;
    if let Some(gid) = set_draining_for(registry, node) {
        // A request to leave that is still under way could take effect after the group has resumed.
        let shards = view.shards.as_ref().filter(|shards| !shards.joined.contains_key(&gid));
        let shards = shards.ok_or(RemovalRefusal::Leaving(gid))?;
        if shards.draining.contains(&gid) && !shards.lost.contains(&gid) {
            resume = Some(gid);
        }
    }

    if !is_leaving && resume.is_none() {
        return Ok(None);
    }
    Ok(Some(Change::Stay { node, successor, resume }))
}

/// Returns the set of `node` if it drains, or else the set that drains only to give `node` a successor.
fn set_draining_for(registry: &Registry, node: NodeId) -> Option<Gid> {
    let is_draining = |gid: &Gid| registry.sets[gid].phase == Phase::Draining;
    let own = registry.set_of(node)?;
    if is_draining(&own) {
        return Some(own);
    }

    // If the sets lack several nodes, another removal needs the drain too.
    if registry.is_staying(node) || owed_spares(registry) != 1 {
        return None;
    }
    registry.sets.keys().copied().rfind(is_draining)
}

/// Returns the node that must leave a set if `node` stays in it. Fails if the replacement is under way.
fn successor_to_dismiss(
    view: &Overview,
    gid: Gid,
    node: NodeId,
) -> Result<Option<NodeId>, RemovalRefusal> {
    let registry = &view.registry;
    let memberships = memberships(view, gid)?;
    // The step that was planned from this view may have been taken already.
    let is_changing = members::is_changing(view, gid);
    if is_changing || memberships.iter().any(|membership| membership.member(node).is_none()) {
        return Err(RemovalRefusal::TooLate(node));
    }

    if registry.staying(gid).count() < registry.replicas {
        return Ok(None);
    }

    // A successor cannot become a spare again, so only one that is down gives way.
    let is_voter = |other| memberships.iter().any(|membership| membership.is_voter(other));
    match registry.staying(gid).find(|other| !view.is_up(*other) && !is_voter(*other)) {
        Some(successor) => Ok(Some(successor)),
        None => Err(RemovalRefusal::TooLate(node)),
    }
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
