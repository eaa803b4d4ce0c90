//! Judges a cluster of `synod start`: all its groups, and what its planner is doing.
//!
//! The advice differs from that for a single layer, because such a cluster repairs itself.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use protocol::{Gid, NodeId};

use super::{GroupStatus, Health, HealthLevel, IdleNode, MemberState, Report, ShardCounts, clocks};
use crate::{
    overview::{Contact, MAX_SILENCE, Overview},
    planner::{self, Notice, Severity},
    registry::{GroupId, Phase},
    tolerance::{Tolerance, Voter, tolerance},
};

type Groups = BTreeMap<GroupId, GroupStatus>;

/// All that one inspection has seen of a cluster.
pub(crate) struct Inspection {
    /// What the registry's leader has last seen.
    pub(crate) view: Overview,
    /// What the replicas have replied to this program. The replies are newer than `view`.
    pub(crate) groups: Groups,
    /// The shards that are unavailable or migrating.
    pub(crate) shards: ShardCounts,
    /// The verdict on the sharded store alone.
    pub(crate) store_level: HealthLevel,
    /// The groups that the leaders cannot reach.
    pub(crate) unreached: Vec<Unreached>,
    /// The findings about transactions.
    pub(crate) stuck_transactions: Vec<Notice>,
}

/// The leader of the shards of the set `from` cannot reach the group `to`.
pub(crate) struct Unreached {
    pub(crate) from: Gid,
    pub(crate) to: GroupId,
}

impl Inspection {
    /// Judges all groups together with the planner's findings.
    pub(crate) fn judge(mut self) -> Report {
        // A node that has just registered counts as down until the leader asks it again.
        let is_new =
            |contact: &Contact| matches!(contact, Contact::Down(time) if *time < MAX_SILENCE);
        let has_new_node = self.view.contacts.values().any(is_new);
        add_recent_changes(&mut self.view, &self.groups);
        let view = &self.view;

        let tolerance = tolerated(view, &self.groups);
        let outages = self.outages();
        let findings = self.findings(tolerance);
        let level = self.level(&outages, &findings);

        let has_moving_shards = self.shards.moving.is_some_and(|count| count > 0);
        let is_changing = findings.iter().any(|finding| finding.severity == Severity::InProgress)
            || !planner::plan(view).is_empty()
            || (level == HealthLevel::Healthy && has_moving_shards)
            || has_new_node;

        let down = view.registry.nodes.keys().copied().filter(|node| !view.is_up(*node));
        Report {
            health: Health::new(level, headline(view, tolerance, self.shards, level)),
            findings: distinct_texts(outages, findings),
            is_changing,
            down: Some(down.collect()),
            idle: idle_nodes(view, &self.groups),
            tolerance: Some(tolerance),
            groups: self.groups.into_iter().map(|(id, group)| (Some(id), group)).collect(),
            shards: None,
        }
    }

    /// Returns the alarms of the groups, and the problems of the shards.
    fn outages(&self) -> Vec<Health> {
        let alarms = self.groups.values().filter_map(GroupStatus::alarm);
        let alarms = alarms.map(|text| Health::new(HealthLevel::Alarm, text));
        alarms.chain(self.shards.findings()).collect()
    }

    /// Returns the findings about sets, replicas, transactions and clocks, the most urgent first.
    fn findings(&self, tolerance: Tolerance) -> Vec<Notice> {
        let view = &self.view;
        let mut findings = set_findings(view, &self.groups, &self.unreached);
        // No spare replaces a node while the registry has no leader.
        if view.leader(GroupId::Registry).is_none() {
            findings.retain(|finding| finding.severity != Severity::Waiting);
        }
        findings.extend(replica_findings(view, &self.groups));

        // If the groups survive fewer failures than they could, some finding should say why. But
        // the planner's view is older than the replies, and may lack a change that has just begun.
        let is_explained = findings.iter().any(|finding| finding.severity > Severity::Remark);
        if !is_explained && tolerance.nodes < view.registry.possible_voters() / 2 {
            findings.push(Notice::in_progress("a group is changing its members"));
        }

        findings.extend(self.stuck_transactions.iter().cloned());
        findings.extend(remarks(view));
        findings.extend(clocks::findings(&self.groups));
        findings.sort_by_key(|finding| Reverse(finding.severity));
        findings
    }

    /// Returns the verdict, which is at least as bad as the worst outage.
    fn level(&self, outages: &[Health], findings: &[Notice]) -> HealthLevel {
        let level = if self.store_level >= HealthLevel::NotServing {
            self.store_level
        } else if !self.groups[&GroupId::Locks].availability().is_serving() {
            HealthLevel::NotServing
        } else if findings.iter().any(|finding| finding.severity > Severity::Remark) {
            HealthLevel::Degraded
        } else {
            HealthLevel::Healthy
        };
        outages.iter().map(|outage| outage.level).fold(level, Ord::max)
    }
}

/// Returns each sentence once. A node of the first set has four replicas, which may all show the
/// same fault.
fn distinct_texts(outages: Vec<Health>, findings: Vec<Notice>) -> Vec<String> {
    let outages = outages.into_iter().map(|outage| outage.text);
    let findings = findings.into_iter().map(|finding| finding.text);

    let mut texts = Vec::new();
    for text in outages.chain(findings) {
        if !texts.contains(&text) {
            texts.push(text);
        }
    }
    texts
}

/// Returns the nodes that the inspection of no group has asked.
fn idle_nodes(view: &Overview, groups: &Groups) -> Vec<IdleNode> {
    let mut idle = Vec::new();
    for (&node, entry) in &view.registry.nodes {
        if groups.values().any(|group| group.was_asked(node)) {
            continue;
        }
        let role = if entry.is_leaving {
            "leaving"
        } else if view.registry.set_of(node).is_some() {
            "joining"
        } else {
            "spare"
        };
        let state = if view.is_up(node) { MemberState::Up } else { MemberState::Unreachable };
        idle.push(IdleNode { node, address: entry.address.clone(), role, state });
    }
    idle
}

/// Adds to `view` what the registry's leader has not noticed yet. It needs two seconds to notice a
/// failure, in which a script that waits for *healthy* would stop the next node.
fn add_recent_changes(view: &mut Overview, groups: &Groups) {
    for (&node, contact) in &mut view.contacts {
        let asked: Vec<_> = groups.values().filter(|group| group.was_asked(node)).collect();
        if asked.is_empty() {
            continue;
        }

        // The nodes of a new set answer before their replicas do, so their silence is no failure.
        let set = view.registry.set_of(node).and_then(|gid| view.registry.sets.get(&gid));
        let is_founding = set.is_some_and(|set| set.phase == Phase::Founding);
        let is_silent = !asked.iter().any(|group| group.has_replied(node));
        if matches!(contact, Contact::Up(_)) && is_silent && !is_founding {
            *contact = Contact::Down(Duration::ZERO);
        }

        let is_back = asked.iter().all(|group| group.state(node) == MemberState::Up);
        if matches!(contact, Contact::Down(_)) && is_back {
            *contact = Contact::Up(Duration::ZERO);
        }
    }

    // The view may still show the leader and the lost replicas of a group that has just stopped
    // serving. The planner's findings would then not mention the outage.
    for (id, report) in &mut view.groups {
        if let Some(group) = groups.get(id)
            && !group.availability().is_serving()
        {
            report.leader = None;
            report.replicas.retain(|node, _| group.replica(*node).is_some());
        }
    }
}

/// Returns the planner's findings, and the groups that serve this program but not each other.
fn set_findings(view: &Overview, groups: &Groups, unreached: &[Unreached]) -> Vec<Notice> {
    let serves =
        |id: GroupId| groups.get(&id).is_some_and(|group| group.availability().is_serving());

    let mut findings = Vec::new();
    for finding in planner::findings(view) {
        // The planner sees a set without a majority, although all groups of the set serve this
        // program. So the fault lies between the registry's leader and the set.
        let is_mistaken = finding.severity == Severity::Blocked
            && view.memberships(finding.set).is_none()
            && GroupId::of_set(finding.set).all(serves);
        if is_mistaken {
            findings.push(cannot_reach(GroupId::Registry, finding.set));
        } else {
            findings.push(Notice { severity: finding.severity, text: finding.text });
        }
    }

    // A group that is down is out of everyone's reach, which says nothing about the network.
    for &Unreached { from, to } in unreached {
        if serves(to) {
            findings.push(cannot_reach(GroupId::Shards(from), to.set()));
        }
    }
    findings
}

/// Says that a leader cannot reach a set. This is not yet a task for the operator, because the
/// leader may only have seen an election.
fn cannot_reach(from: GroupId, to: Gid) -> Notice {
    Notice::in_progress(format!("{from} cannot reach {to}: if that lasts, check the network"))
}

/// Returns the text of the verdict, such as `3 of 3 nodes up, 1 more can fail, or any one zone`.
fn headline(
    view: &Overview,
    tolerance: Tolerance,
    shards: ShardCounts,
    level: HealthLevel,
) -> String {
    let nodes = &view.registry.nodes;
    let up = nodes.keys().filter(|node| view.is_up(**node)).count();
    let count = format!("{up} of {} nodes up", nodes.len());
    if level >= HealthLevel::NotServing {
        return count;
    }

    let margin = match tolerance.nodes {
        0 if up == nodes.len() => "one failure stops it".to_owned(),
        0 => "one more failure stops it".to_owned(),
        tolerated if view.registry.sets.len() == 1 => format!("{tolerated} more can fail"),
        tolerated => format!("in each group {tolerated} more can fail"),
    };
    let zones = match tolerance.zones {
        _ if tolerance.nodes == 0 || tolerance.wanted_zones == 0 => String::new(),
        0 => ", but not a whole zone".to_owned(),
        1 => ", or any one zone".to_owned(),
        zones => format!(", or any {zones} zones"),
    };
    let moving = match shards.moving {
        None | Some(0) => String::new(),
        Some(moving) => format!("; shards moving: {moving}"),
    };
    format!("{count}, {margin}{zones}{moving}")
}

/// Returns the further failures that the store survives. A group without keys does not count.
fn tolerated(view: &Overview, groups: &Groups) -> Tolerance {
    let may_have_keys = |gid| view.shards.as_ref().is_none_or(|shards| shards.has_keys(gid));

    let mut voters_of_groups = Vec::new();
    for group in groups.values() {
        if group.gid.is_some() && !may_have_keys(group.gid) {
            continue;
        }
        let voter = |node| Voter { node, is_up: group.state(node) == MemberState::Up };
        voters_of_groups.push(group.voters().into_iter().map(voter).collect());
    }
    tolerance(&view.registry, voters_of_groups)
}

/// Returns the faults of single replicas, that are too recent for the planner to count their node as down.
fn replica_findings(view: &Overview, groups: &Groups) -> Vec<Notice> {
    let mut findings = Vec::new();
    for group in groups.values() {
        for &(node, _) in &group.nodes {
            if view.is_up(node)
                && view.registry.is_staying(node)
                && let Some(finding) = replica_finding(node, group.state(node))
            {
                findings.push(finding);
            }
        }
    }
    findings
}

fn replica_finding(node: NodeId, state: MemberState) -> Option<Notice> {
    let id = node.0;
    let finding = match state {
        MemberState::Up | MemberState::NoMember => return None,
        // These three are normal for a moment after a node has started.
        MemberState::Behind => Notice::in_progress(format!("node {id} is catching up")),
        MemberState::Unreachable => {
            Notice::in_progress(format!("node {id} does not run all its replicas yet"))
        }
        MemberState::CutOff => Notice::in_progress(state.fault(node)?.problem),
        MemberState::Refused | MemberState::DiskHangs => {
            let fault = state.fault(node)?;
            Notice::blocked(format!("{}: {}", fault.problem, fault.step))
        }
    };
    Some(finding)
}

/// Returns advice about a cluster that works as intended.
fn remarks(view: &Overview) -> Vec<Notice> {
    let registry = &view.registry;
    let mut remarks = Vec::new();

    let is_small = registry.nodes.len() < registry.replicas && registry.missing_founders() == 0;
    if is_small && let Some(entry) = registry.nodes.values().next() {
        let command = format!("synod start --join {}", entry.address);
        let need = match registry.replicas {
            5 => "five nodes to survive two failures, as --replicas 5 asks",
            _ => "three nodes to survive a failure",
        };
        remarks.push(Notice::remark(format!("it takes {need}: add nodes with `{command}`")));
    }

    for &node in registry.nodes.keys() {
        if registry.is_spare(node) && !view.is_up(node) {
            let id = node.0;
            remarks.push(Notice::remark(format!(
                "node {id}, a spare, is down: start it again, or run `synod node remove {id}`"
            )));
        }
    }
    remarks
}
