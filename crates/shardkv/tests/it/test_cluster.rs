//! A cluster of real servers in one process: a shardmaster and the nodes that host groups.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use net::{Addr, MemoryNetwork, Network};
use paxosrsm::{Config, NetworkConfig, paxos, storage::NodeStorage, wal};
use protocol::{Gid, NodeId};
use shardkv::{
    Client, Connections,
    server::{IntentResolver, NoResolver, NodeOptions},
};
use shardmaster::{GroupMembers, JoiningGroup, Scheme, ShardMaster};
use tempfile::TempDir;

/// The number of shards.
pub const SHARDS: u16 = 16;

/// Lists of group ids. The groups of each list share three nodes.
pub type Placement = &'static [&'static [u32]];

pub struct TestCluster {
    pub network: Arc<dyn Network>,
    pub masters: BTreeMap<NodeId, Addr>,
    pub running_masters: BTreeMap<NodeId, net::RunningNode>,
    /// Each node's groups, and the addresses of the nodes that host them.
    hosts: BTreeMap<NodeId, (BTreeSet<Gid>, BTreeMap<NodeId, Addr>)>,
    pub running: BTreeMap<NodeId, net::RunningNode>,
    resolver: Arc<dyn IntentResolver>,
    dir: TempDir,
}

fn engine(me: NodeId, members: impl IntoIterator<Item = NodeId>) -> paxos::Config {
    paxos::Config {
        heartbeat_interval: Duration::from_millis(40),
        election_timeout: Duration::from_millis(250),
        probe_timeout: Duration::from_millis(60),
        ..paxos::Config::new(me, members)
    }
}

impl TestCluster {
    /// Starts all nodes. No group has joined yet.
    pub async fn new(placement: Placement) -> Self {
        Self::with_network(Arc::new(MemoryNetwork::new()), placement).await
    }

    pub async fn with_network(network: Arc<dyn Network>, placement: Placement) -> Self {
        Self::with_resolver(network, placement, Arc::new(NoResolver)).await
    }

    pub async fn with_resolver(
        network: Arc<dyn Network>,
        placement: Placement,
        resolver: Arc<dyn IntentResolver>,
    ) -> Self {
        let dir = TempDir::new().expect("a directory");
        let masters = addresses(&network, [1, 2, 3]).await;
        let mut hosts = BTreeMap::new();
        for (row, gids) in (1..).zip(placement) {
            let addrs = addresses(&network, (1..=3).map(|node| row * 10 + node)).await;
            let gids: BTreeSet<Gid> = gids.iter().map(|gid| Gid(*gid)).collect();
            hosts.extend(addrs.keys().map(|node| (*node, (gids.clone(), addrs.clone()))));
        }
        let (running_masters, running) = (BTreeMap::new(), BTreeMap::new());
        let mut cluster = Self { network, masters, running_masters, hosts, running, resolver, dir };
        for node in cluster.masters.keys().chain(cluster.hosts.keys()) {
            let dir = cluster.dir.path().join(node.to_string());
            NodeStorage::init(&dir, *node, &wal::Config::small()).expect("a new directory");
        }
        for node in cluster.masters.clone().into_keys() {
            cluster.start_master(node).await;
        }
        for node in cluster.hosts.clone().into_keys() {
            cluster.start(node).await;
        }
        cluster
    }

    fn network_config(&self, me: NodeId, addrs: &BTreeMap<NodeId, Addr>) -> NetworkConfig {
        let (network, addrs) = (Arc::clone(&self.network), addrs.clone());
        NetworkConfig { network, parent: None, me, addrs, seed: u64::from(me.0) }
    }

    pub async fn start_master(&mut self, me: NodeId) {
        let dir = self.dir.path().join(me.to_string());
        let storage = NodeStorage::open(&dir, me, wal::Config::small()).expect("the log opens");
        let initial = ShardMaster::new(Scheme::HashTag, SHARDS);
        let network_config = self.network_config(me, &self.masters);
        let engine = engine(me, self.masters.keys().copied());
        let server =
            shardmaster::server::open(engine, Config::new(me), storage, network_config, initial)
                .await;
        self.running_masters.insert(me, server.unwrap_or_else(|error| panic!("{me}: {error}")));
    }

    pub async fn start(&mut self, me: NodeId) {
        let (gids, addrs) = self.hosts[&me].clone();
        let dir = self.dir.path().join(me.to_string());
        let storages = NodeStorage::open_shared(&dir, me, wal::Config::small(), &gids);
        let members = addrs.keys().copied();
        let groups = storages.expect("the log opens").into_iter();
        let groups = groups.map(|storage| (engine(me, members.clone()), storage)).collect();
        let network_config = self.network_config(me, &addrs);
        let master = self.masters.clone();
        let resolver = Arc::clone(&self.resolver);
        let options = NodeOptions { network_config, master, snapshot_bytes: 1 << 20, resolver };
        let node = shardkv::server::open(options, groups).await;
        self.running.insert(me, node.unwrap_or_else(|error| panic!("{me}: {error}")));
    }

    pub async fn stop(&mut self, node: NodeId) {
        let node = self.running.remove(&node).expect("the node is running");
        node.shutdown().await.expect("a clean shutdown");
    }

    /// Restarts the nodes of a group on new addresses.
    pub async fn relocate(&mut self, gid: u32) {
        let addrs = addresses(&self.network, self.members(gid).keys().map(|node| node.0)).await;
        for node in addrs.keys() {
            self.stop(*node).await;
            self.hosts.get_mut(node).expect("the node exists").1 = addrs.clone();
            self.start(*node).await;
        }
    }

    pub fn connections(&self, seed: u64) -> Connections {
        Connections::new(Arc::clone(&self.network), self.masters.clone(), seed)
    }

    pub fn client(&self, seed: u64) -> Client {
        Client::new(self.connections(seed), seed)
    }

    pub fn master(&self) -> shardmaster::Client {
        shardmaster::Client::new(self.connections(77).master().clone(), 77)
    }

    pub fn members(&self, gid: u32) -> GroupMembers {
        let hosts = self.hosts.iter().filter(|(_, (gids, _))| gids.contains(&Gid(gid)));
        hosts.map(|(node, (_, addrs))| (*node, addrs[node].to_string())).collect()
    }

    pub async fn identify(&self, gid: u32) -> JoiningGroup {
        let addrs = self.members(gid).into_iter().map(|(node, addr)| (node, addr.into())).collect();
        let timeout = Duration::from_secs(20);
        self.connections(78).identify(Gid(gid), addrs, timeout).await.expect("an identity")
    }

    pub async fn join(&self, gid: u32) {
        let mut master = self.master();
        let num = master.join(Gid(gid), self.identify(gid).await).await.expect("join");
        let installed = master.wait_until_installed(num, Duration::from_secs(20)).await;
        assert_eq!(installed, Ok(true), "group {gid} installs its shards");
    }

    pub async fn leave(&self, gid: u32) {
        let mut master = self.master();
        let num = master.leave(Gid(gid)).await.expect("leave");
        let installed = master.wait_until_installed(num, Duration::from_secs(20)).await;
        assert_eq!(installed, Ok(true), "group {gid} hands over its shards");
    }

    pub async fn shutdown(mut self) {
        for node in self.running.keys().copied().collect::<Vec<_>>() {
            self.stop(node).await;
        }
        self.stop_masters().await;
    }

    pub async fn stop_masters(&mut self) {
        for (_, master) in std::mem::take(&mut self.running_masters) {
            master.shutdown().await.expect("a clean shutdown");
        }
    }
}

/// Picks a free address for each node. The listeners stay open until the function returns, so that
/// no address is picked twice.
async fn addresses(
    network: &Arc<dyn Network>,
    nodes: impl IntoIterator<Item = u16>,
) -> BTreeMap<NodeId, Addr> {
    let mut addrs = BTreeMap::new();
    let mut listeners = Vec::new();
    for node in nodes {
        let listener = network.listen(&Addr::any()).await.expect("a free port");
        addrs.insert(NodeId(node), listener.addr());
        listeners.push(listener);
    }
    addrs
}

pub fn b(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}
