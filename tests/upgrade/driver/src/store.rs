//! The main scenario: six nodes of `synod start` are upgraded one at a time, under load.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use process_cluster::{Topology, cluster};
use protocol::{Gid, NodeId};

use crate::{
    nodes::Nodes,
    operator::Operator,
    outages::describe_periods,
    programs::{
        EXIT_ENVIRONMENT, Programs,
        Release::{self, New, Old},
    },
    stalls::StallProbe,
    wait::{Poll, block_on, log},
    workload::Workload,
};

/// The longest time for which a key may be unavailable, except between a kill and the next election, and
/// while the machine [stands still](crate::stalls).
const MAX_OUTAGE: Duration = Duration::from_secs(2);
/// The most keys that a failure names. It matters whether a lock has held up a few, or all have waited.
const MAX_SHOWN_OUTAGES: usize = 12;

pub(crate) fn run(programs: &Programs, dir: &Path) -> Result<Vec<String>> {
    let versions = format!("{} to {}", programs.version(Old)?, programs.version(New)?);
    log(format!("upgrading six nodes of `synod start` from {versions}"));
    let mut nodes = Nodes::found(programs, Old, Topology::Start(6), 2, dir)?;
    let addrs = nodes.processes.client_addr();
    let workload = Workload::start(programs, &addrs)?;

    let mut summary = vec![format!("versions      {versions}")];
    let result = upgrade_and_check(Operator::new(&mut nodes, &workload, addrs), dir);
    summary.extend(result.map_err(|error| nodes.explain(error))?);
    Ok(summary)
}

fn upgrade_and_check(operator: Operator<'_>, dir: &Path) -> Result<Vec<String>> {
    let set = |gid| {
        let nodes: Vec<_> = operator.nodes.processes.registry.nodes_of(Gid(gid)).collect();
        nodes.try_into().ok().context(format!("set {gid} does not have three nodes"))
    };
    let mut scenario = Scenario { first_set: set(1)?, second_set: set(2)?, operator };
    let probe = StallProbe::start(dir)?;

    scenario.phase("all nodes run the old release", |this| this.before_upgrade(dir))?;
    let spare = scenario.phase("upgrading each node", Scenario::upgrade_each_node)?;
    scenario.phase("taking a node back", |this| this.take_one_back(spare))?;
    scenario.phase("upgrading it again", Scenario::upgrade_again)?;
    scenario.phase("turning the new version on", Scenario::switch)?;
    scenario.check(probe)
}

struct Scenario<'a> {
    operator: Operator<'a>,
    /// The nodes of group 1, which also hold the registry, the shardmaster and the locks.
    first_set: [NodeId; 3],
    second_set: [NodeId; 3],
}

impl Scenario<'_> {
    /// Runs the `steps` of a phase. They must include a kill, and each kind of client must go on.
    fn phase<T>(&mut self, name: &str, steps: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        log(format!("phase: {name}"));
        let kills = self.operator.kills.len();
        let run = || {
            let result = steps(self)?;
            ensure!(self.operator.kills.len() > kills, "no node was killed");
            self.operator.wait_for_work()?;
            self.operator.wait_until_healthy()?;
            self.operator.nodes.check_no_difference_logged()?;
            Ok(result)
        };
        run().context(format!("phase `{name}`"))
    }

    /// Takes the backup with which the manual begins.
    fn before_upgrade(&mut self, dir: &Path) -> Result<()> {
        let operator = &mut self.operator;
        operator.wait_for_work()?;
        operator.wait_for_versions(1, 1)?;

        let file = dir.join("before.backup").display().to_string();
        operator.wait_for(|operator| {
            let output = operator.run(Old, &["backup", &file])?;
            // The manual says to repeat a backup that was interrupted.
            if output.status.code() == Some(EXIT_ENVIRONMENT) {
                return Ok(Poll::Pending(output.to_string()));
            }
            ensure!(output.status.success(), "{output}");
            Ok(Poll::Ready(()))
        })?;
        operator.nodes.programs.succeed(New, &["check", "backup", &file])?;
        operator.kill_leader("group 2")
    }

    /// Upgrades the second set and then the first. Returns a spare that has joined in between.
    fn upgrade_each_node(&mut self) -> Result<NodeId> {
        let operator = &mut self.operator;
        let [first, second, third] = self.second_set;
        operator.restart_from_snapshots(first, New)?;
        operator.work_as_follower(first)?;
        operator.restart(second, New)?;
        operator.work_as_follower(third)?;
        operator.restart(third, New)?;

        // The work includes a move in each direction.
        operator.wait_for_work()?;
        log("a shard has moved from the old group 1 to the new group 2, and back");

        let [first, second, third] = self.first_set;
        operator.restart_from_snapshots(first, New)?;
        let spare = operator.nodes.add()?;
        operator.start(spare, New)?;
        log(format!("node {} (new) has joined as a spare", spare.0));
        operator.work_as_follower(first)?;
        operator.kill_leader("group 1")?;
        operator.restart(second, New)?;
        operator.work_as_follower(third)?;
        operator.check_switch_is_refused(third)?;
        operator.restart(third, New)?;

        operator.wait_for_versions(1, 2)?;
        Ok(spare)
    }

    /// Takes back a node of the first set, which has a replica of each kind.
    fn take_one_back(&mut self, spare: NodeId) -> Result<()> {
        let operator = &mut self.operator;
        let [node, ..] = self.first_set;
        operator.restart_from_snapshots(node, Old)?;

        // The old replica of the registry has to apply these changes too.
        operator.succeed(New, &["node", "remove", &spare.0.to_string()])?;
        let status = operator.nodes.wait_for_exit(spare)?;
        ensure!(status.success(), "{}", operator.nodes.describe_exit(spare, status));
        log(format!("removed node {}, the spare", spare.0));

        operator.work_as_follower(node)?;
        operator.check_switch_is_refused(node)?;
        operator.kill_leader("group 1")
    }

    fn upgrade_again(&mut self) -> Result<()> {
        let [node, ..] = self.first_set;
        self.operator.restart(node, New)?;
        self.operator.wait_for_versions(1, 2)?;
        self.operator.workload.note_all_nodes_are_new();
        self.operator.kill_leader("group 2")
    }

    /// Turns the new version on, after which no node can go back or join with the old release.
    fn switch(&mut self) -> Result<()> {
        let operator = &mut self.operator;
        operator.succeed(New, &["finalize-upgrade"])?;
        operator.succeed(New, &["finalize-upgrade"]).context("a repeat must succeed too")?;
        operator.wait_for_versions(2, 2)?;
        log("cluster version 2 is on");
        operator.wait_for_work()?;
        operator.kill_leader("group 1")?;

        for [node, ..] in [self.first_set, self.second_set] {
            operator.stop(node)?;
            operator.nodes.check_old_binary_refuses(node)?;
            operator.start(node, New)?;
            log(format!("the old binary has refused the directory of node {} untouched", node.0));
        }
        self.check_old_node_cannot_join()
    }

    fn check_old_node_cannot_join(&mut self) -> Result<()> {
        let operator = &mut self.operator;
        let node = operator.nodes.add()?;
        operator.nodes.start(node, Old, &[])?;
        let status = operator.nodes.wait_for_exit(node).context("an old node is not refused")?;
        let exit = operator.nodes.describe_exit(node, status);
        let is_refused =
            status.code() == Some(EXIT_ENVIRONMENT) && exit.contains("cluster version 2");
        ensure!(is_refused, "instead of a refusal that names the version, {exit}");

        let list = operator.succeed(New, &["node", "list", "-o", "json"])?;
        ensure!(!list.contains(&operator.nodes.addr(node)), "an old node has joined: {list}");
        log("an empty node of the old release cannot join");
        Ok(())
    }

    /// Stops the clients, checks what they have seen, and returns the summary.
    fn check(self, probe: StallProbe) -> Result<Vec<String>> {
        let Operator { nodes, workload, kills, stops, followers, snapshots, .. } = self.operator;
        log("stopping the clients, and checking");
        let report = workload.stop_and_check()?;

        let stalls = probe.finish()?;
        let outages = report.accesses.outages(&[&kills[..], &stalls].concat());
        let longest = &outages[0];
        let with_kills = &report.accesses.outages(&[])[0];
        let shown = outages.iter().take(MAX_SHOWN_OUTAGES).map(|outage| format!("\n    {outage}"));
        ensure!(
            longest.length <= MAX_OUTAGE,
            "a key was unavailable for more than {MAX_OUTAGE:?}, outside the kills ({}) and the stalls of \
             the machine ({}); the longest waits:{}",
            describe_periods(&kills),
            describe_periods(&stalls),
            shown.collect::<String>()
        );

        block_on(async {
            let connections = cluster::connect(&nodes.processes, net::random_nonce());
            cluster::check_replicas_equal(&connections).await
        })?;
        nodes.check_no_difference_logged()?;
        nodes.check_alive()?;

        let followed = |release: Release| followers[&release].len();
        let mut summary = vec![
            format!("faults        {stops} stops by SIGTERM, {} kills of a leader", kills.len()),
            format!(
                "leaders       old ones with a new follower in {} groups, the reverse in {}",
                followed(New),
                followed(Old)
            ),
            format!(
                "snapshots     {} from old to new, {} from new to old; all replicas are equal",
                snapshots[&New], snapshots[&Old]
            ),
            format!("stalls        of the machine: {}", describe_periods(&stalls)),
            format!("longest gap   {longest} outside the kills and stalls"),
            format!("              {with_kills} with them"),
        ];
        summary.extend(report.summary);
        Ok(summary)
    }
}
