//! The instance API on standalone servers with real connections and files.
//!
//! The API is that of the 6.824 Paxos lab: `Fate` corresponds to the lab's `Status`, and `Bounds`
//! to its `Min` and `Max`.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use net::{
    Addr, MemoryNetwork, Network, TcpNetwork,
    conformance::{free_addrs, open_when_free},
};
use paxos::{
    Config, Fate, RequestError, Slot,
    core::{LocalReply, Output, Reply, Request, Value},
    server::{NodeOptions, PaxosServer},
};
use protocol::NodeId;
use tempfile::TempDir;
use wal::{OpenError, Storage};

/// The limit for each wait, generous enough for a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Three nodes that keep their records in files.
struct TestCluster {
    network: Arc<dyn Network>,
    dir: TempDir,
    addrs: BTreeMap<NodeId, Addr>,
    running: BTreeMap<NodeId, PaxosServer>,
}

fn config(me: NodeId) -> Config {
    Config {
        heartbeat_interval: Duration::from_millis(40),
        election_timeout: Duration::from_millis(250),
        probe_timeout: Duration::from_millis(60),
        ..Config::explicit(me, (1..=3).map(NodeId))
    }
}

/// Opens the log of a node, creating it if necessary.
fn storage(dir: &Path, me: NodeId) -> Storage {
    if !dir.exists() {
        Storage::init(dir, me, &wal::Config::small()).expect("the directory is initialized");
    }
    Storage::open(dir, me, wal::Config::small()).expect("the log opens")
}

impl TestCluster {
    async fn new(network: Arc<dyn Network>) -> Self {
        let addrs = free_addrs(&*network, &[1, 2, 3].map(NodeId)).await;
        let dir = TempDir::new().expect("a directory");
        Self { network, dir, addrs, running: BTreeMap::new() }
    }

    async fn start(&mut self, me: NodeId) {
        let open = || {
            let options = NodeOptions {
                network: Arc::clone(&self.network),
                addrs: self.addrs.clone(),
                storage: storage(&self.dir.path().join(me.to_string()), me),
            };
            paxos::server::open(config(me), options, Slot(0), |_: Output| ())
        };
        let opened = open_when_free(open, |error| matches!(error, OpenError::Listen { .. })).await;
        self.running.insert(me, opened.unwrap_or_else(|error| panic!("{me}: {error}")));
    }

    async fn start_all(&mut self) {
        for me in self.addrs.clone().into_keys() {
            self.start(me).await;
        }
    }

    async fn stop(&mut self, me: NodeId) {
        self.running
            .remove(&me)
            .expect("the node is running")
            .shutdown()
            .await
            .expect("clean shutdown");
    }

    async fn call(&self, node: u16, request: Request) -> LocalReply {
        match self.running[&NodeId(node)].handle.request(None, request).await {
            Ok(Reply::LocalReply(reply)) => reply,
            other => panic!("n{node} answered {other:?}"),
        }
    }

    async fn start_instance(&self, node: u16, slot: u64, value: &'static str) {
        let reply = self.call(node, Request::Start(Slot(slot), Bytes::from(value))).await;
        assert_eq!(reply, LocalReply::Started);
    }

    async fn fate(&self, node: u16, slot: u64) -> Fate {
        match self.call(node, Request::Fate(Slot(slot))).await {
            LocalReply::Fate(fate) => fate,
            other => panic!("n{node} answered {other:?}"),
        }
    }

    async fn bounds(&self, node: u16) -> (u64, Option<u64>) {
        match self.call(node, Request::Bounds).await {
            LocalReply::Bounds { min, max } => (min.0, max.map(|slot| slot.0)),
            other => panic!("n{node} answered {other:?}"),
        }
    }

    /// Waits until all running nodes have decided `slot`, and returns the value they agree on.
    async fn wait_decided(&self, slot: u64) -> Bytes {
        let mut values = Vec::new();
        wait_until(&format!("slot {slot} is decided everywhere"), async || {
            values.clear();
            for node in self.running.keys() {
                if let Fate::Decided(Value::Data(value)) = self.fate(node.0, slot).await {
                    values.push(value);
                }
            }
            values.len() == self.running.len()
        })
        .await;
        assert!(values.windows(2).all(|pair| pair[0] == pair[1]), "slot {slot}: {values:?}");
        values.swap_remove(0)
    }
}

async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + TEST_TIMEOUT;
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Exercises Start, Fate, Done, Min and Max across node restarts.
async fn check_instance_api(network: Arc<dyn Network>) {
    let mut cluster = TestCluster::new(network).await;
    cluster.start_all().await;
    assert_eq!(cluster.bounds(1).await, (0, None), "no slot was started yet");
    assert_eq!(cluster.fate(2, 0).await, Fate::Pending, "no slot is decided yet");

    // Start slots out of order and on different nodes. All three compete for slot 1.
    cluster.start_instance(2, 7, "seven").await;
    cluster.start_instance(3, 0, "zero").await;
    for (node, value) in [(1, "by one"), (2, "by two"), (3, "by three")] {
        cluster.start_instance(node, 1, value).await;
    }
    assert_eq!(cluster.wait_decided(7).await, "seven");
    assert_eq!(cluster.wait_decided(0).await, "zero");
    let winner = cluster.wait_decided(1).await;
    assert!(["by one", "by two", "by three"].contains(&&*String::from_utf8_lossy(&winner)));
    assert_eq!(cluster.fate(1, 3).await, Fate::Pending, "slot 3 was never started");
    for node in 1..=3 {
        assert_eq!(cluster.bounds(node).await, (0, Some(7)), "n{node}");
    }
    // Starting a decided slot does not change its value.
    cluster.start_instance(1, 7, "another").await;
    assert_eq!(cluster.wait_decided(7).await, "seven");
    let reply = cluster.call(1, Request::Append(Bytes::from("command"))).await;
    let is_rejected =
        matches!(reply, LocalReply::Error(RequestError::Malformed | RequestError::NotLeader(_)));
    assert!(is_rejected, "Append must fail in Explicit mode: {reply:?}");

    // A majority decides without n3, which catches up after its restart.
    cluster.stop(NodeId(3)).await;
    cluster.start_instance(1, 2, "by a majority").await;
    assert_eq!(cluster.wait_decided(2).await, "by a majority");
    cluster.start(NodeId(3)).await;
    assert_eq!(cluster.wait_decided(2).await, "by a majority");

    // A slot is forgotten only once all nodes are done with it.
    for node in 1..=2 {
        assert_eq!(cluster.call(node, Request::Done(Slot(1))).await, LocalReply::Ack);
    }
    assert_eq!(cluster.wait_decided(0).await, "zero", "n3 still needs slot 0");
    assert_eq!(cluster.call(3, Request::Done(Slot(2))).await, LocalReply::Ack);
    wait_until("the first two slots are forgotten", async || {
        let mut mins = Vec::new();
        for node in 1..=3 {
            mins.push(cluster.bounds(node).await.0);
        }
        mins == [2, 2, 2]
    })
    .await;
    assert_eq!(cluster.fate(1, 1).await, Fate::Forgotten);

    // All nodes restart from their files.
    for node in (1..=3).map(NodeId) {
        cluster.stop(node).await;
    }
    cluster.start_all().await;
    assert_eq!(cluster.wait_decided(7).await, "seven");
    assert_eq!(cluster.wait_decided(2).await, "by a majority");
    assert_eq!(cluster.fate(2, 1).await, Fate::Forgotten, "still forgotten after the restart");
    cluster.start_instance(3, 8, "after restart").await;
    assert_eq!(cluster.wait_decided(8).await, "after restart");
    for node in (1..=3).map(NodeId) {
        cluster.stop(node).await;
    }
}

#[tokio::test]
async fn instance_api_works_over_tcp() {
    check_instance_api(Arc::new(TcpNetwork)).await;
}

#[tokio::test]
async fn instance_api_works_over_memory_network() {
    check_instance_api(Arc::new(MemoryNetwork::new())).await;
}
