//! Explains for each replica set what the planner is doing, or why it can do nothing.

use std::collections::BTreeSet;

use protocol::{Gid, NodeId};

use super::{
    count_in_zone, fitting_spare, free_spares, members, missing_founder, name_nodes, needs_repair,
    room, successor_in_place,
};
use crate::{
    health::{Fault, MemberState},
    overview::{Contact, Overview},
    registry::{FIRST_SET, GroupId, Phase, voters_among},
    tolerance::{Voter, tolerance},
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

/// One sentence for the operator. Unlike a [`Finding`], it need not be about a set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    /// Whether the operator must act.
    pub severity: Severity,
    /// The sentence, with the next step if there is one.
    pub text: String,
}

impl Notice {
    pub(crate) fn remark(text: impl Into<String>) -> Self {
        Self { severity: Severity::Remark, text: text.into() }
    }

    pub(crate) fn waiting(text: impl Into<String>) -> Self {
        Self { severity: Severity::Waiting, text: text.into() }
    }

    pub(crate) fn in_progress(text: impl Into<String>) -> Self {
        Self { severity: Severity::InProgress, text: text.into() }
    }

    pub(crate) fn blocked(text: impl Into<String>) -> Self {
        Self { severity: Severity::Blocked, text: text.into() }
    }

    /// Makes this sentence a finding about `set`.
    pub(super) fn about(self, set: Gid) -> Finding {
        Finding { set, severity: self.severity, text: self.text }
    }
}

/// Whether a [`Finding`] or a [`Notice`] needs the operator.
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
    let mut findings = Vec::new();
    for &set in view.registry.sets.keys() {
        findings.extend(explain_set(view, set).into_iter().map(|notice| notice.about(set)));
    }

    // Only one set is told to use the spares for its spread, and only if no repair needs them. An operator
    // who removed a second node for the same spare would dissolve a group.
    let mut may_use_spares = findings.iter().all(|finding| finding.severity == Severity::Remark);
    for &set in view.registry.sets.keys() {
        if findings.iter().any(|finding| finding.set == set) {
            continue;
        }
        if let Some(fault) = poor_spread(view, set) {
            let step = if may_use_spares { &fault.step } else { "mend the other findings first" };
            findings.push(Notice::remark(format!("{}: {step}", fault.problem)).about(set));
            may_use_spares = false;
        }
    }

    findings.extend(small_nodes(view));
    findings
}

/// Explains why a set is stuck as a whole, or else its nodes that are down and its next step.
fn explain_set(view: &Overview, gid: Gid) -> Vec<Notice> {
    if let Some(notice) = stalled_founding(view, gid) {
        return vec![notice];
    }
    if let Some(notices) = no_leader(view, gid) {
        return notices;
    }

    let mut notices: Vec<_> =
        view.registry.staying(gid).filter_map(|node| down(view, gid, node)).collect();
    if let Some(notice) = progress(view, gid).or_else(|| too_few_nodes(view, gid)) {
        notices.push(notice);
    }
    notices
}

/// Explains a new set that waits for a node. It holds no keys, so the store does not depend on it.
fn stalled_founding(view: &Overview, gid: Gid) -> Option<Notice> {
    if gid == FIRST_SET || view.registry.sets[&gid].phase != Phase::Founding {
        return None;
    }
    let node = missing_founder(view, gid)?;
    let Fault { problem, step } = fault_of(view, gid, node);
    let hint = format!("{step}, or run `synod node remove {}`", node.0);
    Some(Notice::remark(format!("the new {gid} waits, because {problem}: {hint}")))
}

/// Explains a set in which some group has no leader.
fn no_leader(view: &Overview, gid: Gid) -> Option<Vec<Notice>> {
    if view.memberships(gid).is_some() {
        return None;
    }
    // The store does not depend on a set that has no keys.
    if view.shards.is_some() && !needs_repair(view, gid) {
        return progress(view, gid).map(|notice| vec![notice]);
    }

    let missing = missing_voters_of_set(view, gid);
    if missing.is_empty() {
        return Some(election(view, gid));
    }

    // A node that is not reached may well vote, so only the others can show that a majority is missing.
    let may_vote = |group, node| can_vote(view, group, node) || is_unknown(view, group, node);
    let lacks_majority = GroupId::of_set(gid).any(|group| {
        let voters = voters(view, group);
        let at_most = voters.iter().filter(|node| may_vote(group, **node)).count();
        view.leader(group).is_none() && 2 * at_most <= voters.len()
    });
    let problem = if lacks_majority { "no majority" } else { "no leader that answers" };
    let steps = steps_for(view, gid, missing).join(", and ");
    Some(vec![Notice::blocked(format!("{gid} has {problem}: {steps}"))])
}

/// Explains a set that has enough voters to elect a leader, and names its nodes that do not work. The
/// failure of such a node is the usual reason for an election.
fn election(view: &Overview, gid: Gid) -> Vec<Notice> {
    let step = "if that lasts, check the network between its nodes";
    let mut notices = vec![Notice::in_progress(format!("{gid} is electing a leader: {step}"))];
    for node in view.registry.staying(gid).filter(|node| !view.is_up(*node)) {
        notices.push(Notice::in_progress(fault_of(view, gid, node).problem));
    }
    notices
}

/// Returns what the operator can do about the `missing` voters of the set `gid`.
fn steps_for(view: &Overview, gid: Gid, missing: BTreeSet<NodeId>) -> Vec<String> {
    let mut stopped = Vec::new();
    let mut emptied = Vec::new();
    let mut hung = Vec::new();
    let mut unreached = Vec::new();
    for node in missing {
        let has_state = |state| {
            let mut replicas = GroupId::of_set(gid).filter_map(|group| view.replica(group, node));
            replicas.any(|replica| replica.state == state)
        };
        if view.stopped.contains(&node) {
            stopped.push(node);
        } else if view.emptied.contains(&node) || has_state(MemberState::Refused) {
            emptied.push(node);
        } else if has_state(MemberState::DiskHangs) {
            hung.push(node);
        } else {
            unreached.push(node);
        }
    }

    let steps = [
        ("start", stopped, ""),
        ("restart", emptied, " with the original --data in place of an empty one"),
        ("repair the disk of", hung, ""),
        ("check the machine and the network of", unreached, " (not reached)"),
    ];
    let needed = steps.into_iter().filter(|(_, nodes, _)| !nodes.is_empty());
    needed.map(|(verb, nodes, rest)| format!("{verb} {}{rest}", name_nodes(nodes))).collect()
}

/// Returns the [missing voters](missing_voters) of all groups of a set that have no leader.
pub(super) fn missing_voters_of_set(view: &Overview, gid: Gid) -> BTreeSet<NodeId> {
    let leaderless = GroupId::of_set(gid).filter(|group| view.leader(*group).is_none());
    leaderless.flat_map(|group| missing_voters(view, group)).collect()
}

/// Returns the voters of a group that are not known to be able to vote, unless the others are a majority.
fn missing_voters(view: &Overview, group: GroupId) -> Vec<NodeId> {
    let (able, missing): (Vec<NodeId>, Vec<NodeId>) =
        voters(view, group).into_iter().partition(|node| can_vote(view, group, *node));
    if able.len() > missing.len() { Vec::new() } else { missing }
}

/// Returns the voters of the newest membership that a replica of `group` has reported.
fn voters(view: &Overview, group: GroupId) -> Vec<NodeId> {
    let replicas = view.groups.get(&group).into_iter().flat_map(|report| report.replicas.values());
    let memberships = replicas.filter_map(|replica| replica.membership.as_ref());
    match memberships.max_by_key(|membership| membership.number) {
        Some(membership) => membership.voters.keys().copied().collect(),
        // No replica that answers was ever added, so the voters are among the others.
        None => {
            let nodes = view.registry.nodes_of(group.set());
            nodes.filter(|node| view.replica(group, *node).is_none()).collect()
        }
    }
}

/// Returns whether the replica of `node` has answered, and has a disk with which it can vote.
fn can_vote(view: &Overview, group: GroupId, node: NodeId) -> bool {
    let Some(replica) = view.replica(group, node) else { return false };
    view.has_data(group, node)
        && !matches!(replica.state, MemberState::DiskHangs | MemberState::Refused)
}

/// Returns whether the replica of `node` has not answered, and nothing shows that it is gone.
fn is_unknown(view: &Overview, group: GroupId, node: NodeId) -> bool {
    view.replica(group, node).is_none()
        && !view.stopped.contains(&node)
        && !view.emptied.contains(&node)
}

/// Explains a node that does not work.
fn down(view: &Overview, gid: Gid, node: NodeId) -> Option<Notice> {
    let Contact::Down(downtime) = view.contact(node) else { return None };
    if !needs_repair(view, gid) {
        return None;
    }

    let Fault { problem, step } = fault_of(view, gid, node);
    Some(if view.leader(GroupId::Registry).is_none() {
        // Only the registry's leader replaces nodes, so a spare is of no help now.
        Notice::blocked(problem)
    } else if let Some(spare) = successor_in_place(view, gid, node) {
        Notice::in_progress(format!("node {} replaces node {}", spare.0, node.0))
    } else if fitting_spare(view, gid, Some(node)).is_some() {
        let seconds = view.down_after.saturating_sub(downtime).as_secs();
        Notice::waiting(format!("{problem}, and a spare replaces it in {seconds}s"))
    } else {
        Notice::blocked(format!("{problem}: {step}, or add a node to replace it"))
    })
}

/// Returns why a node of the set `gid` does not work.
fn fault_of(view: &Overview, gid: Gid, node: NodeId) -> Fault {
    let mut replicas = GroupId::of_set(gid).filter_map(|group| view.replica(group, node));
    if let Some(fault) = replicas.find_map(|replica| replica.state.fault(node)) {
        return fault;
    }

    let id = node.0;
    if view.emptied.contains(&node) {
        let problem = format!("node {id} has lost its data directory");
        Fault::new(problem, "restart it with the original --data")
    } else if view.is_silent(node) {
        Fault::new(format!("node {id} is not reached"), "check its machine and the network")
    } else if view.stopped.contains(&node) {
        Fault::new(format!("node {id} is down"), "start it again")
    } else {
        // A restart would only begin the loading of a large snapshot again.
        Fault::new(format!("node {id} answers, but does not run all its replicas"), "see its log")
    }
}

/// Explains the change that a set is going through, if there is one.
fn progress(view: &Overview, gid: Gid) -> Option<Notice> {
    let registry = &view.registry;
    let phase = registry.sets[&gid].phase;
    if phase == Phase::Draining {
        return Some(Notice::in_progress(format!("{gid} is handing its shards over")));
    }
    if registry.missing_founders() > 0 {
        let text = "the store waits for all nodes of the first --join list: start the others";
        return Some(Notice::blocked(text));
    }
    if let Some(notice) = copying(view, gid) {
        return Some(notice);
    }
    if let Some(node) = registry.nodes_of(gid).find(|node| !registry.is_staying(*node)) {
        return Some(leaving(view, gid, node));
    }

    let has_joined = view.shards.as_ref().is_none_or(|shards| shards.joined.contains_key(&gid));
    let is_short = registry.staying(gid).count() < registry.replicas;
    let text = if phase == Phase::Founding || !has_joined {
        format!("{gid} is joining the store")
    } else if is_short && fitting_spare(view, gid, None).is_some() {
        format!("{gid} is getting another node")
    } else if members::is_changing(view, gid) {
        format!("{gid} is changing its members")
    } else {
        return None;
    };
    Some(Notice::in_progress(text))
}

/// Explains a set that has working nodes which are still to be added or promoted.
fn copying(view: &Overview, gid: Gid) -> Option<Notice> {
    let registry = &view.registry;
    let is_voter = |node| view.holds_in_each_group(gid, |members| members.is_voter(node));
    let is_member = |node| view.holds_in_each_group(gid, |members| members.member(node).is_some());
    let newcomers: Vec<_> =
        registry.staying(gid).filter(|node| view.is_up(*node) && !is_voter(*node)).collect();
    if newcomers.is_empty() {
        return None;
    }

    // In a set of even size, one node stays a learner, unless a voter leaves.
    let is_final_learner = newcomers.len() == 1
        && is_member(newcomers[0])
        && registry.staying(gid).count().is_multiple_of(2)
        && registry.nodes_of(gid).all(|node| registry.is_staying(node));
    if is_final_learner {
        return None;
    }
    Some(Notice::in_progress(format!("{gid} is being copied to {}", name_nodes(newcomers))))
}

/// Explains a node that is leaving its set. A voter stays until it has a successor.
fn leaving(view: &Overview, gid: Gid, node: NodeId) -> Notice {
    let id = node.0;
    let is_voter = view.holds_in_each_group(gid, |members| members.is_voter(node));
    if members::is_changing(view, gid) || !is_voter {
        Notice::in_progress(format!("node {id} is leaving {gid}"))
    } else if fitting_spare(view, gid, None).is_some() || view.future_spares() > 0 {
        Notice::in_progress(format!("node {id} waits for its successor"))
    } else {
        let step = format!("add a node, or run `synod node remove {id} --cancel`");
        Notice::blocked(format!("node {id} waits for a successor: {step}"))
    }
}

/// Explains a set that could have more voters with the cluster's number of nodes, but gets no spare.
fn too_few_nodes(view: &Overview, gid: Gid) -> Option<Notice> {
    let nodes = view.registry.staying(gid).count();
    if voters_among(nodes) >= view.registry.possible_voters() {
        return None;
    }
    let replicas = view.registry.replicas;
    Some(Notice::blocked(format!("{gid} has only {nodes} of its {replicas} nodes: add a node")))
}

/// Returns the fault of a set that would lose its majority with one zone, and the next step that spreads it.
fn poor_spread(view: &Overview, gid: Gid) -> Option<Fault> {
    let registry = &view.registry;
    let membership = &view.leader(GroupId::Shards(gid))?.membership;
    let voters = || membership.voters.keys().copied();

    let all_up = voters().map(|node| Voter { node, is_up: true }).collect();
    let tolerated = tolerance(registry, [all_up]);
    // A set that survives no failure at all needs nodes first, in whichever zone.
    if tolerated.zones >= tolerated.wanted_zones || tolerated.nodes == 0 {
        return None;
    }

    let candidates = registry.staying(gid).chain(free_spares(view, None));
    let unknown: Vec<_> = candidates.filter(|node| registry.zone(*node).is_empty()).collect();
    if !unknown.is_empty() {
        let step = format!("restart {} with --zone", name_nodes(unknown));
        return Some(Fault::new(format!("{gid} may not survive the loss of a zone"), step));
    }

    let crowded = voters().max_by_key(|node| count_in_zone(view, voters(), *node))?;
    let problem = format!("{gid} does not survive the loss of zone {}", registry.zone(crowded));
    Some(Fault::new(problem, spreading_step(view, gid, crowded)))
}

/// Returns the next step for a set that has too many voters in the zone of the node `crowded`.
fn spreading_step(view: &Overview, gid: Gid, crowded: NodeId) -> String {
    let registry = &view.registry;
    let id = crowded.0;

    // A zone may have a minority of a complete set: one of three nodes, or two of five.
    let is_in_full_zone =
        |node: &NodeId| count_in_zone(view, registry.staying(gid), *node) >= registry.replicas / 2;
    let full_zones: BTreeSet<_> =
        registry.staying(gid).filter(is_in_full_zone).map(|node| registry.zone(node)).collect();
    let full_zones = full_zones.into_iter().collect::<Vec<_>>().join(" and ");
    let add = if full_zones.is_empty() {
        "add a node".to_owned()
    } else {
        format!("add a node in a zone other than {full_zones}")
    };
    if registry.staying(gid).count() < registry.replicas {
        return add;
    }

    // A spare in another zone can take over, at once or when it has more room.
    if let Some(spare) = fitting_spare(view, gid, Some(crowded))
        && !is_in_full_zone(&spare)
    {
        let zone = registry.zone(spare);
        return format!(
            "run `synod node remove {id}`, so that node {} in zone {zone} takes over",
            spare.0
        );
    }
    for spare in free_spares(view, None) {
        if !is_in_full_zone(&spare)
            && let Some(shortage) = view.shortage(spare, gid)
        {
            let remedy = shortage.resource.remedy();
            return format!("restart node {} with {remedy}, so that it can take over", spare.0);
        }
    }

    // A new node must stay a spare until the operator uses it. With three replicas, it would form a
    // set together with two other spares, so the second of these has to go first.
    let needed = room::for_new_set(view);
    let mut forming =
        free_spares(view, None).filter(|spare| view.room(*spare).shortage(needed).is_none());
    match forming.nth(registry.replicas.saturating_sub(2)) {
        Some(NodeId(spare)) => format!(
            "run `synod node remove {spare}`, because one more spare would form a new group, and then \
             start a node in another zone"
        ),
        None => format!("{add}, and run `synod node remove {id}` once the new node is a spare"),
    }
}

/// Returns a remark for each node that is too small for a set: a spare, or a node to which the set is
/// being copied. A spare is named with the first such set.
fn small_nodes(view: &Overview) -> Vec<Finding> {
    let registry = &view.registry;
    let mut remarks = Vec::new();
    for &node in registry.nodes.keys() {
        if !registry.is_staying(node) {
            continue;
        }
        let is_spare = registry.is_spare(node);
        for &gid in registry.sets.keys() {
            if (is_spare || is_copied_to(view, gid, node))
                && let Some(shortage) = view.shortage(node, gid)
            {
                let id = node.0;
                let role = if is_spare { ", a spare," } else { "" };
                let remedy = shortage.resource.remedy();
                let text = format!(
                    "node {id}{role} is too small for {gid}: it {shortage}; restart it with {remedy}"
                );
                remarks.push(Notice::remark(text).about(gid));
                break;
            }
        }
    }
    remarks
}

/// Returns whether `node` is in the set `gid`, but does not vote in its group of shards yet.
fn is_copied_to(view: &Overview, gid: Gid, node: NodeId) -> bool {
    let Some(leader) = view.leader(GroupId::Shards(gid)) else { return false };
    view.registry.set_of(node) == Some(gid) && !leader.membership.is_voter(node)
}
