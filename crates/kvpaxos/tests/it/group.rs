//! A group of servers in one process, and what its clients may expect of it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use kvpaxos::{Client, Connections, Expect, server, service::NodeStatus};
use net::{Addr, Memory, Network};
use paxosrsm::{
    Config,
    engine::{MultiPaxos, Neighbours},
    server::Group,
    storage::{LogConfig, Storage},
};
use protocol::NodeId;
use tempfile::TempDir;

use crate::b;

const CLUSTER: u64 = 7;

/// Three servers on the memory network, some of them running.
pub(crate) struct Servers {
    network: Arc<dyn Network>,
    pub(crate) addrs: BTreeMap<NodeId, Addr>,
    /// Holds their directories. Without it their logs are in memory.
    home: Option<TempDir>,
    snapshot_bytes: u64,
    pub(crate) running: BTreeMap<NodeId, Group<MultiPaxos>>,
}

pub(crate) async fn in_memory() -> Servers {
    Servers::launch(None, u64::MAX).await
}

pub(crate) async fn on_disk(snapshot_bytes: u64) -> Servers {
    Servers::launch(Some(TempDir::new().expect("a directory")), snapshot_bytes).await
}

impl Servers {
    async fn launch(home: Option<TempDir>, snapshot_bytes: u64) -> Self {
        let addrs = (1..=3).map(|id| (NodeId(id), Addr::from(format!("server {id}")))).collect();
        let network = Arc::new(Memory::new());
        let mut servers = Self { network, addrs, home, snapshot_bytes, running: BTreeMap::new() };
        servers.start_all().await;
        servers
    }

    fn storage(&self, id: NodeId) -> Storage {
        let Some(home) = &self.home else { return Storage::memory(u64::from(id.0)) };
        let dir = home.path().join(id.to_string());
        if !dir.exists() {
            Storage::init(&dir, CLUSTER, id, &LogConfig::small()).expect("a new directory");
        }
        Storage::open(&dir, CLUSTER, id, LogConfig::small()).expect("its own directory")
    }

    async fn start(&mut self, me: NodeId) {
        let (storage, addrs) = (self.storage(me), self.addrs.clone());
        let engine =
            MultiPaxos { trailing: 0, ..MultiPaxos::new(me, addrs.keys().copied().collect()) };
        let network = Arc::clone(&self.network);
        let neighbours = Neighbours { network, cluster: CLUSTER, me, addrs, seed: storage.seed };
        let config = Config { me, snapshot_bytes: self.snapshot_bytes };
        let group = server::open(engine, config, storage, neighbours).await;
        self.running.insert(me, group.expect("the replica starts"));
    }

    pub(crate) async fn start_all(&mut self) {
        for id in self.addrs.clone().into_keys() {
            self.start(id).await;
        }
    }

    pub(crate) async fn stop(&mut self, id: NodeId) {
        let group = self.running.remove(&id).expect("it runs");
        group.stop().await.expect("its log is sound");
    }

    pub(crate) async fn stop_all(&mut self) {
        for id in self.running.keys().copied().collect::<Vec<_>>() {
            self.stop(id).await;
        }
    }

    pub(crate) fn connections(&self) -> Connections {
        Connections::new(Arc::clone(&self.network), CLUSTER, self.addrs.clone(), 1)
    }

    pub(crate) fn client(&self, seed: u64) -> Client {
        let mut client = Client::new(self.connections(), seed);
        client.budget = Duration::from_secs(20);
        client
    }

    pub(crate) async fn status(&self, id: NodeId) -> NodeStatus {
        self.connections().status(id).await.expect("it runs")
    }

    /// Who leads, once somebody does.
    pub(crate) async fn leader(&self) -> NodeId {
        let mut found = None;
        until("somebody leads", async || {
            for id in self.running.keys() {
                let leader = self.status(*id).await.replica.agreement.leader;
                found = leader.filter(|leader| leader == id).or(found);
            }
            found.is_some()
        })
        .await;
        found.expect("just found")
    }
}

/// Waits until something is so.
pub(crate) async fn until(what: &str, mut so: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !so().await {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    if tokio::time::timeout(Duration::from_secs(20), wait).await.is_err() {
        panic!("it never came true: {what}");
    }
}

/// Everything one client can do, and what it hears. The same on every kind of store.
async fn a_client_is_served(client: &mut Client) {
    assert_eq!(client.get(b("k")).await, Ok(None));
    let first = client.put(b("k"), b("a")).await.expect("put");
    let second = client.append(b("k"), b("b")).await.expect("append");
    assert!(second > first);
    assert_eq!(client.get(b("k")).await, Ok(Some((b("ab"), second))));
    let swapped = client.cas(b("k"), Expect::Version(first), b("x")).await;
    assert_eq!(swapped, Ok(Err(Some(second))));
    let third = client.cas(b("k"), Expect::Value(b("ab")), b("c")).await.expect("cas");
    assert_eq!(client.get(b("k")).await.expect("get"), Some((b("c"), third.expect("equal"))));
    assert_eq!(client.delete(b("k")).await, Ok(true));
    assert_eq!(client.delete(b("k")).await, Ok(false));
    assert_eq!(client.get(b("k")).await, Ok(None));
    client.put(b("kept"), b("for later")).await.expect("put");
}

#[tokio::test(start_paused = true)]
async fn what_one_client_wrote_every_client_reads() {
    let servers = in_memory().await;
    a_client_is_served(&mut servers.client(1)).await;
    for seed in 2..6 {
        let mut client = servers.client(seed);
        let seen = client.get(b("kept")).await.expect("get").expect("it was put");
        assert_eq!(seen.0, "for later");
        client.append(b("log"), b(&seed.to_string())).await.expect("append");
    }
    let log = servers.client(9).get(b("log")).await.expect("get").expect("it was appended to");
    assert_eq!(log.0, "2345");
}

#[tokio::test(start_paused = true)]
async fn status_and_digest_tell_how_each_server_is_doing() {
    let servers = in_memory().await;
    servers.client(1).put(b("k"), b("v")).await.expect("put");
    let leader = servers.leader().await;
    let connections = servers.connections();
    until("all have applied everything", async || {
        let mut chains = Vec::new();
        for id in servers.addrs.keys() {
            let status = connections.status(*id).await.expect("it runs");
            assert_eq!(status.replica.me, *id);
            assert!(status.log.is_none(), "it has no log on disk");
            chains.push((status.replica.applied, status.replica.chain));
        }
        chains.windows(2).all(|pair| pair[0] == pair[1])
    })
    .await;
    let status = connections.status(leader).await.expect("it runs").replica;
    assert_eq!((status.agreement.role.as_str(), status.agreement.leader), ("leader", Some(leader)));
    let mut digests = Vec::new();
    for id in servers.addrs.keys() {
        digests.push(connections.digest(*id).await.expect("it runs"));
    }
    assert!(digests.windows(2).all(|pair| pair[0] == pair[1]), "{digests:?}");
}

/// A server that was away while the others forgot what it lacks pulls their snapshot over the
/// network, keeps it, and begins its next life from it.
#[tokio::test]
async fn who_is_far_behind_installs_a_snapshot_over_the_network() {
    let mut servers = on_disk(2000).await;
    let late = NodeId(3);
    servers.stop(late).await;
    let mut client = servers.client(1);
    let value = Bytes::from(vec![7; 3000]);
    for number in 0..60 {
        client.put(b(&format!("k{number}")), value.clone()).await.expect("put");
    }
    for id in [NodeId(1), NodeId(2)] {
        // A snapshot is written beside the work, and may be late.
        until("it forgot what a snapshot covers", async || {
            servers.status(id).await.replica.agreement.floor.0 > 0
        })
        .await;
    }
    servers.start(late).await;
    let caught_up = async |servers: &Servers| {
        until("it has caught up", async || {
            let leader = servers.leader().await;
            let (ahead, behind) = (servers.status(leader).await, servers.status(late).await);
            behind.replica.applied == ahead.replica.applied
                && behind.replica.chain == ahead.replica.chain
        })
        .await;
    };
    caught_up(&servers).await;
    let status = servers.status(late).await.replica;
    assert!(status.snapshot.0 > 0 && status.commands < 60, "{status:?}");
    let digest = servers.connections().digest(late).await.expect("it runs");
    assert_eq!(digest, servers.connections().digest(servers.leader().await).await.expect("runs"));
    let log = servers.status(NodeId(1)).await.log.expect("it has one on disk");
    assert!(log.syncs > 0 && log.records > 0 && log.live_bytes > 0, "{log:?}");
    // And again from its own disk.
    servers.stop(late).await;
    servers.start(late).await;
    caught_up(&servers).await;
}
