//! One run: starts a cluster and its clients, injects faults, and checks the results.

use std::{
    ops::Range,
    path::Path,
    rc::Rc,
    time::{Duration, Instant, SystemTime},
};

use ::cluster::{overview::Overview, registry::Registry};
use history_checker::{Invocation, MarkKind};
use protocol::{Gid, NodeId};

use crate::{
    Bank, BankCounts, Check, Connections, Error, Latencies, Processes, REPLICAS, Recorder,
    Topology, Workload, check_failed,
    cluster::{self, node_names},
    interruptions, longest_outage, run_checks,
    store::Client,
};

/// The settings of a run.
#[derive(Clone, Copy, Debug)]
pub struct RunOptions {
    /// The number of single-key clients. A sharded store also gets half as many for transactions.
    pub clients: u16,
    /// The seed of all random choices. `None` takes one from the clock.
    pub seed: Option<u64>,
    /// The longest time for which a key may be unavailable while its group has a majority.
    pub max_outage: Duration,
    /// Whether all traffic goes through a proxy, which [`Processes::partition`] needs.
    pub can_partition: bool,
}

/// The checks and statistics of a finished run.
pub struct RunReport {
    /// The results of all checks.
    pub checks: Vec<Check>,
    /// The time in which the clients ran, on the clock of the [`Recorder`].
    pub period: Range<u64>,
    /// The number of killed nodes.
    pub kills: usize,
    /// The number of killed leaders.
    pub leader_kills: usize,
    /// The time from each kill of a leader until its group answered again.
    pub failovers: Latencies,
    /// The number of [changes of members](ProcessCluster::begin_change).
    pub changes: usize,
    /// The longest outage of a key during each of these changes.
    pub interruptions: Latencies,
    /// What the bank has done. Only a sharded store has one.
    pub bank_counts: Option<BankCounts>,
}

/// A cluster under test, and the faults that were injected so far.
pub struct ProcessCluster {
    /// The nodes.
    pub nodes: Processes,
    /// The connections that all clients share.
    pub connections: Connections,
    /// The history so far.
    pub recorder: Rc<Recorder>,
    /// The seed of all random choices.
    pub seed: u64,
    /// The transaction workload of a sharded store, once it has started.
    pub bank: Option<Bank>,
    /// The number of completed shard moves.
    pub moves: usize,
    options: RunOptions,
    kills: usize,
    /// The time from each kill of a leader until its group answered again.
    failovers: Vec<Duration>,
    /// The times at which changes of members began.
    changes: Vec<u64>,
    /// The periods in which the injected faults were more than the store can tolerate.
    expected_outages: Vec<Range<u64>>,
}

impl ProcessCluster {
    /// Configures a cluster in `dir` without starting it.
    pub fn new(topology: Topology, options: RunOptions, dir: &Path) -> Result<Self, Error> {
        let mut nodes = Processes::with_topology(topology, dir, REPLICAS)?;
        let roles = match &nodes.topology {
            Topology::Kv | Topology::Locks => format!("{REPLICAS} replicas"),
            Topology::PrimaryBackup { .. } => format!("a view service and {REPLICAS} servers"),
            Topology::Start(_) | Topology::Sharded(_) => format!("{} nodes", nodes.peers.0.len()),
        };
        let clock = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let seed = options.seed.unwrap_or(clock.subsec_micros().into());
        let recorder = Recorder::new();
        recorder.log(&format!("seed {seed}, {roles}, each a process, data in {}", dir.display()));

        if options.can_partition {
            nodes.use_proxy(Duration::ZERO, None)?;
        }
        let connections = cluster::connect(&nodes, seed);
        Ok(Self {
            nodes,
            connections,
            recorder,
            seed,
            bank: None,
            moves: 0,
            options,
            kills: 0,
            failovers: Vec::new(),
            changes: Vec::new(),
            expected_outages: Vec::new(),
        })
    }

    /// Starts the nodes and clients. Only a sharded store has a bank, with this many `accounts`.
    pub async fn start(&mut self, accounts: u64) -> Result<Workload, Error> {
        // Under `synod start`, the clients begin with the first group, and the others form later.
        let groups = match self.nodes.topology {
            Topology::Sharded(_) => self.nodes.groups().len() as u32,
            _ => 1,
        };
        self.recorder.log(&cluster::start(&mut self.nodes, groups, None).await?);
        self.reconnect();

        let recorder = &self.recorder;
        let clients = u64::from(self.options.clients);
        if let Connections::Shard(store) = &self.connections {
            let txn_clients = clients.div_ceil(2);
            self.bank = Some(Bank::start(recorder, store, self.seed, accounts, txn_clients).await?);
            recorder.log(&format!(
                "{txn_clients} clients transfer money between {accounts} accounts; an auditor \
                     checks the total"
            ));
        }

        recorder.log(&format!("{clients} clients read and write single keys"));
        Ok(Workload::start(recorder, &self.connections, self.seed, clients))
    }

    /// Waits for a leader or primary other than `except`. Only a sharded store uses `gid`.
    pub async fn wait_for_leader(&self, gid: Gid, except: Option<NodeId>) -> Result<NodeId, Error> {
        match &self.connections {
            Connections::Kv(group) => cluster::wait_for_leader(group, except).await,
            Connections::Pb(store) => {
                Ok(cluster::wait_for_healthy_view(store, except).await?.primary)
            }
            Connections::Shard(store) => {
                let group = store.shardkv().group_at(gid, self.nodes.members(gid).0);
                cluster::wait_for_leader(&group, except).await
            }
        }
    }

    /// Kills nodes with SIGKILL; `role` describes them in the progress line. Fails if one has
    /// already exited on its own.
    pub fn kill(&mut self, nodes: &[NodeId], role: &str) -> Result<(), Error> {
        self.recorder
            .mark(MarkKind::Kill, format!("killed {}, {role}", node_names(nodes.to_vec())));
        for node in nodes {
            self.nodes.check_alive(*node)?;
            self.nodes.kill(*node)?;
            self.kills += 1;
        }
        Ok(())
    }

    /// Kills a leader or primary, and measures the time until its group answers a read again.
    pub async fn kill_leader(&mut self, gid: Gid) -> Result<NodeId, Error> {
        cluster::wait_until_up(&mut self.nodes).await?;
        let role = match &self.connections {
            Connections::Kv(_) => "the leader".to_owned(),
            Connections::Pb(_) => "the primary".to_owned(),
            Connections::Shard(_) => format!("the leader of {gid}"),
        };

        let get = Invocation::Get { key: self.probe_key(gid).await? };
        // With one seed for all kills, the probe would retry at the same moments each time.
        let seed = self.seed ^ self.kills as u64;
        let mut probe = Client::new(&self.connections, seed, cluster::TIMEOUT);
        probe.send(&get).await?;

        let leader = self.wait_for_leader(gid, None).await?;
        let killed_at = Instant::now();
        self.kill(&[leader], &role)?;
        probe.send(&get).await.map_err(|error| check_failed(format!("no failover: {error}")))?;
        let elapsed = killed_at.elapsed();
        self.failovers.push(elapsed);

        let new_leader = self.wait_for_leader(gid, Some(leader)).await?.0;
        let text =
            format!("node {new_leader} took over and answered after {} ms", elapsed.as_millis());
        self.recorder.mark(MarkKind::Leader, text);
        Ok(leader)
    }

    /// Returns a key that the group `gid` serves.
    async fn probe_key(&self, gid: Gid) -> Result<Vec<u8>, Error> {
        let key_of = |number: u16| format!("probe/{number}").into_bytes();
        let Connections::Shard(store) = &self.connections else { return Ok(key_of(0)) };
        let map = cluster::shard_map(store.shardkv()).await?;
        (0..u16::MAX)
            .map(key_of)
            .find(|key| map.owner(map.shard_of(key)) == gid)
            .ok_or_else(|| check_failed(format!("{gid} has no shard")))
    }

    /// Notes that a change of members begins, so that the report has the interruption that it causes.
    pub fn begin_change(&mut self) {
        self.changes.push(self.recorder.now());
    }

    /// Opens connections to the present nodes. The running clients must find them by themselves.
    pub fn reconnect(&mut self) {
        self.connections = cluster::connect(&self.nodes, self.seed);
    }

    /// Waits until a cluster of `synod start` has [settled](cluster::settle) after `event`, and its
    /// shards have moved.
    pub async fn settle(
        &mut self,
        event: &str,
        has_happened: impl Fn(&Registry) -> bool,
    ) -> Result<Registry, Error> {
        let view = cluster::settle(&mut self.nodes, event, has_happened).await?;
        self.reconnect();
        if let Connections::Shard(store) = &self.connections
            && let Some(shards) = view.shards
        {
            cluster::wait_until_installed(store.shardkv(), shards.latest).await?;
        }
        Ok(view.registry)
    }

    /// Waits until a cluster of `synod start` has this many groups, each with its shards.
    pub async fn wait_for_groups(&mut self, count: usize) -> Result<(), Error> {
        let registry = self.settle("a new group", |registry| registry.sets.len() == count).await?;
        if let Connections::Shard(store) = &self.connections
            && let Some(&gid) = registry.sets.keys().last()
        {
            let counts =
                cluster::describe_shard_counts(&cluster::shard_map(store.shardkv()).await?);
            let nodes = node_names(registry.nodes_of(gid));
            self.recorder.mark(MarkKind::Note, format!("{nodes} formed {gid}; {counts}"));
        }
        Ok(())
    }

    /// Deletes the directory of a killed node of `synod start`, starts the same command again, and
    /// waits until the node is rebuilt.
    pub async fn wipe_and_restart(&mut self, old: NodeId) -> Result<(), Error> {
        std::fs::remove_dir_all(self.nodes.data_dir(old))?;
        self.nodes.start(old)?;
        self.wait_for_successor(old, "after a restart with an empty disk").await
    }

    /// Deletes a killed node of `synod start` for good, and waits until a spare has taken its place.
    pub async fn leave_dead(&mut self, old: NodeId) -> Result<(), Error> {
        self.nodes.destroy(old)?;
        self.wait_for_successor(old, "which stayed down").await
    }

    async fn wait_for_successor(&mut self, old: NodeId, cause: &str) -> Result<(), Error> {
        let started = Instant::now();
        let before = self.nodes.registry.clone();
        let gid = before.set_of(old).ok_or_else(|| check_failed("a spare has no successor"))?;

        // Other changes may go on meanwhile, so this looks at one set only.
        let is_replaced = |view: &Overview| {
            let voters = view
                .memberships(gid)
                .into_iter()
                .flatten()
                .map(|membership| membership.voters.len());
            view.registry.retired.contains(&old) && voters.min() == Some(before.replicas)
        };
        let after = cluster::observe(&mut self.nodes, "a replacement", is_replaced).await?.registry;
        self.reconnect();

        let new = node_names(after.nodes_of(gid).filter(|node| before.set_of(*node).is_none()));
        let old = old.0;
        let elapsed_ms = started.elapsed().as_millis();
        self.recorder.end_mark(&format!("killed node {old},"));
        let text = format!("{new} replaced node {old}, {cause}, in {elapsed_ms} ms");
        self.recorder.mark(MarkKind::Restart, text);
        Ok(())
    }

    /// Exempts the time from `start` until now from the availability check.
    pub fn excuse_outage_since(&mut self, start: u64) {
        self.expected_outages.push(start..self.recorder.now());
    }

    /// Kills nodes that the store cannot do without, and restarts them after `downtime`.
    pub async fn cause_outage(
        &mut self,
        nodes: &[NodeId],
        role: &str,
        downtime: Duration,
    ) -> Result<(), Error> {
        let start = self.recorder.now();
        self.kill(nodes, role)?;
        tokio::time::sleep(downtime).await;
        self.restart(nodes).await?;
        self.excuse_outage_since(start);
        Ok(())
    }

    /// Restarts killed nodes and waits until they listen.
    pub async fn restart(&mut self, nodes: &[NodeId]) -> Result<(), Error> {
        for node in nodes {
            self.nodes.start(*node)?;
        }
        cluster::wait_until_up(&mut self.nodes).await?;
        self.recorder.end_mark(&format!("killed {},", node_names(nodes.to_vec())));
        self.recorder.mark(MarkKind::Restart, format!("restarted {}", node_names(nodes.to_vec())));
        Ok(())
    }

    /// Stops the clients and runs all checks.
    pub async fn finish(&mut self, workload: Workload) -> Result<RunReport, Error> {
        let period = workload.stop().await;
        let available = self.check_available();
        let interruptions = interruptions(
            &self.recorder.operations(),
            period.end,
            &self.changes,
            &self.expected_outages,
        );

        self.recorder.log("the clients have stopped; checking");
        cluster::wait_until_up(&mut self.nodes).await?;
        let bank_checks = match &mut self.bank {
            Some(bank) => bank.stop_and_check().await,
            None => Vec::new(),
        };
        let clients = self.options.clients.into();
        let mut checks = run_checks(&self.recorder, &self.connections, clients).await;
        checks.extend(bank_checks);
        checks.push(available);

        Ok(RunReport {
            checks,
            period,
            kills: self.kills,
            leader_kills: self.failovers.len(),
            failovers: Latencies::new(self.failovers.clone()),
            changes: self.changes.len(),
            interruptions: Latencies::new(interruptions),
            bank_counts: self.bank.as_ref().map(Bank::counts),
        })
    }

    fn check_available(&self) -> Check {
        let now = self.recorder.now();
        let outage = longest_outage(&self.recorder.operations(), now, &self.expected_outages);
        let result = if outage <= self.options.max_outage {
            Ok(())
        } else {
            Err(check_failed(format!("a key was unavailable for {outage:.1?}")))
        };
        Check::new("available", "no tolerable fault caused a long outage", result)
    }
}
