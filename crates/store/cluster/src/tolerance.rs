//! The failures that a store survives, in nodes and in zones, and those that it was asked to survive.
//!
//! `synod status`, the planner's findings and the metrics all use [`tolerance`].

#![deny(clippy::disallowed_methods)]

use std::{cmp::Reverse, collections::BTreeMap};

use protocol::NodeId;
use serde::Serialize;

use crate::registry::Registry;

/// A voter of a group. A learner is none, because it does not count toward a majority.
#[derive(Clone, Copy, Debug)]
pub struct Voter {
    /// Its node.
    pub node: NodeId,
    /// Whether it is up.
    pub is_up: bool,
}

/// How many nodes can fail, whichever they are, or else how many whole zones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Tolerance {
    /// The nodes that can fail.
    pub nodes: usize,
    /// The zones that can fail.
    pub zones: usize,
    /// The nodes that could fail in a complete set. It is 0 in a cluster that has never had a second node.
    pub wanted_nodes: usize,
    /// 1 if a node has a zone and [`wanted_nodes`](Self::wanted_nodes) is not 0, and otherwise 0.
    pub wanted_zones: usize,
}

/// Returns the failures after which each of `groups` still has a majority of voters that are up.
///
/// For example, five voters in the zones a, a, b, b and c survive two nodes or one zone. A node without a
/// zone may be in any, so it counts as failing together with each zone.
pub fn tolerance(registry: &Registry, groups: impl IntoIterator<Item = Vec<Voter>>) -> Tolerance {
    let groups: Vec<_> = groups.into_iter().collect();
    let nodes = groups.iter().map(|voters| tolerated_nodes(voters)).min().unwrap_or(0);
    let zones = groups.iter().map(|voters| tolerated_zones(registry, voters)).min().unwrap_or(0);

    let is_alone = registry.nodes.len() == 1 && registry.retired.is_empty();
    let wanted_nodes = if is_alone { 0 } else { registry.replicas / 2 };
    let wanted_zones = if wanted_nodes > 0 && registry.has_zones() { 1 } else { 0 };
    Tolerance { nodes, zones, wanted_nodes, wanted_zones }
}

/// Returns the number of nodes that one group can lose.
fn tolerated_nodes(voters: &[Voter]) -> usize {
    let majority = voters.len() / 2 + 1;
    voters.iter().filter(|voter| voter.is_up).count().saturating_sub(majority)
}

/// Returns the number of zones that one group can lose.
fn tolerated_zones(registry: &Registry, voters: &[Voter]) -> usize {
    let mut up_by_zone = BTreeMap::<&str, usize>::new();
    for voter in voters {
        if voter.is_up {
            *up_by_zone.entry(registry.zone(voter.node)).or_default() += 1;
        }
    }

    // The nodes without a zone fail in any case, and the largest zones are the worst to lose.
    let mut lost_nodes = up_by_zone.remove("").unwrap_or_default();
    let mut sizes: Vec<_> = up_by_zone.into_values().collect();
    sizes.sort_by_key(|size| Reverse(*size));

    let max_lost_nodes = tolerated_nodes(voters);
    let mut lost_zones = 0;
    for size in sizes {
        lost_nodes += size;
        if lost_nodes > max_lost_nodes {
            break;
        }
        lost_zones += 1;
    }
    lost_zones
}
