//! Judges whether a node can be stopped, as in a rolling restart.
//!
//! The verdict on the store cannot say so: a full store stays an *alarm* until its last node has been
//! restarted, and a dead node of one set makes it *degraded* for the nodes of all others.

use protocol::NodeId;

use super::{GroupStatus, MemberState, Report, group::MAX_LAG_SLOTS};
use crate::{
    planner::name_nodes,
    registry::{FIRST_SET, GroupId, Phase, Registry},
};

/// The reason why stopping a node could stop one of its groups.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopObstacle {
    /// The other voters may be up or catch up later.
    #[error("{0}")]
    NotYet(String),
    /// Waiting cannot help, because the cluster's groups have only one voter.
    #[error("{0}")]
    Never(String),
}

/// Checks that each group in which `node` votes could go on without it. That takes a majority of other
/// voters that have all that was committed before the `report`, have room, and reach each other.
///
/// Only the replies of the replicas count. The registry's leader needs two seconds to notice that the
/// previous node has stopped.
pub fn check_stop(registry: &Registry, report: &Report, node: NodeId) -> Result<(), StopObstacle> {
    if report.groups.is_empty() {
        return Err(StopObstacle::NotYet(report.summary()));
    }

    for (id, group) in &report.groups {
        let Some(id) = *id else { continue };
        // A new set has no keys yet, and may wait for a dead node for ever.
        let phase = registry.sets.get(&id.set()).map(|set| set.phase);
        let is_new = id.set() != FIRST_SET && phase == Some(Phase::Founding);
        if !is_new && group.voters().contains(&node) {
            check_group(registry, id, group, node)?;
        }
    }
    Ok(())
}

/// Checks that one group keeps its majority without `node`.
fn check_group(
    registry: &Registry,
    id: GroupId,
    group: &GroupStatus,
    node: NodeId,
) -> Result<(), StopObstacle> {
    if group.voters() == [node] && registry.possible_voters() < 3 {
        let step = match registry.replicas {
            1 => "the cluster has --replicas 1, so stop the node when clients can wait",
            _ => "add nodes until there are three, or stop the node when clients can wait",
        };
        return Err(StopObstacle::Never(format!("it is the only voter of {id}: {step}")));
    }

    let health = group.quorum_health();
    if !health.is_serving() {
        return Err(StopObstacle::NotYet(format!("{id} has {}", health.text)));
    }
    let Some(leader) = group.leader_status() else {
        return Err(StopObstacle::NotYet(format!(
            "the leader of {id} does not answer this client"
        )));
    };

    // What the leader knows of a node that has just returned may date from before its outage.
    let has_caught_up = |other: &NodeId| {
        let applied = group.replica(*other).map_or(0, |replica| replica.applied.0);
        group.state(*other).is_up()
            && !group.may_hang(*other)
            && leader.consensus.committed.0.saturating_sub(applied) <= MAX_LAG_SLOTS
    };
    let (current, missing): (Vec<NodeId>, Vec<NodeId>) =
        group.voters().into_iter().filter(|other| *other != node).partition(has_caught_up);
    if current.len() < group.majority() {
        return Err(StopObstacle::NotYet(if missing.is_empty() {
            format!("{id} has too few voters to go on without it")
        } else if missing.iter().all(|other| group.state(*other) == MemberState::NotReached) {
            format!("{id} waits for {} to answer this client", name_nodes(missing))
        } else {
            format!("{id} waits for {} to be up and to catch up", name_nodes(missing))
        }));
    }

    let with_room = group.with_room(current.clone());
    if with_room.len() < group.majority() {
        let full = name_nodes(current.into_iter().filter(|other| !with_room.contains(other)));
        return Err(StopObstacle::NotYet(format!("{id} waits for more space on {full}")));
    }

    if let Some(links) = &group.links
        && links.connected(with_room.clone()).len() < group.majority()
    {
        let missing = links.describe_missing(&with_room).join(", and ");
        return Err(StopObstacle::NotYet(format!("{id} needs it, because {missing}")));
    }
    Ok(())
}
