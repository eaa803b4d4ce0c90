//! The nodes of a scenario, each of which runs one of the two releases.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::ExitStatus,
    time::SystemTime,
};

use anyhow::{Context, Result, bail, ensure};
use process_cluster::{Processes, REPLICAS, Topology, cluster, free_addresses};
use protocol::NodeId;
use rustix::process::{Pid, Signal, kill_process};

use crate::{
    programs::{EXIT_ENVIRONMENT, Programs, Release},
    wait::{Poll, block_on, wait_for},
};

/// The usual log lines of a node, and those about snapshots and leaders.
const LOG_FILTER: &str = "info,tarpc=off,net::peers=error";
/// The number of lines that an error quotes from the log of a node.
const QUOTED_LINES: usize = 3;

/// Real processes. They end when this value is dropped, or when this process dies.
pub(crate) struct Nodes {
    pub(crate) processes: Processes,
    pub(crate) programs: Programs,
    /// The release that each node has last run.
    releases: BTreeMap<NodeId, Release>,
}

impl Nodes {
    /// Founds a store of `release`, and waits until its `groups` serve.
    pub(crate) fn found(
        programs: &Programs,
        release: Release,
        topology: Topology,
        groups: u32,
        dir: &Path,
    ) -> Result<Self> {
        let mut processes = Processes::with_topology(topology, dir, REPLICAS)?
            .with_program(&programs.path(release, "synod"));
        processes.variables.push(("SYNOD_LOG", LOG_FILTER.to_owned()));
        block_on(cluster::start(&mut processes, groups, None))?;

        let releases = processes.running().into_iter().map(|node| (node, release)).collect();
        Ok(Self { processes, programs: programs.clone(), releases })
    }

    pub(crate) fn release(&self, node: NodeId) -> Release {
        self.releases[&node]
    }

    pub(crate) fn addr(&self, node: NodeId) -> String {
        self.processes.addr(node).to_string()
    }

    /// Reserves an address for a further node, which will get the next id if it joins.
    pub(crate) fn add(&mut self) -> Result<NodeId> {
        let node = NodeId(self.releases.keys().last().map_or(0, |last| last.0) + 1);
        self.processes.peers.0.extend(free_addresses([node.0])?.0);
        Ok(node)
    }

    /// Starts a node with the binary of `release`, and with further `flags`.
    pub(crate) fn start(&mut self, node: NodeId, release: Release, flags: &[&str]) -> Result<()> {
        self.releases.insert(node, release);
        Ok(self.processes.start_with(node, &self.programs.path(release, "synod"), flags)?)
    }

    /// Stops a node with SIGTERM, after which it must exit with 0.
    pub(crate) fn terminate(&mut self, node: NodeId) -> Result<()> {
        // This also keeps the signal from going to a process id that the system has given away.
        self.check_alive()?;
        let pid = self.processes.pid(node).and_then(|pid| Pid::from_raw(pid.cast_signed()));
        kill_process(pid.context("the node does not run")?, Signal::TERM)?;

        let status = self.wait_for_exit(node)?;
        ensure!(status.success(), "after SIGTERM, {}", self.describe_exit(node, status));
        Ok(())
    }

    /// Stops a node with SIGKILL.
    pub(crate) fn kill(&mut self, node: NodeId) -> Result<()> {
        self.check_alive()?;
        Ok(self.processes.kill(node)?)
    }

    /// Waits until a node that is meant to exit has done so.
    pub(crate) fn wait_for_exit(&mut self, node: NodeId) -> Result<ExitStatus> {
        let status = wait_for(|| match self.processes.exit_status(node) {
            Some(status) => Ok(Poll::Ready(status)),
            None => Ok(Poll::Pending(format!("node {} still runs:{}", node.0, self.quote(node)))),
        })?;
        // The process has ended, so this only takes it off the list of running nodes.
        self.processes.kill(node)?;
        Ok(status)
    }

    /// Fails if a node has exited by itself.
    pub(crate) fn check_alive(&mut self) -> Result<()> {
        for node in self.processes.running() {
            if let Some(status) = self.processes.exit_status(node) {
                bail!("without a signal, {}", self.describe_exit(node, status));
            }
        }
        Ok(())
    }

    /// Puts the exit of a node before the `error` of a scenario, of which it is the likely cause.
    pub(crate) fn explain(&mut self, error: anyhow::Error) -> anyhow::Error {
        match self.check_alive() {
            Err(exit) if exit.to_string() != error.root_cause().to_string() => {
                error.context(format!("{exit}\nand then"))
            }
            _ => error,
        }
    }

    pub(crate) fn describe_exit(&self, node: NodeId, status: ExitStatus) -> String {
        let release = self.release(node);
        format!("node {} ({release}) has ended with {status}:{}", node.0, self.quote(node))
    }

    /// Returns the end of a node's log, with a line break before each line.
    fn quote(&self, node: NodeId) -> String {
        let log = self.processes.log(node);
        let lines: Vec<_> = log.lines().collect();
        let last = &lines[lines.len().saturating_sub(QUOTED_LINES)..];
        last.iter().map(|line| format!("\n    {line}")).collect()
    }

    /// Fails if a replica has ever logged that its hashes differ from those of another.
    ///
    /// The status does not suffice, because it forgets a difference at a restart or a snapshot.
    pub(crate) fn check_no_difference_logged(&self) -> Result<()> {
        for node in self.releases.keys() {
            let log = self.processes.log(*node);
            if let Some(line) = log.lines().find(|line| line.contains(" have different ")) {
                bail!("node {} has logged: {line}", node.0);
            }
        }
        Ok(())
    }

    /// Checks that the old binary refuses the directory of a stopped node, and changes nothing in it.
    pub(crate) fn check_old_binary_refuses(&mut self, node: NodeId) -> Result<()> {
        let dir = self.processes.data_dir(node);
        let before = files_in(&dir)?;
        self.start(node, Release::Old, &[])?;
        let status = self.wait_for_exit(node).context("the old binary accepts a new directory")?;

        let is_refused = status.code() == Some(EXIT_ENVIRONMENT)
            && self.quote(node).contains("use the version that wrote it");
        ensure!(is_refused, "instead of a refusal, {}", self.describe_exit(node, status));
        ensure!(files_in(&dir)? == before, "the old binary has changed {}", dir.display());
        Ok(())
    }
}

#[derive(PartialEq)]
struct FileState {
    modified: SystemTime,
    contents: Vec<u8>,
}

/// Reads all files in `dir` and below it.
fn files_in(dir: &Path) -> Result<BTreeMap<PathBuf, FileState>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(files_in(&path)?);
        } else {
            let modified = path.metadata()?.modified()?;
            let contents = fs::read(&path)?;
            files.insert(path, FileState { modified, contents });
        }
    }
    Ok(files)
}
