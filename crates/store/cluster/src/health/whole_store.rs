//! Judges a cluster of `synod start`: all its groups, and what its planner is doing.
//!
//! The advice differs from that for a single layer, because such a cluster repairs itself.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use protocol::{ClusterVersion, Gid, NodeId};

use super::{
    GroupStatus, Health, HealthLevel, IdleNode, MemberState, Report, ShardCounts, ShardView,
    Versions, clocks, describe_working_keys,
    outage::{Evidence, Outage},
};
use crate::{
    overview::{Contact, GroupReport, MAX_SILENCE, Overview},
    planner::{self, Notice, Severity, name_nodes},
    registry::{GroupId, Phase, Registry},
    tolerance::{Tolerance, Voter, tolerance},
};

/// The next step if a node works for its cluster, but does not answer this program.
const CHECK_PATH: &str = "check the network from here to the advertised addresses";

type Groups = BTreeMap<GroupId, GroupStatus>;
type Outages = BTreeMap<GroupId, Outage>;

/// All that one inspection has seen of a cluster.
pub(crate) struct Inspection {
    /// What the registry's leader has last seen.
    pub(crate) view: Overview,
    /// What the replicas have replied to this program. The replies are newer than `view`.
    pub(crate) groups: Groups,
    /// The shards that are unavailable or migrating.
    pub(crate) shards: ShardCounts,
    /// Where the shards are.
    pub(crate) shard_view: ShardView,
    /// The verdict on the sharded store alone.
    pub(crate) store_level: HealthLevel,
    /// The groups that the leader of each set's shards cannot reach, if that leader has answered.
    pub(crate) unreached: BTreeMap<Gid, BTreeSet<GroupId>>,
    /// The findings about transactions.
    pub(crate) stuck_transactions: Vec<Notice>,
    /// For how long a recovered lock service still grants no lock.
    pub(crate) lock_grace_period: Option<Duration>,
}

impl Inspection {
    /// Judges all groups together with the planner's findings.
    pub(crate) fn judge(mut self) -> Report {
        // A node that has just registered counts as down until the leader asks it again.
        let is_new =
            |contact: &Contact| matches!(contact, Contact::Down(time) if *time < MAX_SILENCE);
        let has_new_node = self.view.contacts.values().any(is_new);

        let evidence =
            Evidence { view: &self.view, groups: &self.groups, unreached: &self.unreached };
        let outages = evidence.outages();
        doubt_closed_ports(&mut self.groups, &outages);
        add_recent_changes(&mut self.view, &self.groups, &outages);
        let view = &self.view;

        let tolerance = tolerated(view, &self.groups);
        let alarms = self.alarms();
        let findings = self.findings(&outages, tolerance);
        let level = self.level(&alarms, &findings);

        let has_moving_shards = self.shards.moving.is_some_and(|count| count > 0);
        let is_changing = findings.iter().any(|finding| finding.severity == Severity::InProgress)
            || !planner::plan(view).is_empty()
            || (level == HealthLevel::Healthy && has_moving_shards)
            || has_new_node;

        let nodes = view.registry.nodes.keys().copied();
        let (not_reached, others): (Vec<NodeId>, Vec<NodeId>) =
            nodes.partition(|node| is_not_reached(view, &self.groups, *node));
        let headline = headline(view, not_reached.len(), tolerance, self.shards, level);
        Report {
            health: Health::new(level, headline),
            findings: distinct_texts(alarms, findings),
            is_changing,
            cluster: Some(view.registry.cluster),
            down: Some(others.into_iter().filter(|node| !view.is_up(*node)).collect()),
            not_reached,
            idle: idle_nodes(view, &self.groups),
            tolerance: Some(tolerance),
            versions: Some(Versions {
                cluster: view.registry.cluster_version(),
                ready: view.registry.ready_version(),
            }),
            groups: self.groups.into_iter().map(|(id, group)| (Some(id), group)).collect(),
            shards: Some(self.shard_view),
            lock_grace_period: self.lock_grace_period,
        }
    }

    /// Returns the alarms of the groups, and the problems of the shards.
    fn alarms(&self) -> Vec<Health> {
        let alarms = self.groups.values().filter_map(GroupStatus::alarm);
        let alarms = alarms.map(|text| Health::new(HealthLevel::Alarm, text));
        alarms.chain(self.shards.findings()).collect()
    }

    /// Returns the findings about sets, replicas, transactions and clocks, the most urgent first.
    fn findings(&self, outages: &Outages, tolerance: Tolerance) -> Vec<Notice> {
        let view = &self.view;
        let mut findings = set_findings(view, &self.groups, outages, &self.unreached);
        // No spare replaces a node while the registry has no leader.
        if view.leader(GroupId::Registry).is_none() {
            findings.retain(|finding| finding.severity != Severity::Waiting);
        }
        findings.extend(replica_findings(view, &self.groups, outages));
        findings.extend(link_findings(&self.groups));

        let groups = self.groups.iter().map(|(id, group)| (*id, group));
        findings.extend(describe_working_keys(groups, &self.shard_view).map(Notice::remark));

        // If the groups survive fewer failures than they could, some finding should say why. But
        // the planner's view is older than the replies, and may lack a change that has just begun.
        let is_explained = findings.iter().any(|finding| finding.severity > Severity::Remark);
        if !is_explained
            && !self.groups.values().any(GroupStatus::has_full_node)
            && tolerance.nodes < view.registry.possible_voters() / 2
        {
            findings.push(Notice::in_progress("a group is changing its members"));
        }

        findings.extend(self.stuck_transactions.iter().cloned());
        if let Some(left) = self.lock_grace_period {
            findings.push(Notice::remark(format!(
                "no lock is granted for another {}, because a holder from before the recovery may \
                 still rely on its lease",
                super::describe_grace_period(left)
            )));
        }
        findings.extend(remarks(view));
        findings.extend(clocks::findings(&self.groups));
        findings.sort_by_key(|finding| Reverse(finding.severity));
        findings
    }

    /// Returns the verdict, which is at least as bad as the worst of `alarms`.
    fn level(&self, alarms: &[Health], findings: &[Notice]) -> HealthLevel {
        let level = if self.store_level >= HealthLevel::NotServing {
            self.store_level
        } else if !self.groups[&GroupId::Locks].availability().is_serving() {
            HealthLevel::NotServing
        } else if findings.iter().any(|finding| finding.severity > Severity::Remark) {
            HealthLevel::Degraded
        } else {
            HealthLevel::Healthy
        };
        alarms.iter().map(|alarm| alarm.level).fold(level, Ord::max)
    }
}

/// Returns each sentence once. A node of the first set has four replicas, which may all show the
/// same fault.
fn distinct_texts(alarms: Vec<Health>, findings: Vec<Notice>) -> Vec<String> {
    let alarms = alarms.into_iter().map(|alarm| alarm.text);
    let findings = findings.into_iter().map(|finding| finding.text);

    let mut texts = Vec::new();
    for text in alarms.chain(findings) {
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
        let state = if view.is_up(node) {
            MemberState::Up
        } else if view.is_silent(node) {
            MemberState::NotReached
        } else {
            MemberState::Down
        };
        idle.push(IdleNode { node, address: entry.address.clone(), role, state });
    }
    idle
}

/// Returns whether `node` has not answered this program, and nothing shows that it is down.
fn is_not_reached(view: &Overview, groups: &Groups, node: NodeId) -> bool {
    let mut asked = groups.values().filter(|group| group.was_asked(node)).peekable();
    if asked.peek().is_none() || !view.is_up(node) {
        return !view.is_up(node) && view.is_silent(node);
    }

    // The nodes of a new set answer before their replicas do.
    asked.all(|group| !group.has_replied(node)) && !is_founding(view, node)
}

/// Returns whether the set of `node` is still being founded.
fn is_founding(view: &Overview, node: NodeId) -> bool {
    let set = view.registry.set_of(node).and_then(|gid| view.registry.sets.get(&gid));
    set.is_some_and(|set| set.phase == Phase::Founding)
}

/// Counts no node as down in the groups that this program does not reach. A firewall, or the program's own
/// machine, may have refused the connections.
fn doubt_closed_ports(groups: &mut Groups, outages: &Outages) {
    for (id, group) in groups {
        if !matches!(outages.get(id), Some(Outage::NotReached | Outage::NothingReached)) {
            continue;
        }
        for (_, reply) in &mut group.nodes {
            if let Err(error) = reply {
                error.is_port_closed = false;
            }
        }
    }
}

/// Adds to `view` what the registry's leader has not noticed yet. It needs two seconds to notice a
/// failure, in which a script that waits for *healthy* would stop the next node.
fn add_recent_changes(view: &mut Overview, groups: &Groups, outages: &Outages) {
    let nodes: Vec<_> = view.contacts.keys().copied().collect();
    for node in nodes {
        // The silence of a set that this program does not reach says nothing about its nodes.
        let set = view.registry.set_of(node);
        let is_out_of_reach = |(id, outage): (&GroupId, &Outage)| {
            Some(id.set()) == set && *outage == Outage::NotReached
        };
        if !outages.iter().any(is_out_of_reach) {
            add_recent_change(view, groups, node);
        } else if view.leader(GroupId::Registry).is_none() {
            // Without that leader, the view has only what this program has seen.
            view.stopped.remove(&node);
        }
    }

    // The view may still show the leader and the lost replicas of a group that has just stopped
    // serving. The planner's findings would then not mention the outage.
    for (id, outage) in outages {
        if let Outage::NoLeader { .. } = outage {
            view.groups.insert(*id, GroupReport { leader: None, ..GroupReport::of(&groups[id]) });
        }
    }
}

/// Adds to `view` that `node` has just failed or returned.
fn add_recent_change(view: &mut Overview, groups: &Groups, node: NodeId) {
    let asked: Vec<_> = groups.values().filter(|group| group.was_asked(node)).collect();
    if asked.is_empty() {
        return;
    }

    if asked.iter().any(|group| group.has_replied(node) || group.is_working(node)) {
        view.stopped.remove(&node);
        if !view.is_up(node) && asked.iter().all(|group| group.state(node).is_up()) {
            view.contacts.insert(node, Contact::Up(Duration::ZERO));
        }
        return;
    }

    // Only the view can tell of a node whose leader has not replied either.
    let is_down = asked.iter().any(|group| group.state(node) == MemberState::Down);
    if !is_down && asked.iter().any(|group| group.may_hear(node)) {
        return;
    }

    // The nodes of a new set answer before their replicas do, so their silence is no failure.
    if view.is_up(node) && !is_founding(view, node) {
        view.contacts.insert(node, Contact::Down(Duration::ZERO));
        view.rooms.remove(&node);
        for report in view.groups.values_mut() {
            report.replicas.remove(&node);
        }
    }
    if is_down {
        view.stopped.insert(node);
    } else {
        view.stopped.remove(&node);
    }
}

/// Returns the planner's findings, and explains the groups that do not serve this program or each other.
fn set_findings(
    view: &Overview,
    groups: &Groups,
    outages: &Outages,
    unreached: &BTreeMap<Gid, BTreeSet<GroupId>>,
) -> Vec<Notice> {
    let mut findings = Vec::new();
    for (id, outage) in outages {
        findings.extend(outage_finding(id.set(), &groups[id], *outage));
    }

    for finding in planner::findings(view) {
        let gid = finding.set;
        let mut notice = Notice { severity: finding.severity, text: finding.text };

        if notice.severity > Severity::Remark && view.memberships(gid).is_none() {
            let of_set: Vec<_> = GroupId::of_set(gid).filter_map(|id| outages.get(&id)).collect();
            if of_set.contains(&&Outage::NotReached) || of_set.contains(&&Outage::NothingReached) {
                // The planner has only seen what this program has.
                continue;
            }
            if notice.severity == Severity::Blocked && of_set.is_empty() {
                // All groups of the set serve this program, so the fault lies between the registry's
                // leader and the set.
                notice = cannot_reach(GroupId::Registry, gid);
            } else if notice.severity == Severity::Blocked
                && of_set.contains(&&Outage::NoLeader { may_be_lost: true })
            {
                notice.text += &last_resort(view, gid);
            }
        }
        findings.push(notice);
    }

    // A group that is down is out of everyone's reach, which says nothing about the network.
    for (from, groups_out_of_reach) in unreached {
        for to in groups_out_of_reach {
            if groups.contains_key(to) && !outages.contains_key(to) {
                findings.push(cannot_reach(GroupId::Shards(*from), to.set()));
            }
        }
    }
    findings
}

/// Explains the outage of a `group` of the set `gid`, unless the planner's findings do.
fn outage_finding(gid: Gid, group: &GroupStatus, outage: Outage) -> Option<Notice> {
    let text = match outage {
        Outage::NothingReached => {
            "no node is reached at the address that it advertises, so the state of the store is \
             unknown: check the network from here, and --advertise"
                .to_owned()
        }
        Outage::NotReached => {
            let silent = group.nodes.iter().filter(|(_, reply)| reply.is_err());
            let nodes = name_nodes(silent.map(|(node, _)| *node));
            format!("{gid} has a leader, but this client does not reach {nodes}: {CHECK_PATH}")
        }
        Outage::Slow => format!(
            "{gid} has a leader and a majority, but is slow: check the load and the disks of its \
             nodes, or raise --timeout"
        ),
        Outage::NoLeader { .. } => return None,
    };
    Some(Notice::in_progress(text))
}

/// Returns the words that follow the steps for a set whose majority may be gone for good.
fn last_resort(view: &Overview, gid: Gid) -> String {
    let has_emptied = view.registry.nodes_of(gid).any(|node| view.emptied.contains(&node));
    let lost = if has_emptied { "disks" } else { "machines" };
    format!(", or, if these {lost} are lost for good, see `synod node recover --help`")
}

/// Returns the missing links between voters that are up. They may only have seen a restart.
fn link_findings(groups: &Groups) -> Vec<Notice> {
    let mut findings = Vec::new();
    for group in groups.values() {
        let Some(links) = &group.links else { continue };
        for problem in links.describe_missing(&group.voters_up()) {
            let step = "if that lasts, check the firewall and the MTU between the nodes";
            findings.push(Notice::in_progress(format!("{problem}: {step}")));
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
    not_reached: usize,
    tolerance: Tolerance,
    shards: ShardCounts,
    level: HealthLevel,
) -> String {
    let nodes = &view.registry.nodes;
    let up = nodes.keys().filter(|node| view.is_up(**node)).count();
    let count = format!("{up} of {} nodes up", nodes.len());
    if level >= HealthLevel::NotServing {
        return match not_reached {
            0 => count,
            _ if up == 0 => format!("{not_reached} of {} nodes not reached", nodes.len()),
            _ => format!("{count}, {not_reached} not reached from here"),
        };
    }

    let margin = match tolerance.nodes {
        0 if up == nodes.len() && not_reached > 0 => {
            "but too few are reached to tell what it survives".to_owned()
        }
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
        let dependable = group.dependable_voters();
        let voter = |node| Voter { node, is_up: dependable.contains(&node) };
        voters_of_groups.push(group.voters().into_iter().map(voter).collect());
    }
    tolerance(&view.registry, voters_of_groups)
}

/// Returns the faults of single replicas, that are too recent for the planner to count their node as down.
fn replica_findings(view: &Overview, groups: &Groups, outages: &Outages) -> Vec<Notice> {
    let mut findings = Vec::new();
    for (id, group) in groups {
        if outages.get(id) == Some(&Outage::NotReached) {
            continue;
        }
        for &(node, _) in &group.nodes {
            if !view.is_up(node) || !view.registry.is_staying(node) {
                continue;
            }
            if is_not_reached(view, groups, node) {
                let problem = format!("node {} works, but this client does not reach it", node.0);
                findings.push(Notice::in_progress(format!("{problem}: {CHECK_PATH}")));
            } else if group.state(node).is_up() && group.may_hang(node) {
                findings
                    .push(Notice::in_progress(format!("the disk of node {} has stalled", node.0)));
            } else {
                findings.extend(replica_finding(node, group.state(node)));
            }
        }
    }
    findings
}

fn replica_finding(node: NodeId, state: MemberState) -> Option<Notice> {
    let id = node.0;
    let finding = match state {
        MemberState::Up | MemberState::NoMember => return None,
        MemberState::DiskSlow => Notice::remark(format!("the disk of node {id} is slow")),
        // These are normal for a moment after a node has started.
        MemberState::Behind => Notice::in_progress(format!("node {id} is catching up")),
        MemberState::NotReached | MemberState::Down => {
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
    let mut remarks: Vec<_> = upgrade_remark(registry).into_iter().collect();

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
            let fault = if view.is_silent(node) {
                "is not reached: check its machine and the network"
            } else {
                "is down: start it again"
            };
            remarks.push(Notice::remark(format!(
                "node {id}, a spare, {fault}, or run `synod node remove {id}`"
            )));
        }
    }
    remarks
}

/// Returns the next step of an upgrade, if some node knows a version that is not turned on.
fn upgrade_remark(registry: &Registry) -> Option<Notice> {
    let next = ClusterVersion(registry.cluster_version().0.saturating_add(1));
    let lacking = registry.nodes_lacking(next);
    if lacking.len() == registry.nodes.len() {
        return None;
    }

    Some(Notice::remark(if lacking.is_empty() {
        format!(
            "all nodes are ready for {next}: once you will not go back to the older release, run \
             `synod finalize-upgrade`"
        )
    } else {
        format!("to finish the upgrade, restart {} with the new binary", name_nodes(lacking))
    }))
}
