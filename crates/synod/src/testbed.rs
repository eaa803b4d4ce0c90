//! Runs a local cluster of real processes, injects faults, and checks the recorded client history.
//!
//! `synod demo` and `synod chaos` differ only in the faults that they inject into a [`Testbed`].

pub(crate) mod bank;
pub mod cluster;
pub mod measure;
pub mod processes;
pub mod proxy;
mod recorder;
pub mod verdict;
mod workload;

use std::{
    fmt::Display,
    ops::Range,
    path::Path,
    pin::Pin,
    rc::Rc,
    time::{Duration, Instant, SystemTime},
};

use anyhow::Context;
use bytes::Bytes;
use histcheck::MarkKind;
use processes::{Processes, REPLICAS, Topology};
use protocol::{Gid, NodeId};
use tokio::signal::unix::{SignalKind, signal};

use crate::{
    error::{CliError, Exit},
    flags::{StoreKind, TestbedFlags},
    output_file::OutputFile,
    store::{Client, Connections},
};

pub use recorder::{Recorder, RecordingClient};
pub use workload::Workload;

/// The number of groups that a sharded testbed hosts.
pub(crate) const GROUPS: u32 = 4;

/// Creates an error with the exit code of a failed check.
pub fn check_failed(message: impl Display) -> CliError {
    CliError::new(Exit::CheckFailed, message)
}

/// Runs `work` in a `LocalSet` with a directory for its nodes, until it ends or a signal arrives.
///
/// Without `dir` the directory is temporary, and is kept only if `work` fails.
pub async fn supervise(
    dir: Option<&Path>,
    work: impl AsyncFnOnce(&Path) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut temporary = None;
    let dir = match dir {
        Some(dir) => dir.to_owned(),
        None => temporary.insert(tempfile::TempDir::with_prefix("synod-")?).path().to_owned(),
    };
    if !crate::data_dir::exists(&dir)? {
        std::fs::create_dir_all(&dir).context(format!("cannot create {}", dir.display()))?;
    }
    let has_files = || dir.read_dir().is_ok_and(|mut files| files.next().is_some());
    if has_files() {
        let message = format!("{} is not empty: choose another directory", dir.display());
        return Err(CliError::new(Exit::Environment, message));
    }
    let work: Pin<Box<dyn Future<Output = _>>> = Box::pin(work(&dir));
    let local = tokio::task::LocalSet::new();
    let interrupted = |exit| Err(CliError::new(exit, "interrupted"));
    let result = tokio::select! {
        // Ctrl-C also stops the nodes. Check signals first, so that this is not reported as a
        // crash.
        biased;
        _ = interrupt.recv() => return interrupted(Exit::Interrupted),
        _ = terminate.recv() => return interrupted(Exit::Terminated),
        _ = hangup.recv() => return interrupted(Exit::HungUp),
        result = local.run_until(work) => result,
    };
    if result.as_ref().is_err_and(|error| error.exit != Exit::Ok) && has_files() {
        let _ = temporary.map(tempfile::TempDir::keep);
        eprintln!("the nodes' logs and data are in {}", dir.display());
    }
    result
}

/// A cluster under test, and the faults that were injected so far.
pub struct Testbed {
    pub(crate) nodes: Processes,
    pub(crate) connections: Connections,
    pub(crate) recorder: Rc<Recorder>,
    pub(crate) seed: u64,
    pub(crate) bank: Option<bank::Bank>,
    /// The number of completed shard moves.
    pub(crate) moves: usize,
    flags: TestbedFlags,
    history: Option<OutputFile>,
    kills: usize,
    /// The time from each kill of a leader until its group answered again.
    failovers: Vec<Duration>,
    /// The periods in which the injected faults were more than the store can tolerate.
    expected_outages: Vec<Range<u64>>,
}

impl Testbed {
    /// Configures a cluster in `dir` without starting it. `can_partition` adds a network proxy.
    pub(crate) fn new(
        store: StoreKind,
        flags: &TestbedFlags,
        dir: &Path,
        can_partition: bool,
    ) -> Result<Self, CliError> {
        let history = flags.history.as_deref().map(OutputFile::open_beside_verdict).transpose()?;
        let (topology, roles) = match store {
            StoreKind::Kv => (Topology::Kv, "3 replicas"),
            StoreKind::Pb => {
                (Topology::PrimaryBackup { durable: true }, "a view service and 3 servers")
            }
            StoreKind::Shard => {
                // Groups 1 and 2 share three nodes. The other two groups have three nodes each.
                let replica_sets = vec![vec![1, 2], vec![3], vec![GROUPS]];
                (Topology::Sharded(replica_sets), "3 shardmaster nodes and 9 shard nodes")
            }
        };
        let clock = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let seed = flags.seed.unwrap_or(clock.subsec_micros().into());
        let recorder = Recorder::new();
        recorder.log(&format!("seed {seed}, {roles}, each a process, data in {}", dir.display()));
        let mut nodes = Processes::with_topology(topology, dir, REPLICAS)?;
        if can_partition {
            nodes.use_proxy(Duration::ZERO)?;
        }
        let connections = cluster::connect(&nodes, seed);
        let flags = flags.clone();
        Ok(Self {
            nodes,
            connections,
            recorder,
            seed,
            bank: None,
            moves: 0,
            flags,
            history,
            kills: 0,
            failovers: Vec::new(),
            expected_outages: Vec::new(),
        })
    }

    /// Starts the nodes and clients. For a sharded store, `groups` is the number of groups that
    /// join and `accounts` is the number of bank accounts. Other stores ignore both.
    pub(crate) async fn start(&mut self, groups: u32, accounts: u64) -> Result<Workload, CliError> {
        let recorder = &self.recorder;
        let clients = u64::from(self.flags.clients);
        recorder.log(&cluster::start(&mut self.nodes, groups, None).await?);
        if let Connections::Shard(store) = &self.connections {
            let txn_clients = clients.div_ceil(2);
            self.bank =
                Some(bank::Bank::start(recorder, store, self.seed, accounts, txn_clients).await?);
            recorder.log(&format!(
                "{txn_clients} clients transfer money between {accounts} accounts; an auditor \
                     checks the total"
            ));
        }
        recorder.log(&format!("{clients} clients read and write single keys"));
        Ok(Workload::start(recorder, &self.connections, self.seed, clients))
    }

    /// Waits for a leader or primary other than `except`. Only a sharded store uses `gid`.
    pub(crate) async fn wait_for_leader(
        &self,
        gid: Gid,
        except: Option<NodeId>,
    ) -> Result<NodeId, CliError> {
        match &self.connections {
            Connections::Kv(group) => cluster::wait_for_leader(group, except).await,
            Connections::Pb(store) => {
                Ok(cluster::wait_for_healthy_view(store, except).await?.primary)
            }
            Connections::Shard(store) => {
                cluster::wait_for_leader(
                    &store.group(gid, &cluster::shard_map(store).await?),
                    except,
                )
                .await
            }
        }
    }

    /// Kills nodes with SIGKILL; `role` describes them in the progress line. Fails if one has
    /// already exited on its own.
    pub(crate) fn kill(&mut self, nodes: &[NodeId], role: &str) -> Result<(), CliError> {
        self.recorder.mark(MarkKind::Kill, format!("killed {}, {role}", node_names(nodes)));
        for node in nodes {
            if let Some(status) = self.nodes.exit_status(*node) {
                return Err(check_failed(format!("node {} exited with {status}", node.0)));
            }
            self.nodes.kill(*node)?;
            self.kills += 1;
        }
        Ok(())
    }

    /// Kills a leader or primary, and measures the time until its group answers a read again.
    pub(crate) async fn kill_leader(&mut self, gid: Gid) -> Result<NodeId, CliError> {
        cluster::wait_until_up(&mut self.nodes).await?;
        let mut keys = (0..u16::MAX).map(|number| Bytes::from(format!("probe/{number}")));
        let (key, role) = match &self.connections {
            Connections::Kv(_) => (keys.next(), "the leader".to_owned()),
            Connections::Pb(_) => (keys.next(), "the primary".to_owned()),
            Connections::Shard(store) => {
                let map = cluster::shard_map(store).await?;
                let key = keys.find(|key| map.owner(map.shard_of(key)) == gid);
                (key, format!("the leader of {gid}"))
            }
        };
        let key = key.ok_or_else(|| check_failed(format!("{gid} has no shard")))?;
        // With one seed for all kills, the probe would retry at the same moments each time.
        let seed = self.seed ^ self.kills as u64;
        let mut probe = Client::new(&self.connections, seed, cluster::TIMEOUT);
        probe.get(key.clone()).await?;
        let leader = self.wait_for_leader(gid, None).await?;
        let killed_at = Instant::now();
        self.kill(&[leader], &role)?;
        probe.get(key).await.map_err(|error| check_failed(format!("no failover: {error}")))?;
        let elapsed = killed_at.elapsed();
        self.failovers.push(elapsed);
        let new_leader = self.wait_for_leader(gid, Some(leader)).await?.0;
        let text =
            format!("node {new_leader} took over and answered after {} ms", elapsed.as_millis());
        self.recorder.mark(MarkKind::Leader, text);
        Ok(leader)
    }

    /// Exempts the time from `start` until now from the availability check.
    pub(crate) fn excuse_outage_since(&mut self, start: u64) {
        self.expected_outages.push(start..self.recorder.now());
    }

    /// Kills nodes that the store cannot do without, and restarts them after `downtime`.
    pub(crate) async fn cause_outage(
        &mut self,
        nodes: &[NodeId],
        role: &str,
        downtime: Duration,
    ) -> Result<(), CliError> {
        let start = self.recorder.now();
        self.kill(nodes, role)?;
        tokio::time::sleep(downtime).await;
        self.restart(nodes).await?;
        self.excuse_outage_since(start);
        Ok(())
    }

    /// Restarts killed nodes and waits until they listen.
    pub(crate) async fn restart(&mut self, nodes: &[NodeId]) -> Result<(), CliError> {
        nodes.iter().try_for_each(|node| self.nodes.start(*node))?;
        cluster::wait_until_up(&mut self.nodes).await?;
        self.recorder.end_mark(&format!("killed {},", node_names(nodes)));
        self.recorder.mark(MarkKind::Restart, format!("restarted {}", node_names(nodes)));
        Ok(())
    }
}

fn node_names(nodes: &[NodeId]) -> String {
    nodes.iter().map(|node| format!("node {}", node.0)).collect::<Vec<_>>().join(" and ")
}
