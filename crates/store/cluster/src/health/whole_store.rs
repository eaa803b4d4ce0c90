//! Judges a cluster of `synod start`: all its groups, and what its planner is doing.
//!
//! The advice differs from that for a single layer, because such a cluster repairs itself.

use std::{collections::BTreeMap, time::Duration};

use protocol::{Gid, NodeId};

use super::{GroupStatus, Health, HealthLevel, IdleNode, MemberState, Report, ShardCounts};
use crate::{
    overview::{Contact, MAX_SILENCE, Overview},
    planner::{self, Severity},
    registry::{GroupId, Phase},
    tolerance::{Tolerance, tolerance},
};

type Groups = BTreeMap<GroupId, GroupStatus>;

/// Judges all groups together with the planner's findings. `store_level` is the verdict on the
/// sharded store alone. `unreached` pairs each set with the groups that its leader cannot reach.
/// `stuck` has the findings about transactions.
pub(crate) fn of_cluster(
    mut view: Overview,
    groups: Groups,
    counts: ShardCounts,
    store_level: HealthLevel,
    unreached: &[(Gid, GroupId)],
    stuck: Vec<(Severity, String)>,
) -> Report {
    // A node that has just registered counts as down until the leader asks it again.
    let is_new = |contact: &Contact| matches!(contact, Contact::Down(time) if *time < MAX_SILENCE);
    let has_new_node = view.contacts.values().any(is_new);
    add_recent_changes(&mut view, &groups);
    let mut report = judge(&view, &groups, counts, store_level, unreached, stuck);
    report.is_changing |= has_new_node;
    report.down = Some(view.registry.nodes.keys().copied().filter(|it| !view.is_up(*it)).collect());
    for (&node, entry) in &view.registry.nodes {
        if replies_of(&groups, node).next().is_none() {
            let role = match view.registry.set_of(node) {
                _ if entry.is_leaving => "leaving",
                Some(_) => "joining",
                None => "spare",
            };
            let state = if view.is_up(node) { MemberState::Up } else { MemberState::Unreachable };
            report.idle.push(IdleNode { node, address: entry.address.clone(), role, state });
        }
    }
    report.groups = groups.into_iter().map(|(id, group)| (Some(id), group)).collect();
    report
}

/// Returns for each replica of `node` whether it has replied.
fn replies_of(groups: &Groups, node: NodeId) -> impl Iterator<Item = bool> {
    let replies = groups.values().flat_map(|group| &group.nodes);
    replies.filter(move |(other, _)| *other == node).map(|(_, reply)| reply.is_ok())
}

/// Adds to `view` what the registry's leader has not noticed yet. It needs two seconds to notice a
/// failure, in which a script that waits for *healthy* would stop the next node.
fn add_recent_changes(view: &mut Overview, groups: &Groups) {
    for (node, contact) in &mut view.contacts {
        // The nodes of a new set answer before their replicas do.
        let set = view.registry.set_of(*node).and_then(|gid| view.registry.sets.get(&gid));
        let has_failed = replies_of(groups, *node).max() == Some(false)
            && set.is_none_or(|set| set.phase != Phase::Founding);
        if matches!(contact, Contact::Up(_)) && has_failed {
            *contact = Contact::Down(Duration::ZERO);
        }
        let asked = groups.values().filter(|it| it.nodes.iter().any(|(other, _)| other == node));
        let is_back = asked.map(|group| group.state(*node) == MemberState::Up).min() == Some(true);
        if matches!(contact, Contact::Down(_)) && is_back {
            *contact = Contact::Up(Duration::ZERO);
        }
    }
    for (id, report) in &mut view.groups {
        if let Some(group) = groups.get(id).filter(|it| !it.availability().is_serving()) {
            report.leader = None;
            report.replicas.retain(|node, _| group.replica(*node).is_some());
        }
    }
}

/// Returns the verdict and the findings.
fn judge(
    view: &Overview,
    groups: &Groups,
    shards: ShardCounts,
    store_level: HealthLevel,
    unreached: &[(Gid, GroupId)],
    stuck: Vec<(Severity, String)>,
) -> Report {
    let alarms = groups.values().filter_map(|group| Some((HealthLevel::Alarm, group.alarm()?)));
    let outages: Vec<_> = alarms.chain(shards.findings()).collect();
    let mut findings = set_findings(view, groups, unreached);
    // No spare replaces a node while the registry has no leader.
    let can_repair = view.leader(GroupId::Registry).is_some();
    findings.retain(|(severity, _)| can_repair || *severity != Severity::Waiting);
    findings.extend(replica_findings(view, groups));
    let tolerance = tolerated(view, groups);
    // The planner's view is older than the replies, and may lack a change that has just begun.
    if findings.iter().all(|(severity, _)| *severity == Severity::Remark)
        && tolerance.nodes < view.registry.possible_voters() / 2
    {
        findings.push((Severity::InProgress, "a group is changing its members".to_owned()));
    }
    findings.extend(stuck);
    findings.extend(remarks(view));
    findings.extend(super::clocks::findings(groups));
    findings.sort_by_key(|(severity, _)| std::cmp::Reverse(*severity));

    let level = if store_level >= HealthLevel::NotServing {
        store_level
    } else if !groups[&GroupId::Locks].availability().is_serving() {
        HealthLevel::NotServing
    } else if findings.iter().any(|(severity, _)| *severity > Severity::Remark) {
        HealthLevel::Degraded
    } else {
        HealthLevel::Healthy
    };
    let level = outages.iter().map(|(level, _)| *level).fold(level, Ord::max);
    let mut report = Report::new(Health(level, headline(view, tolerance, shards, level)));
    report.tolerance = Some(tolerance);
    report.is_changing = findings.iter().any(|(severity, _)| *severity == Severity::InProgress)
        || !planner::plan(view).is_empty()
        || (level == HealthLevel::Healthy && shards.moving > Some(0));
    let texts = outages.into_iter().map(|it| it.1).chain(findings.into_iter().map(|it| it.1));
    for text in texts {
        if !report.findings.contains(&text) {
            report.findings.push(text);
        }
    }
    report
}

/// Returns the planner's findings, and the groups that serve this program but not each other.
fn set_findings(
    view: &Overview,
    groups: &Groups,
    unreached: &[(Gid, GroupId)],
) -> Vec<(Severity, String)> {
    let serves = |id: GroupId| groups.get(&id).is_some_and(|it| it.availability().is_serving());
    // Either may only have seen an election.
    let cut = |from: GroupId, to: Gid| {
        let text = format!("{from} cannot reach {to}: if that lasts, check the network");
        (Severity::InProgress, text)
    };
    let planned = planner::findings(view).into_iter().map(|it| {
        let is_mistaken = it.severity == Severity::Blocked
            && view.memberships(it.set).is_none()
            && GroupId::of_set(it.set).all(serves);
        if is_mistaken { cut(GroupId::Registry, it.set) } else { (it.severity, it.text) }
    });
    let cuts = unreached.iter().filter(|(_, to)| serves(*to));
    planned.chain(cuts.map(|(from, to)| cut(GroupId::Shards(*from), to.set()))).collect()
}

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
    let moving = shards.moving.filter(|count| *count > 0);
    let moving = moving.map_or(String::new(), |count| format!("; shards moving: {count}"));
    format!("{count}, {margin}{zones}{moving}")
}

/// Returns the further failures that the store survives. A group without keys does not count.
fn tolerated(view: &Overview, groups: &Groups) -> Tolerance {
    let has_keys = |gid| view.shards.as_ref().is_none_or(|it| it.has_keys(gid));
    let needed = groups.values().filter(|group| !group.gid.is_some() || has_keys(group.gid));
    let voters = |group: &GroupStatus| {
        group.voters().into_iter().map(|it| (it, group.state(it) == MemberState::Up)).collect()
    };
    tolerance(&view.registry, needed.map(voters))
}

/// Returns the faults of single replicas, that are too recent for the planner to count their node as down.
fn replica_findings(view: &Overview, groups: &Groups) -> Vec<(Severity, String)> {
    let members =
        groups.values().flat_map(|group| group.nodes.iter().map(move |(node, _)| (group, *node)));
    let finding = |(group, node): (&GroupStatus, NodeId)| {
        let id = node.0;
        Some(match group.state(node) {
            _ if !view.is_up(node) || !view.registry.is_staying(node) => return None,
            MemberState::Up | MemberState::NoMember => return None,
            // These three are normal for a moment after a node has started.
            MemberState::Behind => (Severity::InProgress, format!("node {id} is catching up")),
            MemberState::Unreachable => {
                (Severity::InProgress, format!("node {id} does not run all its replicas yet"))
            }
            state @ MemberState::CutOff => (Severity::InProgress, state.fault(node)?.0),
            state => state
                .fault(node)
                .map(|(fault, step)| (Severity::Blocked, format!("{fault}: {step}")))?,
        })
    };
    members.filter_map(finding).collect()
}

/// Returns advice about a cluster that works as intended.
fn remarks(view: &Overview) -> impl Iterator<Item = (Severity, String)> {
    let registry = &view.registry;
    let is_small = registry.nodes.len() < registry.replicas && registry.missing_founders() == 0;
    let growth = registry.nodes.values().next().filter(|_| is_small).map(|entry| {
        let command = format!("synod start --join {}", entry.address);
        let need = match registry.replicas {
            5 => "five nodes to survive two failures, as --replicas 5 asks",
            _ => "three nodes to survive a failure",
        };
        format!("it takes {need}: add nodes with `{command}`")
    });
    let dead_spares =
        registry.nodes.keys().filter(|it| registry.is_spare(**it) && !view.is_up(**it));
    let dead_spares = dead_spares.map(|NodeId(id)| {
        format!("node {id}, a spare, is down: start it again, or run `synod node remove {id}`")
    });
    growth.into_iter().chain(dead_spares).map(|text| (Severity::Remark, text))
}
