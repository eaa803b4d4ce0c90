//! What a node with an empty directory does, once it has asked the addresses of `--join`.
//!
//! Empty nodes cannot tell a new cluster from one whose volumes are not mounted. So they wait until the
//! operator runs [`init`](crate::init), which names the processes that it has seen. An `init` that arrives
//! after one of them has restarted founds nothing. Only a lone node founds a cluster unasked.
//!
//! The operator can be wrong too. So a cluster is founded only if every address answers, each of these
//! nodes is empty and has the same list, none has the id of a cluster, and no node of a cluster calls them.
//! The node at the first address founds it. The others then register with it like any later node.
//!
//! Each group is founded by one node of its set. That node must not do so again after its machine was put
//! back from an image of its days as a spare.

#![deny(clippy::disallowed_methods)]

use std::collections::{BTreeMap, BTreeSet};

use protocol::{ClusterId, DiskId, NodeId};
use serde::{Deserialize, Serialize};

use crate::registry::{Phase, Registry};

/// What a node says about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    /// A random number that differs for each start.
    pub instance: u64,
    /// The id of its data directory.
    pub disk: DiskId,
    /// The addresses of its `--join`.
    pub join: BTreeSet<String>,
    /// Its `--replicas`.
    pub replicas: Option<usize>,
    /// Its `--cluster`.
    pub cluster: Option<ClusterId>,
    /// Its id and its copy of the registry. `None` while its directory is empty.
    pub member: Option<(NodeId, Registry)>,
    /// The nodes that it has found at other addresses than the registry's, and its own address.
    pub addresses: BTreeMap<NodeId, String>,
    /// The address of a node of some cluster that has recently called this empty node.
    pub caller: Option<String>,
}

/// The answer from each address of `--join`, or the reason why there was none.
pub type Answers<E = String> = BTreeMap<String, Result<Description, E>>;

/// Processes of nodes, each named by its [`instance`](Description::instance).
pub type Processes = BTreeSet<u64>;

/// Returns the processes that have answered. A node may be listed under two names.
#[must_use]
pub fn processes<E>(answers: &Answers<E>) -> Processes {
    answers.values().flatten().map(|node| node.instance).collect()
}

/// What an empty node waits for if nothing else is missing.
pub(crate) const INIT_IS_MISSING: &str = "`synod init`, which founds a new, empty cluster";

/// What an empty node does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Register through one of the nodes at these addresses.
    Register(Vec<String>),
    /// Found a cluster, which waits for this many nodes.
    Found(usize),
    /// Ask again. The text names what is missing.
    Wait(String),
    /// Exit, because two nodes belong to different clusters.
    TwoClusters {
        /// The address of a node of one cluster.
        first: String,
        /// The address of a node of another cluster.
        second: String,
    },
    /// Exit, because the empty node at this address was started for another cluster than this one.
    OtherSettings(String),
}

/// Decides for the empty node `me`. `init` has the processes that a request of the operator names.
#[must_use]
pub fn decide(me: &Description, answers: &Answers, init: Option<&Processes>) -> Decision {
    let nodes: Vec<(&String, &Description)> =
        answers.iter().filter_map(|(addr, answer)| Some((addr, answer.as_ref().ok()?))).collect();
    if let Some(cluster) = me.cluster {
        return join_only(cluster, answers);
    }
    if let Some(decision) = join_existing(&nodes) {
        return decision;
    }
    for (addr, node) in &nodes {
        if let Some(cluster) = node.cluster {
            return Decision::Wait(format!(
                "a node of cluster {cluster} ({addr} is empty too, but has that --cluster, so no new \
                 one is founded)"
            ));
        }
    }

    // All nodes that answer are empty. Only those that are in the list found the cluster together.
    let is_listed =
        answers.is_empty() || nodes.iter().any(|(_, node)| node.instance == me.instance);
    let differs = |node: &Description| node.join != me.join || node.replicas != me.replicas;
    if is_listed && let Some(&(addr, _)) = nodes.iter().find(|(_, node)| differs(node)) {
        return Decision::OtherSettings(addr.clone());
    }

    // A call shows that a cluster exists, and a silent node may belong to one.
    let mut empty_nodes = nodes.iter().map(|(_, node)| *node).chain([me]);
    if let Some(caller) = empty_nodes.find_map(|node| node.caller.as_ref()) {
        return Decision::Wait(format!(
            "its cluster ({caller} still calls these addresses, so no new one is founded: restart \
             with the original --data, or add that node to --join; for a new cluster, take these \
             addresses out of the old one and its --join, or stop all its nodes)"
        ));
    }
    let silent: Vec<_> = answers
        .iter()
        .filter_map(|(addr, answer)| Some(format!("{addr} ({})", answer.as_ref().err()?)))
        .collect();
    if !silent.is_empty() {
        return Decision::Wait(silent.join(", "));
    }

    // The node at the first address founds the cluster.
    let founders = processes(answers);
    match nodes.first() {
        Some((addr, _)) if !is_listed => Decision::Wait(format!(
            "{addr} (it is empty too; to found a cluster, give each node the same --join, which \
             includes its own address)"
        )),
        _ if founders.len() <= 1 => Decision::Found(1),
        Some((_, first)) if first.instance == me.instance && init == Some(&founders) => {
            Decision::Found(founders.len())
        }
        _ => Decision::Wait(INIT_IS_MISSING.to_owned()),
    }
}

/// Decides for an empty node that may only join `cluster`.
fn join_only(cluster: ClusterId, answers: &Answers) -> Decision {
    let mut members = Vec::new();
    let mut causes = Vec::new();
    for (addr, answer) in answers {
        let found = answer.as_ref().map(|node| node.member.as_ref().map(|(_, copy)| copy.cluster));
        match found {
            Ok(Some(found)) if found == cluster => members.push(addr.clone()),
            Ok(Some(found)) => causes.push(format!("{addr} belongs to cluster {found}")),
            Ok(None) => causes.push(format!("{addr} is empty")),
            Err(cause) => causes.push(format!("{addr}: {cause}")),
        }
    }
    if !members.is_empty() {
        return Decision::Register(members);
    }

    causes.push(
        "restart with the original --data, or add a node of that cluster to --join; for a new \
         cluster, omit --cluster"
            .to_owned(),
    );
    Decision::Wait(format!("a node of cluster {cluster} ({})", causes.join("; ")))
}

/// Decides for the case that some of the `nodes` at these addresses belong to a cluster.
fn join_existing(nodes: &[(&String, &Description)]) -> Option<Decision> {
    let mut members = Vec::new();
    for &(addr, node) in nodes {
        if let Some((_, registry)) = &node.member {
            members.push((addr, registry.cluster));
        }
    }

    let &(first, cluster) = members.first()?;
    if let Some(&(second, _)) = members.iter().find(|(_, other)| *other != cluster) {
        return Some(Decision::TwoClusters { first: first.clone(), second: second.clone() });
    }
    Some(Decision::Register(members.into_iter().map(|(addr, _)| addr.clone()).collect()))
}

/// What the founder of a set does while it has no replica of the set's group.
pub(crate) enum GroupDecision {
    /// Found the group.
    Found,
    /// Ask the other nodes of the set again.
    Wait,
    /// Exit, because the node has founded the group, and its directory is from before.
    OlderCopy,
}

/// Decides for the founder of a set in `phase`. `has_members` says whether another node of the set has
/// answered that it is a member of the group.
///
/// A founder saves its replica before it adds members, so a crash never leads to `OlderCopy`.
pub(crate) fn decide_group(phase: Phase, has_members: bool) -> GroupDecision {
    if has_members {
        return GroupDecision::OlderCopy;
    }
    match phase {
        Phase::Founding => GroupDecision::Found,
        Phase::Serving => GroupDecision::OlderCopy,
        // The group either exists, or was abandoned before its founding and is about to be dropped.
        Phase::Draining => GroupDecision::Wait,
    }
}
