//! A test run on real processes: recorded clients, injected faults, and a verdict.
//!
//! `synod demo` and `synod chaos` differ only in the faults that they inject into a [`Testbed`].

pub(crate) mod bank;
pub mod cluster;
pub mod proxy;
mod recorder;
pub mod verdict;
mod workload;

use std::{
    fmt::Display,
    path::Path,
    pin::Pin,
    rc::Rc,
    time::{Duration, Instant, SystemTime},
};

use bytes::Bytes;
use histcheck::MarkKind;
use protocol::{Gid, NodeId};
pub use recorder::{Recorder, Witness};
use tokio::signal::unix::{SignalKind, signal};
pub use workload::Workload;

use crate::{
    cli::{RunFlags, StoreKind},
    failure::{Exit, Failure},
    processes::{Processes, REPLICAS, Topology},
    store::{Client, Connections},
};

/// The groups of a sharded store for which a testbed has nodes.
pub(crate) const GROUPS: u32 = 4;

/// A failure with the exit code of a failed check.
pub fn failed(why: impl Display) -> Failure {
    Failure::new(Exit::Failed, why)
}

/// Runs `work` in a `LocalSet` with a directory for its nodes, until it ends or a signal arrives.
///
/// Without `dir` the directory is temporary, and is kept only if `work` fails.
pub async fn supervise(
    dir: Option<&Path>,
    work: impl AsyncFnOnce(&Path) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut temporary = None;
    let dir = match dir {
        Some(dir) => dir.to_owned(),
        None => temporary.insert(tempfile::TempDir::with_prefix("synod-")?).path().to_owned(),
    };
    std::fs::create_dir_all(&dir)?;
    let is_used = || dir.read_dir().is_ok_and(|mut files| files.next().is_some());
    if is_used() {
        let why = format!("{} is not empty: name a new directory", dir.display());
        return Err(Failure::new(Exit::Environment, why));
    }
    let work: Pin<Box<dyn Future<Output = _>>> = Box::pin(work(&dir));
    let local = tokio::task::LocalSet::new();
    let interrupted = |exit| Err(Failure::new(exit, "interrupted"));
    let result = tokio::select! {
        // Ctrl-C also reaches the nodes, whose end must not count as a failure.
        biased;
        _ = interrupt.recv() => return interrupted(Exit::Interrupted),
        _ = terminate.recv() => return interrupted(Exit::Terminated),
        _ = hangup.recv() => return interrupted(Exit::HungUp),
        result = local.run_until(work) => result,
    };
    if result.as_ref().is_err_and(|failure| failure.exit != Exit::Ok) && is_used() {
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
    pub(crate) moves: usize,
    flags: RunFlags,
    kills: usize,
    /// The time from each kill of a leader until its group answered again.
    failovers: Vec<Duration>,
}

impl Testbed {
    /// Plans a cluster in `dir`. Partitions need a proxy.
    pub(crate) fn new(
        store: StoreKind,
        flags: &RunFlags,
        dir: &Path,
        has_proxy: bool,
    ) -> Result<Self, Failure> {
        let (topology, roles) = match store {
            StoreKind::Kv => (Topology::Kv, "3 replicas"),
            StoreKind::Pb => (Topology::Pair { durable: true }, "a view service and 3 servers"),
            StoreKind::Shard => {
                let sets = vec![vec![1, 2], vec![3], vec![GROUPS]];
                (Topology::Sharded(sets), "a shardmaster of 3 and 9 nodes for groups")
            }
        };
        let clock = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let (seed, recorder) =
            (flags.seed.unwrap_or(clock.subsec_micros().into()), Recorder::new());
        recorder.say(&format!("seed {seed}, {roles}, each a process, data in {}", dir.display()));
        let mut nodes = Processes::of(topology, dir, REPLICAS, 1)?;
        if has_proxy {
            nodes.use_proxy(Duration::ZERO)?;
        }
        let (connections, flags) = (cluster::connect(&nodes, seed), flags.clone());
        let failovers = Vec::new();
        Ok(Self {
            nodes,
            connections,
            recorder,
            seed,
            bank: None,
            moves: 0,
            flags,
            kills: 0,
            failovers,
        })
    }

    /// Starts nodes and clients. A sharded store gets `groups` groups and a bank with `accounts`.
    pub(crate) async fn start(&mut self, groups: u32, accounts: u64) -> Result<Workload, Failure> {
        let (recorder, clients) = (&self.recorder, u64::from(self.flags.clients));
        recorder.say(&cluster::start(&mut self.nodes, groups).await?);
        if let Connections::Shard(store) = &self.connections {
            let tellers = clients.div_ceil(2);
            self.bank =
                Some(bank::Bank::open(recorder, store, self.seed, accounts, tellers).await?);
            recorder
                .say(&format!("{accounts} accounts with 100 each, {tellers} tellers, an auditor"));
        }
        recorder.say(&format!("{clients} clients read and write single keys"));
        Ok(Workload::start(recorder, &self.connections, self.seed, clients))
    }

    /// Waits for a leader or primary other than `except`. Only a sharded store uses `gid`.
    pub(crate) async fn leader(&self, gid: Gid, except: Option<NodeId>) -> Result<NodeId, Failure> {
        match &self.connections {
            Connections::Kv(group) => cluster::leader(group, except).await,
            Connections::Pb(store) => Ok(cluster::pair(store, except).await?.primary),
            Connections::Shard(store) => {
                cluster::leader(&store.group(gid, &cluster::shard_map(store).await?), except).await
            }
        }
    }

    /// Kills nodes with SIGKILL. Fails if one has exited by itself before.
    pub(crate) fn kill(&mut self, nodes: &[NodeId], role: &str) -> Result<(), Failure> {
        self.recorder.mark(MarkKind::Kill, format!("killed {}, {role}", names(nodes)));
        for node in nodes {
            if let Some(status) = self.nodes.ended(*node) {
                return Err(failed(format!("node {} ended with {status}", node.0)));
            }
            self.nodes.kill(*node)?;
            self.kills += 1;
        }
        Ok(())
    }

    /// Kills a leader or primary, and measures the time until its group answers a read again.
    pub(crate) async fn kill_leader(&mut self, gid: Gid) -> Result<NodeId, Failure> {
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
        let key = key.ok_or_else(|| failed(format!("{gid} has no shard")))?;
        let mut probe = Client::new(&self.connections, self.seed, cluster::TIMEOUT);
        probe.get(key.clone()).await?;
        let (leader, killed_at) = (self.leader(gid, None).await?, Instant::now());
        self.kill(&[leader], &role)?;
        probe.get(key).await.map_err(|why| failed(format!("no failover: {why}")))?;
        let took = killed_at.elapsed();
        self.failovers.push(took);
        let next = self.leader(gid, Some(leader)).await?.0;
        let text = format!("node {next} took over and answered after {} ms", took.as_millis());
        self.recorder.mark(MarkKind::Leader, text);
        Ok(leader)
    }

    /// Restarts killed nodes and waits until they listen.
    pub(crate) async fn restart(&mut self, nodes: &[NodeId]) -> Result<(), Failure> {
        nodes.iter().try_for_each(|node| self.nodes.start(*node))?;
        cluster::wait_until_up(&mut self.nodes).await?;
        self.recorder.end(&format!("killed {},", names(nodes)));
        self.recorder.mark(MarkKind::Back, format!("restarted {}", names(nodes)));
        Ok(())
    }
}

fn names(nodes: &[NodeId]) -> String {
    nodes.iter().map(|node| format!("node {}", node.0)).collect::<Vec<_>>().join(" and ")
}
