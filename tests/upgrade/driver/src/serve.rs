//! Three replicas of `synod serve kvpaxos` are upgraded one at a time, and then raise their version.

use std::path::Path;

use anyhow::{Result, ensure};
use process_cluster::{Topology, cluster};
use protocol::NodeId;

use crate::{
    nodes::Nodes,
    programs::{
        Programs,
        Release::{self, New, Old},
    },
    status::Status,
    wait::{Poll, block_on, log, wait_for},
};

const KEY: &str = "steps";

pub(crate) fn run(programs: &Programs, dir: &Path) -> Result<Vec<String>> {
    log("upgrading three replicas of `synod serve kvpaxos`");
    let nodes = Nodes::found(programs, Old, Topology::Kv, 1, dir)?;
    let addrs = nodes.processes.client_addr();
    let mut group = Group { nodes, addrs, value: String::new(), appends: 0 };
    group.upgrade().map_err(|error| group.nodes.explain(error))?;

    let appends = group.appends;
    Ok(vec![format!(
        "serve         three replicas upgraded and raised, with {appends} appends kept"
    )])
}

struct Group {
    nodes: Nodes,
    addrs: String,
    /// The value that [`KEY`] must have.
    value: String,
    appends: usize,
}

impl Group {
    fn upgrade(&mut self) -> Result<()> {
        let all = self.nodes.processes.running();
        for node in &all {
            self.stop(*node)?;
            self.start(*node, New, &[])?;
        }
        // Without the option, the new binary has left the directory as the old one can read it.
        for release in [Old, New] {
            self.stop(all[0])?;
            self.start(all[0], release, &[])?;
        }
        log("each replica runs the new binary, and one has been back");

        for node in &all {
            self.stop(*node)?;
            self.start(*node, New, &["--cluster-version", "2"])?;
        }
        for node in &all {
            self.stop(*node)?;
            self.nodes.check_old_binary_refuses(*node)?;
            // The directory keeps the version, so the option is needed only once.
            self.start(*node, New, &[])?;
        }
        log("with cluster version 2, the old binary has refused each directory untouched");

        block_on(async {
            let connections = cluster::connect(&self.nodes.processes, net::random_nonce());
            cluster::check_replicas_equal(&connections).await
        })?;
        self.nodes.check_no_difference_logged()?;
        self.nodes.check_alive()
    }

    /// Stops a replica, and lets the other two serve alone.
    fn stop(&mut self, node: NodeId) -> Result<()> {
        self.nodes.terminate(node)?;
        self.append_and_read()
    }

    /// Starts a replica, and waits until it has caught up.
    fn start(&mut self, node: NodeId, release: Release, flags: &[&str]) -> Result<()> {
        self.nodes.start(node, release, flags)?;
        wait_for(|| {
            self.nodes.check_alive()?;
            let Status { replicas, verdict } = Status::ask(&self.nodes.programs, New, &self.addrs)?;
            let is_level = replicas.iter().all(|replica| replica.applied == replicas[0].applied);
            if verdict.state != "healthy" || !is_level {
                let summary = verdict.summary;
                return Ok(Poll::Pending(format!("node {} has not caught up: {summary}", node.0)));
            }
            Ok(Poll::Ready(()))
        })
    }

    /// Appends with the binary of each release, and reads the result with the other.
    fn append_and_read(&mut self) -> Result<()> {
        let connection = ["--addr", &self.addrs, "--timeout", "20s"];
        for release in Release::BOTH {
            self.appends += 1;
            let tail = format!("{};", self.appends);
            let programs = &self.nodes.programs;
            programs.succeed(release, &[&["append", KEY, &tail][..], &connection].concat())?;
            self.value += &tail;

            let read =
                programs.succeed(release.other(), &[&["get", KEY][..], &connection].concat())?;
            ensure!(read.trim_end() == self.value, "read {read:?}, and not {:?}", self.value);
        }
        Ok(())
    }
}
