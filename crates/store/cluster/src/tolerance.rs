//! The failures that a store survives, in nodes and in zones, and those that it was asked to survive.
//!
//! `synod status`, the planner's findings and the metrics all use [`tolerance`].

#![deny(clippy::disallowed_methods)]

use std::{cmp::Reverse, collections::BTreeMap};

use protocol::NodeId;
use serde::Serialize;

use crate::registry::Registry;

/// The voters of one group, each with whether it is up. A learner does not count toward a majority.
pub type Voters = Vec<(NodeId, bool)>;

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
pub fn tolerance(registry: &Registry, groups: impl IntoIterator<Item = Voters>) -> Tolerance {
    let of_groups = groups.into_iter().map(|voters| of_group(registry, &voters));
    let (nodes, zones) = of_groups.reduce(|a, b| (a.0.min(b.0), a.1.min(b.1))).unwrap_or_default();
    let is_alone = registry.nodes.len() == 1 && registry.retired.is_empty();
    let wanted_nodes = if is_alone { 0 } else { registry.replicas / 2 };
    let wanted_zones = usize::from(wanted_nodes > 0 && registry.has_zones());
    Tolerance { nodes, zones, wanted_nodes, wanted_zones }
}

/// Returns the numbers of nodes and of zones that one group can lose.
fn of_group(registry: &Registry, voters: &Voters) -> (usize, usize) {
    let mut up = BTreeMap::<&str, usize>::new();
    for (node, _) in voters.iter().filter(|(_, is_up)| *is_up) {
        *up.entry(registry.zone(*node)).or_default() += 1;
    }
    let majority = voters.len() / 2 + 1;
    let nodes = up.values().sum::<usize>().saturating_sub(majority);
    let mut lost = up.remove("").unwrap_or_default();
    let mut sizes: Vec<_> = up.into_values().collect();
    // The largest zones are the worst to lose.
    sizes.sort_by_key(|size| Reverse(*size));
    let is_survived = |size: &usize| {
        lost += size;
        lost <= nodes
    };
    (nodes, sizes.into_iter().take_while(is_survived).count())
}
