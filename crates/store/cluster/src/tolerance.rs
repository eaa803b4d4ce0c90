//! The failures that a store survives, in nodes and in zones, and those that it was asked to survive.
//!
//! `synod status`, the planner's findings and the metrics all use [`tolerance`].

#![deny(clippy::disallowed_methods)]

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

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

/// The nodes that each node of a set has just reached. It lacks the nodes that have not said so.
///
/// A leader hears from each follower, but the followers need each other only once the leader has failed.
/// So a missing link between two of them shows nowhere else.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Links(pub BTreeMap<NodeId, BTreeSet<NodeId>>);

impl Links {
    /// Returns whether `from` is known to reach `to`.
    #[must_use]
    pub fn reaches(&self, from: NodeId, to: NodeId) -> bool {
        from == to || self.0.get(&from).is_some_and(|reached| reached.contains(&to))
    }

    /// Returns some of `nodes` that all reach each other. It leaves out the node with the most missing
    /// links, until none is missing.
    #[must_use]
    pub fn connected(&self, mut nodes: Vec<NodeId>) -> Vec<NodeId> {
        loop {
            let count_missing = |node: NodeId| {
                let is_missing =
                    |other: &&NodeId| !self.reaches(node, **other) || !self.reaches(**other, node);
                nodes.iter().filter(is_missing).count()
            };
            match nodes.iter().copied().max_by_key(|node| count_missing(*node)) {
                Some(worst) if count_missing(worst) > 0 => nodes.retain(|node| *node != worst),
                _ => return nodes,
            }
        }
    }

    /// Returns a sentence for each missing link between `nodes`.
    #[must_use]
    pub fn describe_missing(&self, nodes: &[NodeId]) -> Vec<String> {
        let (tested, untested): (Vec<NodeId>, Vec<NodeId>) =
            nodes.iter().partition(|node| self.0.contains_key(node));
        let mut texts = Vec::new();
        for NodeId(id) in untested {
            texts.push(format!("node {id} has not said which nodes it reaches"));
        }

        for (index, &first) in tested.iter().enumerate() {
            for &second in &tested[index + 1..] {
                let NodeId(a) = first;
                let NodeId(b) = second;
                texts.push(match (self.reaches(first, second), self.reaches(second, first)) {
                    (true, true) => continue,
                    (false, false) => format!("nodes {a} and {b} do not reach each other"),
                    (false, true) => format!("node {a} does not reach node {b}"),
                    (true, false) => format!("node {b} does not reach node {a}"),
                });
            }
        }
        texts
    }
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
