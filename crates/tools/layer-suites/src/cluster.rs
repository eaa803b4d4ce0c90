//! Real servers of any service in one process, which a test can stop, crash and cut off.

#[cfg(feature = "kvpaxos")]
mod kv;
mod parts;
#[cfg(feature = "pbservice")]
mod primary_backup;
#[cfg(feature = "shardkv")]
mod sharded;

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    sync::Arc,
    time::Duration,
};

use net::{
    Addr, FaultInjector, Network, RunningNode,
    conformance::{free_addrs, open_when_free},
};
use protocol::{Gid, NodeId};
use tempfile::TempDir;
use wal::{Disk, NodeStorage, OpenError, SimDisk};

use parts::Launch;
pub use parts::{Parts, SHARDS, Service};
#[cfg(feature = "pbservice")]
pub use primary_backup::VIEW_LABEL;
#[cfg(feature = "shardkv")]
pub use sharded::Placement;

/// The time limit for any expected event. Generous, because tests may run on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The time for which a client of the cluster retries a request.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A running server. [`TestCluster::handle`] returns its handle with the type of its service.
type Server = RunningNode<Box<dyn Any + Send + Sync>>;

/// What a node keeps while its server is down.
struct Host {
    service: Service,
    /// The addresses of this node and of the others that it was added with.
    addrs: BTreeMap<NodeId, Addr>,
    /// The disk of the replica of each group, unless the [`Parts`] supply the disks.
    disks: BTreeMap<Gid, SimDisk>,
}

/// A cluster of real servers in one process.
///
/// The fault injector knows a node by its id, such as `n1`, and a client by the label with which it
/// has connected. Methods panic if a server fails or an event does not happen within a minute.
pub struct TestCluster {
    /// The parts of the servers that start from now on.
    pub parts: Parts,
    /// The faults between the nodes and their clients.
    pub faults: FaultInjector,
    /// The running servers.
    pub running: BTreeMap<NodeId, Server>,
    /// The number of power cuts so far, which seeds what the next one destroys.
    pub power_cuts: u64,
    hosts: BTreeMap<NodeId, Host>,
    dir: TempDir,
}

impl TestCluster {
    /// Creates a cluster without nodes, and raises the limit of open files for this process.
    #[must_use]
    pub fn new(parts: Parts) -> Self {
        net::raise_open_file_limit();
        Self {
            parts,
            faults: FaultInjector::new(),
            running: BTreeMap::new(),
            power_cuts: 0,
            hosts: BTreeMap::new(),
            dir: TempDir::new().expect("a directory"),
        }
    }

    /// Starts one group of `service`, whose nodes are numbered from 1.
    pub async fn group(parts: Parts, service: Service) -> Self {
        let mut cluster = Self::new(parts);
        cluster.add_group(service, 1).await;
        cluster
    }

    /// Starts the replicas of `service`, numbered from `first`.
    async fn add_group(&mut self, service: Service, first: u16) {
        let nodes: Vec<_> = (first..first + self.parts.replicas).map(NodeId).collect();
        self.add_hosts(&service, free_addrs(&*self.parts.network, &nodes).await);
        for node in nodes {
            self.start(node).await;
        }
    }

    fn add_hosts(&mut self, service: &Service, addrs: BTreeMap<NodeId, Addr>) {
        let groups = match service {
            #[cfg(feature = "shardkv")]
            Service::Shards(groups, _) => groups.clone(),
            _ => BTreeSet::from([Gid::NONE]),
        };
        for node in addrs.keys() {
            let disks = groups.iter().map(|group| (*group, SimDisk::new())).collect();
            let host = Host { service: service.clone(), addrs: addrs.clone(), disks };
            self.hosts.insert(*node, host);
        }
    }

    /// Returns all nodes, running or not.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        self.hosts.keys().copied().collect()
    }

    /// Returns the addresses of the first group: the only one, or the shardmaster.
    #[must_use]
    pub fn addrs(&self) -> BTreeMap<NodeId, Addr> {
        self.hosts.values().next().expect("the cluster has nodes").addrs.clone()
    }

    /// Returns the network with the faults that apply to `label`.
    #[must_use]
    pub fn network(&self, label: &str) -> Arc<dyn Network> {
        Arc::new(self.faults.wrap(Arc::clone(&self.parts.network), label))
    }

    /// Returns the handle of a running server, whose type depends on the service.
    #[must_use]
    pub fn handle<H: Clone + 'static>(&self, node: NodeId) -> H {
        self.running[&node].handle.downcast_ref::<H>().expect("the service's handle").clone()
    }

    fn open_storage(&self, node: NodeId) -> Result<Vec<NodeStorage>, OpenError> {
        let mut storages = Vec::new();
        for (&group, simulated) in &self.hosts[&node].disks {
            let disk: Arc<dyn Disk> = match &self.parts.open_disk {
                Some(open) => {
                    let dir = self.dir.path().join(format!("{node}-group-{}", group.0));
                    std::fs::create_dir_all(&dir).expect("a data directory");
                    open(&dir)?
                }
                None => Arc::new(simulated.clone()),
            };
            storages.push((self.parts.open_storage)(disk, node, group)?);
        }
        Ok(storages)
    }

    async fn open(
        &self,
        me: NodeId,
        label: &str,
        storages: Vec<NodeStorage>,
    ) -> Result<Server, OpenError> {
        let host = &self.hosts[&me];
        let launch = Launch {
            service: host.service.clone(),
            storages,
            network: self.network(label),
            me,
            addrs: host.addrs.clone(),
            directory: self.addrs(),
        };
        self.parts.open(launch).await
    }

    /// Starts a node's server from its storage.
    ///
    /// # Errors
    ///
    /// If the server refuses to start.
    pub async fn try_start(&mut self, node: NodeId) -> Result<(), OpenError> {
        let open = || async { self.open(node, &node.to_string(), self.open_storage(node)?).await };
        let is_addr_in_use = |error: &OpenError| match error {
            OpenError::Listen { reason, .. } => reason.kind() == ErrorKind::AddrInUse,
            _ => false,
        };
        let server = open_when_free(open, is_addr_in_use).await?;
        self.running.insert(node, server);
        Ok(())
    }

    /// Starts a node's server from its storage.
    pub async fn start(&mut self, node: NodeId) {
        self.try_start(node).await.unwrap_or_else(|error| panic!("{node} does not start: {error}"));
    }

    /// Starts all servers that are down.
    pub async fn start_all(&mut self) {
        for node in self.nodes() {
            if !self.running.contains_key(&node) {
                self.start(node).await;
            }
        }
    }

    /// Stops a server without a handover, and waits until it has released its files and its address.
    pub async fn stop(&mut self, node: NodeId) {
        let server = self.running.remove(&node).expect("the node is running");
        server.stop().await.unwrap_or_else(|error| panic!("{node} has failed: {error}"));
    }

    /// Stops a server without waiting.
    pub fn kill(&mut self, node: NodeId) {
        let server = self.running.remove(&node).expect("the node is running");
        drop(server);
    }

    /// Returns the simulated disk of a node that is not one of a sharded store's groups.
    pub fn disk(&mut self, node: NodeId) -> &mut SimDisk {
        let host = self.hosts.get_mut(&node).expect("a known node");
        host.disks.get_mut(&Gid::NONE).expect("the node has no groups")
    }

    /// Stops all servers, the first group last.
    pub async fn stop_all(&mut self) {
        while let Some((&node, _)) = self.running.last_key_value() {
            self.stop(node).await;
        }
    }

    /// Stops these servers at one moment. A simulated disk may lose whatever was not synced.
    pub async fn cut_power(&mut self, nodes: &[NodeId]) {
        // Nothing here waits, so no server can acknowledge a write that its disk's image lacks.
        let mut shutdowns = Vec::new();
        for node in nodes {
            for disk in self.hosts.get_mut(node).expect("a known node").disks.values_mut() {
                self.power_cuts += 1;
                *disk = disk.crash_image(self.power_cuts);
            }
            shutdowns.push(self.running.remove(node).expect("the node is running").stop());
        }

        for result in futures_util::future::join_all(shutdowns).await {
            result.expect("no server has failed");
        }
    }
}

/// Polls `condition` until it holds.
///
/// # Panics
///
/// After a minute.
pub async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !condition().await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let is_met = tokio::time::timeout(TIMEOUT, wait).await.is_ok();
    assert!(is_met, "progress: timed out waiting until {description}");
}
