//! The steps that an operator takes on a store of `synod start`, while its clients work.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use anyhow::{Context, Result, ensure};
use cluster::registry::GroupId;
use protocol::{Gid, NodeId};
use serde_json::Value;

use crate::{
    nodes::Nodes,
    programs::{EXIT_REFUSED, Output, Release},
    snapshots,
    status::Status,
    wait::{Poll, log, now, wait_for},
    workload::Workload,
};

/// The group whose log does not grow with the clients' work.
const REGISTRY: &str = "registry";

/// A store under load, and what has happened to it so far.
pub(crate) struct Operator<'a> {
    pub(crate) nodes: &'a mut Nodes,
    pub(crate) workload: &'a Workload,
    /// The value of `--addr`.
    pub(crate) addrs: String,
    /// For each SIGKILL, the time until all groups had leaders again.
    pub(crate) kills: Vec<Range<u64>>,
    /// The number of stops by SIGTERM.
    pub(crate) stops: usize,
    /// For each release, the groups in which a replica of it has followed a leader of the other.
    pub(crate) followers: BTreeMap<Release, BTreeSet<String>>,
    /// For each release, the number of snapshots of the other release that it has installed.
    pub(crate) snapshots: BTreeMap<Release, usize>,
}

impl<'a> Operator<'a> {
    pub(crate) fn new(nodes: &'a mut Nodes, workload: &'a Workload, addrs: String) -> Self {
        Self {
            nodes,
            workload,
            addrs,
            kills: Vec::new(),
            stops: 0,
            followers: BTreeMap::new(),
            snapshots: BTreeMap::new(),
        }
    }

    /// Like [`wait_for`], but also ends as soon as a node has exited or a client has failed.
    pub(crate) fn wait_for<T>(
        &mut self,
        mut poll: impl FnMut(&mut Self) -> Result<Poll<T>>,
    ) -> Result<T> {
        wait_for(|| {
            self.nodes.check_alive()?;
            self.workload.check_running()?;
            poll(self)
        })
    }

    /// Runs a client command of `release` against the store.
    pub(crate) fn run(&self, release: Release, command: &[&str]) -> Result<Output> {
        self.nodes.programs.run(release, &[command, &["--addr", &self.addrs]].concat())
    }

    /// Like [`run`](Self::run), for a command that must succeed.
    pub(crate) fn succeed(&self, release: Release, command: &[&str]) -> Result<String> {
        self.nodes.programs.succeed(release, &[command, &["--addr", &self.addrs]].concat())
    }

    pub(crate) fn status(&self) -> Result<Status> {
        Status::ask(&self.nodes.programs, Release::New, &self.addrs)
    }

    /// Waits until each kind of client, of each release, has done further work.
    pub(crate) fn wait_for_work(&mut self) -> Result<()> {
        let before = self.workload.progress();
        self.wait_for(|this| match this.workload.progress().idle_since(&before) {
            Some(idle) => Ok(Poll::Pending(format!("{idle} has not done its work"))),
            None => Ok(Poll::Ready(())),
        })
    }

    /// Waits until the `status` of both releases says *healthy*.
    pub(crate) fn wait_until_healthy(&mut self) -> Result<()> {
        for release in Release::BOTH {
            self.wait_for(|this| {
                let verdict = Status::ask(&this.nodes.programs, release, &this.addrs)?.verdict;
                if verdict.state != "healthy" {
                    let summary = verdict.summary;
                    return Ok(Poll::Pending(format!("the {release} `status` says: {summary}")));
                }
                Ok(Poll::Ready(()))
            })?;
        }
        Ok(())
    }

    /// Waits until `status` reports these two versions.
    pub(crate) fn wait_for_versions(&mut self, cluster: u32, ready: u32) -> Result<()> {
        self.wait_for(|this| {
            let verdict = this.status()?.verdict;
            let found = (verdict.cluster_version, verdict.ready_version);
            if found != (Some(cluster), Some(ready)) {
                let reason = format!("the versions are {found:?}, and not ({cluster}, {ready})");
                return Ok(Poll::Pending(reason));
            }
            Ok(Poll::Ready(()))
        })
    }

    /// Stops a node as the manual says: with SIGTERM, once that is safe.
    pub(crate) fn stop(&mut self, node: NodeId) -> Result<()> {
        let addr = self.nodes.addr(node);
        self.succeed(self.nodes.release(node), &["node", "safe-to-stop", &addr, "--wait", "50s"])?;
        self.stops += 1;
        self.nodes.terminate(node)
    }

    /// Starts a node, and waits until `node list` shows that it is up and runs `release`.
    pub(crate) fn start(&mut self, node: NodeId, release: Release) -> Result<()> {
        let version = self.nodes.programs.version(release)?;
        self.nodes.start(node, release, &[])?;
        self.wait_for(|this| {
            let list = this.run(release, &["node", "list", "-o", "json"])?;
            for line in list.stdout.lines() {
                let row: Value = serde_json::from_str(line)?;
                let is_up = row["state"] == "up" || row["state"] == "spare";
                if row["node"] == node.0 && row["version"] == version && is_up {
                    return Ok(Poll::Ready(()));
                }
            }
            Ok(Poll::Pending(format!("node {} is not up with {version}: {list}", node.0)))
        })?;

        // After a quick restart, that list may still describe the previous process.
        if self.set_of(node).is_ok() {
            self.wait_for_replicas(node)?;
        }
        Ok(())
    }

    /// Restarts a node with the binary of `release`.
    pub(crate) fn restart(&mut self, node: NodeId, release: Release) -> Result<()> {
        self.stop(node)?;
        self.start(node, release)?;
        log(format!("restarted node {} with the {release} binary", node.0));
        Ok(())
    }

    /// Restarts a node with the release that no other node of its set runs. The node stays away for so
    /// long that it needs a snapshot of its group.
    ///
    /// Only a group of keys gets far enough ahead. But each replica starts from a snapshot that the
    /// node's previous binary has written, and those are the bytes that a peer would send.
    pub(crate) fn restart_from_snapshots(&mut self, node: NodeId, release: Release) -> Result<()> {
        let peers = self.peers_of_other_release(node, release)?;
        let gid = self.set_of(node)?;
        let group = format!("group {}", gid.0);
        self.take_snapshots(node)?;
        self.stop(node)?;

        // The stopped node has got no further than the peer that is ahead.
        let mut position = 0;
        for peer in &peers {
            let status = self.wait_for_replicas(*peer)?;
            position =
                status.of_group(&group).map(|replica| replica.applied).fold(position, u64::max);
        }
        snapshots::fill_log(&self.addrs, gid)?;
        for peer in peers {
            self.drop_log(peer, &group, position)?;
        }

        let line = format!("installed a snapshot group={}", gid.0);
        let installed = |this: &Self| this.nodes.processes.log(node).matches(&line).count();
        let before = installed(self);
        self.start(node, release)?;
        self.wait_for(|this| {
            if installed(this) == before {
                return Ok(Poll::Pending(format!("node {} has installed no snapshot", node.0)));
            }
            Ok(Poll::Ready(()))
        })?;

        *self.snapshots.entry(release).or_default() += 1;
        let source = release.other();
        log(format!(
            "restarted node {} with the {release} binary, which got {group}'s {source} snapshot",
            node.0
        ));
        Ok(())
    }

    fn set_of(&self, node: NodeId) -> Result<Gid> {
        self.nodes.processes.registry.set_of(node).context(format!("node {} is a spare", node.0))
    }

    /// Returns the other nodes of a node's set. Fails if one of them runs `release`.
    fn peers_of_other_release(&self, node: NodeId, release: Release) -> Result<Vec<NodeId>> {
        let registry = &self.nodes.processes.registry;
        let set = self.set_of(node)?;
        let peers: Vec<_> = registry.nodes_of(set).filter(|peer| *peer != node).collect();
        let is_alone = peers.iter().all(|peer| self.nodes.release(*peer) != release);
        ensure!(is_alone, "node {} is not the only {release} node of its set", node.0);
        Ok(peers)
    }

    /// Returns a status in which all replicas of a node have answered.
    fn wait_for_replicas(&mut self, node: NodeId) -> Result<Status> {
        let count = GroupId::of_set(self.set_of(node)?).count();
        self.wait_for(|this| {
            let status = this.status()?;
            if status.on_node(node).count() < count {
                return Ok(Poll::Pending(format!("a replica of node {} does not answer", node.0)));
            }
            Ok(Poll::Ready(status))
        })
    }

    fn take_snapshots(&mut self, node: NodeId) -> Result<()> {
        for replica in self.wait_for_replicas(node)?.on_node(node) {
            self.wait_for(|this| {
                if !snapshots::request(replica, this.nodes.processes.addr(node))? {
                    let group = &replica.group;
                    return Ok(Poll::Pending(format!(
                        "node {} has no snapshot of {group}",
                        node.0
                    )));
                }
                Ok(Poll::Ready(()))
            })?;
        }
        Ok(())
    }

    /// Makes a node drop the log of `group` up to an index beyond `position`.
    fn drop_log(&mut self, node: NodeId, group: &str, position: u64) -> Result<()> {
        self.wait_for(|this| {
            let status = this.wait_for_replicas(node)?;
            let replica = status.on_node(node).find(|replica| replica.group == group);
            let replica = replica.context(format!("node {} is not in {group}", node.0))?;
            if replica.floor > position {
                return Ok(Poll::Ready(()));
            }
            snapshots::request(replica, this.nodes.processes.addr(node))?;
            Ok(Poll::Pending(format!("node {} keeps the log of {group}", node.0)))
        })
    }

    /// Lets the clients work while a node, the only one of its release in its set, leads no group.
    /// So each of its replicas applies commands that the other release has proposed.
    pub(crate) fn work_as_follower(&mut self, node: NodeId) -> Result<()> {
        let release = self.nodes.release(node);
        let peers = self.peers_of_other_release(node, release)?;
        let groups = self.wait_for(|this| {
            let before = this.wait_for_replicas(node)?;
            if before.on_node(node).any(|replica| replica.is_leader) {
                this.restart(node, release)?;
                return Ok(Poll::Pending(format!("node {} leads again and again", node.0)));
            }

            this.wait_for_work()?;
            let after = this.wait_for_replicas(node)?;
            for (first, last) in before.on_node(node).zip(after.on_node(node)) {
                let has_followed = first.leader == last.leader
                    && last.leader.is_some_and(|leader| peers.contains(&leader))
                    && (last.applied > first.applied || last.group == REGISTRY);
                if !has_followed {
                    let group = &last.group;
                    return Ok(Poll::Pending(format!(
                        "node {} follows no leader of {group}",
                        node.0
                    )));
                }
            }
            Ok(Poll::Ready(
                after.on_node(node).map(|replica| replica.group.clone()).collect::<Vec<_>>(),
            ))
        })?;

        let leaders = release.other();
        log(format!(
            "node {} ({release}) has followed {leaders} leaders in {}",
            node.0,
            groups.join(", ")
        ));
        self.followers.entry(release).or_default().extend(groups);
        Ok(())
    }

    /// Kills the leader of a group with SIGKILL, and starts it again once it has been replaced.
    pub(crate) fn kill_leader(&mut self, group: &str) -> Result<()> {
        // With one replica still catching up, the kill would be more than the group tolerates.
        self.wait_until_healthy()?;
        let (leader, status) = self.wait_for(|this| {
            let status = this.status()?;
            match status.leader(group) {
                Some(leader) => Ok(Poll::Ready((leader, status))),
                None => Ok(Poll::Pending(format!("{group} has no leader"))),
            }
        })?;

        let killed_at = now();
        self.nodes.kill(leader)?;
        self.wait_for(|this| {
            let now = this.status()?;
            match status.on_node(leader).find(|replica| now.leader(&replica.group).is_none()) {
                Some(replica) => Ok(Poll::Pending(format!("{} has no leader", replica.group))),
                None => Ok(Poll::Ready(())),
            }
        })?;
        self.kills.push(killed_at..now());

        let release = self.nodes.release(leader);
        self.start(leader, release)?;
        log(format!("killed and restarted node {} ({release}), the leader of {group}", leader.0));
        Ok(())
    }

    /// Checks that `finalize-upgrade` is refused because of the one node that runs the old release.
    pub(crate) fn check_switch_is_refused(&mut self, old_node: NodeId) -> Result<()> {
        // The command waits for its whole timeout, in case the node is about to report an upgrade.
        let output = self.run(Release::New, &["finalize-upgrade", "--timeout", "2s"])?;
        let is_refused = output.status.code() == Some(EXIT_REFUSED)
            && output.stderr.contains(&format!("node {}", old_node.0));
        ensure!(is_refused, "node {} runs the old release, but {output}", old_node.0);
        log(format!("`finalize-upgrade` is refused: {}", output.stderr.trim_end()));
        self.wait_for_versions(1, 1)
    }
}
