//! Explains for each replica set what the planner is doing, or why it can do nothing.

use std::collections::BTreeSet;

use protocol::{Gid, NodeId};

use super::{members, name_nodes};
use crate::{
    overview::{Contact, Overview},
    registry::{GroupId, Phase},
};

/// One sentence about a replica set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The set.
    pub set: Gid,
    /// Whether the operator must act.
    pub severity: Severity,
    /// The sentence, with the next step if there is one.
    pub text: String,
}

/// Whether a [`Finding`] needs the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The layout is final, but could be better.
    Remark,
    /// A node is silent, and a spare will replace it unless it returns.
    Waiting,
    /// The planner is at work.
    InProgress,
    /// Nothing happens until a node is started.
    Blocked,
}

/// Returns all findings. There are none once the layout is final and all nodes of the sets are up.
#[must_use]
pub fn findings(view: &Overview) -> Vec<Finding> {
    let of_set = |&set: &Gid| {
        let silent = view.registry.staying(set).filter_map(move |node| silence(view, set, node));
        let found = match no_leader(view, set) {
            Some(finding) => vec![finding],
            None => silent.chain(progress(view, set)).chain(shared_zone(view, set)).collect(),
        };
        found.into_iter().map(move |(severity, text)| Finding { set, severity, text })
    };
    view.registry.sets.keys().flat_map(of_set).collect()
}

fn no_leader(view: &Overview, gid: Gid) -> Option<(Severity, String)> {
    if view.memberships(gid).is_some() {
        return None;
    }
    // A node that waits to be added cannot vote, however healthy it is.
    let nodes = view.registry.nodes_of(gid);
    let is_new =
        |node| view.replica(GroupId::Shards(gid), node).is_some_and(|it| !it.has_membership);
    let silent = nodes.clone().filter(|node| !view.is_up(*node));
    Some(if 2 * silent.clone().count() < nodes.filter(|node| !is_new(*node)).count().max(1) {
        (Severity::InProgress, format!("{gid} is electing a leader"))
    } else {
        let hint = "or, if the disks are lost, see `synod node recover --help`";
        (Severity::Blocked, format!("{gid} has no majority: start {} {hint}", name_nodes(silent)))
    })
}

fn silence(view: &Overview, gid: Gid, node: NodeId) -> Option<(Severity, String)> {
    let Contact::Silent(time) = view.contact(node) else { return None };
    let (id, wait) = (node.0, view.down_after.saturating_sub(time));
    if view.registry.sets[&gid].phase == Phase::Draining {
        return None;
    }
    Some(match view.spares().next() {
        _ if view.leader(GroupId::Registry).is_none() => {
            (Severity::Blocked, format!("node {id} is down"))
        }
        Some(_) => {
            let seconds = wait.as_secs();
            (Severity::Waiting, format!("node {id} is down, and a spare replaces it in {seconds}s"))
        }
        None => (
            Severity::Blocked,
            format!("node {id} is down: start it again, or add a node to replace it"),
        ),
    })
}

fn progress(view: &Overview, gid: Gid) -> Option<(Severity, String)> {
    let registry = &view.registry;
    let staying = registry.staying(gid).count();
    let leaving = registry.nodes_of(gid).find(|node| !registry.is_staying(*node));
    let is_changing = GroupId::of_set(gid).any(|group| {
        view.leader(group).is_some_and(|leader| members::next_change(view, group, leader).is_some())
    });
    // In a set of even size, one node stays a learner.
    let is_voter =
        |node| view.memberships(gid).is_some_and(|all| all.iter().all(|it| it.is_voter(node)));
    let is_member = |node| {
        view.memberships(gid).is_some_and(|all| all.iter().all(|it| it.member(node).is_some()))
    };
    let new = registry.staying(gid).filter(|node| view.is_up(*node) && !is_voter(*node));
    let has_newcomer = new.clone().any(|node| !is_member(node) || leaving.is_some())
        || new.clone().count() > usize::from(staying.is_multiple_of(2));
    let has_joined = view.shards.as_ref().is_none_or(|shards| shards.joined.contains_key(&gid));
    let text = match (registry.sets[&gid].phase, leaving) {
        (Phase::Draining, _) => format!("{gid} is handing its shards over"),
        _ if registry.missing_founders() > 0 => {
            let text = "the store waits for all nodes of the first --join list: start the others";
            return Some((Severity::Blocked, text.to_owned()));
        }
        _ if has_newcomer => format!("{gid} is being copied to {}", name_nodes(new)),
        (_, Some(NodeId(id))) if !is_changing && is_voter(NodeId(id)) => {
            if view.spares().next().is_none() && view.future_spares() == 0 {
                return Some((
                    Severity::Blocked,
                    format!("node {id} waits for a successor: add a node"),
                ));
            }
            format!("node {id} waits for its successor")
        }
        (_, Some(NodeId(id))) => format!("node {id} is leaving {gid}"),
        (phase, None) if phase == Phase::Founding || !has_joined => {
            format!("{gid} is joining the store")
        }
        _ if staying < registry.replicas && view.spares().next().is_some() => {
            format!("{gid} is getting another node")
        }
        _ if is_changing => format!("{gid} is changing its members"),
        _ => return None,
    };
    Some((Severity::InProgress, text))
}

fn shared_zone(view: &Overview, gid: Gid) -> Option<(Severity, String)> {
    let mut seen = BTreeSet::new();
    let mut zones = view.registry.staying(gid).map(|node| view.registry.zone(node));
    let zone = zones.find(|zone| !zone.is_empty() && !seen.insert(*zone))?;
    Some((Severity::Remark, format!("{gid} has several nodes in zone {zone}")))
}
