//! Explains for each replica set what the planner is doing, or why it can do nothing.

use std::collections::BTreeSet;

use protocol::{Gid, NodeId};

use super::{
    choose_spare, count_in_zone, fitting_spare, free_spares, members, missing_founder, name_nodes,
    needs_repair, room,
};
use crate::{
    health::MemberState,
    overview::{Contact, Overview},
    registry::{FIRST_SET, GroupId, Phase, voters_among},
    tolerance::{Tolerance, tolerance},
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
    /// A node is down, and a spare will replace it unless it returns.
    Waiting,
    /// The planner is at work.
    InProgress,
    /// Nothing happens until the operator acts.
    Blocked,
}

/// Returns all findings. There are none once the layout is final and all nodes of the sets are up.
#[must_use]
pub fn findings(view: &Overview) -> Vec<Finding> {
    let of_set = |&set: &Gid| {
        let down = view.registry.staying(set).filter_map(move |node| down(view, set, node));
        let step = progress(view, set).or_else(|| too_few_nodes(view, set));
        let found = match stalled_founding(view, set).or_else(|| no_leader(view, set)) {
            Some(finding) => vec![finding],
            None => down.chain(step).collect(),
        };
        found.into_iter().map(move |(severity, text)| Finding { set, severity, text })
    };
    let mut all: Vec<_> = view.registry.sets.keys().flat_map(of_set).collect();
    // Only one set is told to use the spares for its spread, and only if no repair needs them. An operator
    // who removed a second node for the same spare would dissolve a group.
    let mut has_turn = all.iter().all(|it| it.severity == Severity::Remark);
    let remark = |(set, text)| Finding { set, severity: Severity::Remark, text };
    for &set in view.registry.sets.keys() {
        if all.iter().all(|it| it.set != set)
            && let Some((fault, step)) = poor_spread(view, set)
        {
            let is_next = std::mem::take(&mut has_turn);
            let step = if is_next { &step } else { "mend the other findings first" };
            all.push(remark((set, format!("{fault}: {step}"))));
        }
    }
    all.extend(room::remarks(view).map(remark));
    all
}

/// Explains a new set that waits for a node. It holds no keys, so the store does not depend on it.
fn stalled_founding(view: &Overview, gid: Gid) -> Option<(Severity, String)> {
    let is_new = gid != FIRST_SET && view.registry.sets[&gid].phase == Phase::Founding;
    let NodeId(id) = missing_founder(view, gid).filter(|_| is_new)?;
    let hint = format!("start it again, or run `synod node remove {id}`");
    Some((Severity::Remark, format!("the new {gid} waits for node {id}, which is down: {hint}")))
}

fn no_leader(view: &Overview, gid: Gid) -> Option<(Severity, String)> {
    if view.memberships(gid).is_some() {
        return None;
    }
    if view.shards.is_some() && !needs_repair(view, gid) {
        return progress(view, gid);
    }
    let missing = missing_voters_of_set(view, gid);
    if missing.is_empty() {
        let text = format!(
            "{gid} is electing a leader: if that lasts, check the network between its nodes"
        );
        return Some((Severity::InProgress, text));
    }
    let (emptied, stopped): (Vec<NodeId>, Vec<NodeId>) =
        missing.into_iter().partition(|node| view.emptied.contains(node));
    let mut steps = Vec::new();
    if !stopped.is_empty() {
        steps.push(format!("start {}", name_nodes(stopped)));
    }
    if !emptied.is_empty() {
        let nodes = name_nodes(emptied);
        steps.push(format!("restart {nodes} with the original --data in place of an empty one"));
    }
    let hint = "or, if the disks are lost, see `synod node recover --help`";
    Some((Severity::Blocked, format!("{gid} has no majority: {} {hint}", steps.join(", and "))))
}

/// Returns the [missing voters](missing_voters) of all groups of a set that have no leader.
pub(super) fn missing_voters_of_set(view: &Overview, gid: Gid) -> BTreeSet<NodeId> {
    let leaderless = GroupId::of_set(gid).filter(|group| view.leader(*group).is_none());
    leaderless.flat_map(|group| missing_voters(view, group)).collect()
}

/// Returns the voters of a group that cannot vote, unless the others are a majority.
fn missing_voters(view: &Overview, group: GroupId) -> Vec<NodeId> {
    let can_vote = |node| {
        let replica = view.replica(group, node).filter(|_| view.has_data(group, node));
        replica.is_some_and(|it| !matches!(it.state, MemberState::DiskHangs | MemberState::Refused))
    };
    let replicas = view.groups.get(&group).into_iter().flat_map(|it| it.replicas.values());
    let newest = replicas.filter_map(|it| it.membership.as_ref()).max_by_key(|it| it.number);
    let voters = match newest {
        Some(membership) if membership.is_quorum(can_vote) => Vec::new(),
        Some(membership) => membership.voters.keys().copied().collect(),
        // A node that waits to be added is of no help.
        None => view
            .registry
            .nodes_of(group.set())
            .filter(|it| view.replica(group, *it).is_none())
            .collect(),
    };
    voters.into_iter().filter(|node| !can_vote(*node)).collect()
}

/// Explains a node that does not work.
fn down(view: &Overview, gid: Gid, node: NodeId) -> Option<(Severity, String)> {
    let Contact::Down(time) = view.contact(node) else { return None };
    let id = node.0;
    if !needs_repair(view, gid) {
        return None;
    }
    let mut replicas = GroupId::of_set(gid).filter_map(|group| view.replica(group, node));
    let (fault, step) = replicas.find_map(|it| it.state.fault(node)).unwrap_or_else(|| {
        if view.emptied.contains(&node) {
            (
                format!("node {id} has lost its data directory"),
                "restart it with the original --data",
            )
        } else {
            (format!("node {id} is down"), "start it again")
        }
    });
    let seconds = view.down_after.saturating_sub(time).as_secs();
    Some(match (view.spare_in_place_of(node), choose_spare(view, gid, Some(node))) {
        _ if view.leader(GroupId::Registry).is_none() => (Severity::Blocked, fault),
        (Some(NodeId(new)), _) => (Severity::InProgress, format!("node {new} replaces node {id}")),
        (_, Some(_)) => {
            (Severity::Waiting, format!("{fault}, and a spare replaces it in {seconds}s"))
        }
        _ => (Severity::Blocked, format!("{fault}: {step}, or add a node to replace it")),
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
            if fitting_spare(view, gid, None).is_none() && view.future_spares() == 0 {
                return Some((
                    Severity::Blocked,
                    format!(
                        "node {id} waits for a successor: add a node, or run `synod node remove {id} --cancel`"
                    ),
                ));
            }
            format!("node {id} waits for its successor")
        }
        (_, Some(NodeId(id))) => format!("node {id} is leaving {gid}"),
        (phase, None) if phase == Phase::Founding || !has_joined => {
            format!("{gid} is joining the store")
        }
        _ if staying < registry.replicas && fitting_spare(view, gid, None).is_some() => {
            format!("{gid} is getting another node")
        }
        _ if is_changing => format!("{gid} is changing its members"),
        _ => return None,
    };
    Some((Severity::InProgress, text))
}

/// Explains a set that could have more voters with the cluster's number of nodes, but gets no spare.
fn too_few_nodes(view: &Overview, gid: Gid) -> Option<(Severity, String)> {
    let nodes = view.registry.staying(gid).count();
    let replicas = view.registry.replicas;
    let text = format!("{gid} has only {nodes} of its {replicas} nodes: add a node");
    (voters_among(nodes) < view.registry.possible_voters()).then_some((Severity::Blocked, text))
}

/// Returns the fault of a set that would lose its majority with one zone, and the next step that spreads it.
fn poor_spread(view: &Overview, gid: Gid) -> Option<(String, String)> {
    let registry = &view.registry;
    let membership = &view.leader(GroupId::Shards(gid))?.membership;
    let voters = || membership.voters.keys().copied();
    let Tolerance { nodes, zones, wanted_zones, .. } =
        tolerance(registry, [voters().map(|node| (node, true)).collect()]);
    // A set that survives no failure at all needs nodes first, in whichever zone.
    if zones >= wanted_zones || nodes == 0 {
        return None;
    }
    let candidates = registry.staying(gid).chain(free_spares(view, None));
    let unknown: Vec<_> = candidates.filter(|node| registry.zone(*node).is_empty()).collect();
    if !unknown.is_empty() {
        let step = format!("restart {} with --zone", name_nodes(unknown));
        return Some((format!("{gid} may not survive the loss of a zone"), step));
    }
    let crowded = voters().max_by_key(|node| count_in_zone(view, voters(), *node))?;
    let fault = format!("{gid} does not survive the loss of zone {}", registry.zone(crowded));
    Some((fault, spreading_step(view, gid, crowded)))
}

/// Returns the next step for a set that has too many voters in the zone of the node `crowded`.
fn spreading_step(view: &Overview, gid: Gid, crowded: NodeId) -> String {
    let registry = &view.registry;
    let id = crowded.0;
    // A zone may have a minority of a complete set: one of three nodes, or two of five.
    let is_full =
        |node: &NodeId| count_in_zone(view, registry.staying(gid), *node) >= registry.replicas / 2;
    let full = registry.staying(gid).filter(is_full).map(|node| registry.zone(node));
    let add = match Vec::from_iter(BTreeSet::from_iter(full)).join(" and ") {
        zones if zones.is_empty() => "add a node".to_owned(),
        zones => format!("add a node in a zone other than {zones}"),
    };
    if registry.staying(gid).count() < registry.replicas {
        return add;
    }
    if let Some(spare) = fitting_spare(view, gid, Some(crowded)).filter(|it| !is_full(it)) {
        let zone = registry.zone(spare);
        let spare = spare.0;
        return format!(
            "run `synod node remove {id}`, so that node {spare} in zone {zone} takes over"
        );
    }
    let with_shortage = |spare| Some((spare, view.shortage(spare, gid)?));
    if let Some((NodeId(spare), shortage)) =
        free_spares(view, None).filter(|it| !is_full(it)).find_map(with_shortage)
    {
        return format!(
            "restart node {spare} with {}, so that it can take over",
            shortage.resource.remedy()
        );
    }
    let needed = room::for_new_set(view);
    let mut forming =
        free_spares(view, None).filter(|it| view.room(*it).shortage(needed).is_none());
    match forming.nth(registry.replicas.saturating_sub(2)) {
        Some(NodeId(spare)) => format!(
            "run `synod node remove {spare}`, because one more spare would form a new group, and then \
             start a node in another zone"
        ),
        None => format!("{add}, and run `synod node remove {id}` once the new node is a spare"),
    }
}
