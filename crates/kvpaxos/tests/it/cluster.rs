//! A three-server test cluster, and end-to-end tests that use it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use kvpaxos::{Client, Connections, Expect, server};
use net::{Addr, MemoryNetwork, Network};
use paxosrsm::{
    Config, NetworkConfig,
    message::{NodeStatus, Request},
    paxos,
    server::ReplicaNode,
    storage::NodeStorage,
    wal,
};
use protocol::NodeId;
use tempfile::TempDir;

use crate::b;

/// Three servers on an in-memory network, which tests can stop and restart.
pub(crate) struct TestCluster {
    network: Arc<dyn Network>,
    pub(crate) addrs: BTreeMap<NodeId, Addr>,
    /// The parent of the data directories, or `None` to keep the logs in memory.
    data_dir: Option<TempDir>,
    snapshot_bytes: u64,
    pub(crate) running: BTreeMap<NodeId, ReplicaNode<paxos::Config>>,
}

/// Starts a cluster that keeps its logs in memory and takes no snapshots.
pub(crate) async fn in_memory() -> TestCluster {
    TestCluster::launch(None, u64::MAX).await
}

/// Starts a cluster on disk that takes a snapshot after at least `snapshot_bytes` of commands.
pub(crate) async fn on_disk(snapshot_bytes: u64) -> TestCluster {
    TestCluster::launch(Some(TempDir::new().expect("a directory")), snapshot_bytes).await
}

impl TestCluster {
    async fn launch(data_dir: Option<TempDir>, snapshot_bytes: u64) -> Self {
        let addrs = (1..=3).map(|id| (NodeId(id), Addr::from(format!("server {id}")))).collect();
        let network = Arc::new(MemoryNetwork::new());
        let mut cluster =
            Self { network, addrs, data_dir, snapshot_bytes, running: BTreeMap::new() };
        cluster.start_all().await;
        for id in cluster.addrs.keys() {
            wait_until("the node accepts clients", async || {
                cluster.connections().status(*id).await.is_ok()
            })
            .await;
        }
        cluster
    }

    fn storage(&self, id: NodeId) -> NodeStorage {
        let Some(data_dir) = &self.data_dir else { return NodeStorage::in_memory(u64::from(id.0)) };
        let dir = data_dir.path().join(id.to_string());
        if !dir.exists() {
            NodeStorage::init(&dir, id, &wal::Config::small()).expect("a new directory");
        }
        NodeStorage::open(&dir, id, wal::Config::small()).expect("the directory opens")
    }

    async fn start(&mut self, me: NodeId) {
        let (storage, addrs) = (self.storage(me), self.addrs.clone());
        let engine =
            paxos::Config { trailing_slots: 0, ..paxos::Config::new(me, addrs.keys().copied()) };
        let network = Arc::clone(&self.network);
        let network_config = NetworkConfig { network, parent: None, me, addrs, seed: storage.seed };
        let config = Config { me, snapshot_bytes: self.snapshot_bytes };
        let node = server::open(engine, config, storage, network_config).await;
        self.running.insert(me, node.expect("the replica starts"));
    }

    pub(crate) async fn start_all(&mut self) {
        for id in self.addrs.clone().into_keys() {
            self.start(id).await;
        }
    }

    pub(crate) async fn stop(&mut self, id: NodeId) {
        let node = self.running.remove(&id).expect("the node is running");
        node.shutdown().await.expect("clean shutdown");
    }

    pub(crate) async fn stop_all(&mut self) {
        for id in self.running.keys().copied().collect::<Vec<_>>() {
            self.stop(id).await;
        }
    }

    pub(crate) fn connections(&self) -> Connections {
        Connections::new(Arc::clone(&self.network), self.addrs.clone(), 1)
    }

    pub(crate) fn client(&self, seed: u64) -> Client {
        let mut client = Client::new(self.connections(), seed);
        client.timeout = Duration::from_secs(20);
        client
    }

    pub(crate) async fn status(&self, id: NodeId) -> NodeStatus {
        self.connections().status(id).await.expect("status")
    }

    /// Waits until a node reports itself as the leader, and returns it.
    pub(crate) async fn leader(&self) -> NodeId {
        let mut found = None;
        wait_until("a leader is elected", async || {
            for id in self.running.keys() {
                let leader = self.status(*id).await.replica.consensus.leader;
                found = leader.filter(|leader| leader == id).or(found);
            }
            found.is_some()
        })
        .await;
        found.expect("a leader")
    }
}

/// Polls `condition` until it holds, and panics after 20 seconds.
pub(crate) async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    if tokio::time::timeout(Duration::from_secs(20), wait).await.is_err() {
        panic!("timed out waiting until {description}");
    }
}

/// Runs each single-key operation and checks its result. Leaves the key `kept` in the store.
async fn check_basic_operations(client: &mut Client) {
    assert_eq!(client.get(b("k")).await, Ok(None));
    let first = client.put(b("k"), b("a")).await.expect("put");
    let second = client.append(b("k"), b("b")).await.expect("append");
    assert!(second > first);
    assert_eq!(client.get(b("k")).await, Ok(Some((b("ab"), second))));
    let stale_cas = client.cas(b("k"), Expect::Version(first), b("x")).await;
    assert_eq!(stale_cas, Ok(Err(Some(second))));
    let third = client.cas(b("k"), Expect::Value(b("ab")), b("c")).await.expect("cas");
    assert_eq!(
        client.get(b("k")).await.expect("get"),
        Some((b("c"), third.expect("the value matches")))
    );
    assert_eq!(client.delete(b("k")).await, Ok(true));
    assert_eq!(client.delete(b("k")).await, Ok(false));
    assert_eq!(client.get(b("k")).await, Ok(None));
    client.put(b("kept"), b("for later")).await.expect("put");
}

#[tokio::test(start_paused = true)]
async fn writes_are_visible_to_all_clients() {
    let cluster = in_memory().await;
    check_basic_operations(&mut cluster.client(1)).await;
    for seed in 2..6 {
        let mut client = cluster.client(seed);
        let actual = client.get(b("kept")).await.expect("get").expect("the key exists");
        assert_eq!(actual.0, "for later");
        client.append(b("log"), b(&seed.to_string())).await.expect("append");
    }
    let log = cluster.client(9).get(b("log")).await.expect("get").expect("the key exists");
    assert_eq!(log.0, "2345");
}

#[tokio::test(start_paused = true)]
async fn replicas_report_consistent_status_and_digest() {
    let cluster = in_memory().await;
    cluster.client(1).put(b("k"), b("v")).await.expect("put");
    let leader = cluster.leader().await;
    let connections = cluster.connections();
    wait_until("all replicas have caught up", async || {
        let mut hashes = Vec::new();
        for id in cluster.addrs.keys() {
            let status = connections.status(*id).await.expect("status");
            assert_eq!(status.replica.me, *id);
            assert!(status.log.is_none(), "the log is in memory");
            hashes.push((status.replica.applied, status.replica.applied_hash));
        }
        hashes.windows(2).all(|pair| pair[0] == pair[1])
    })
    .await;
    let status = connections.status(leader).await.expect("status").replica;
    assert_eq!((status.consensus.role.as_str(), status.consensus.leader), ("leader", Some(leader)));
    let mut digests = Vec::new();
    for id in cluster.addrs.keys() {
        digests.push(connections.digest(*id).await.expect("digest"));
    }
    assert!(digests.windows(2).all(|pair| pair[0] == pair[1]), "{digests:?}");
}

/// A server is down while its peers truncate their logs. It downloads their snapshot, and later
/// restarts from it.
#[tokio::test]
async fn lagging_replica_installs_snapshot_over_network() {
    let mut cluster = on_disk(2000).await;
    let lagging = NodeId(3);
    cluster.stop(lagging).await;
    let mut client = cluster.client(1);
    let value = Bytes::from(vec![7; 3000]);
    for number in 0..60 {
        client.put(b(&format!("k{number}")), value.clone()).await.expect("put");
    }
    for id in [NodeId(1), NodeId(2)] {
        // Snapshots are written in the background.
        wait_until("the log is truncated", async || {
            cluster.status(id).await.replica.consensus.floor.0 > 0
        })
        .await;
    }
    cluster.start(lagging).await;
    let wait_for_catch_up = async |cluster: &TestCluster| {
        wait_until("the replica has caught up", async || {
            let leader = cluster.leader().await;
            let (ahead, behind) = (cluster.status(leader).await, cluster.status(lagging).await);
            behind.replica.applied == ahead.replica.applied
                && behind.replica.applied_hash == ahead.replica.applied_hash
        })
        .await;
    };
    wait_for_catch_up(&cluster).await;
    let status = cluster.status(lagging).await.replica;
    // The replica applied fewer than the 60 commands itself; the rest came with the snapshot.
    assert!(status.snapshot.0 > 0 && status.commands < 60, "{status:?}");
    let digest = cluster.connections().digest(lagging).await.expect("digest");
    assert_eq!(digest, cluster.connections().digest(cluster.leader().await).await.expect("digest"));
    let log = cluster.status(NodeId(1)).await.log.expect("the log is on disk");
    assert!(log.syncs > 0 && log.records > 0 && log.live_bytes > 0, "{log:?}");
    // Restart from the installed snapshot.
    cluster.stop(lagging).await;
    cluster.start(lagging).await;
    wait_for_catch_up(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn timeout_at_busy_leader_names_cause() {
    let cluster = in_memory().await;
    let mut client = cluster.client(1);
    client.put(b("k"), b("v")).await.expect("put");
    // After a single report of no headroom, the leader answers writes with `Busy`.
    let leader = &cluster.running[&cluster.leader().await].handle;
    leader.request(None, Request::Headroom(0)).await.expect("the leader is running");
    let error = client.put(b("k"), b("w")).await.expect_err("the leader is busy");
    assert!(error.to_string().contains("is busy"), "{error}");
}
