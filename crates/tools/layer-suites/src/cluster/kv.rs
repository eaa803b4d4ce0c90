//! A replicated key/value store in a [`TestCluster`].

use futures_util::future::select_all;
use paxosrsm::{consensus::Role, message::NodeStatus};
use protocol::NodeId;

use super::{CLIENT_TIMEOUT, Parts, Service, TestCluster, wait_until};

impl TestCluster {
    /// Starts a key/value store, and waits until all its nodes accept clients.
    pub async fn kv(parts: Parts) -> Self {
        let cluster = Self::group(parts, Service::Kv).await;
        let connections = cluster.kv_connections("operator");
        for node in cluster.nodes() {
            wait_until("the node is founded", async || connections.status(node).await.is_ok())
                .await;
        }
        cluster
    }

    /// Connects to the key/value store under the fault label `label`.
    #[must_use]
    pub fn kv_connections(&self, label: &str) -> kvpaxos::Connections {
        kvpaxos::Connections::new(self.network(label), self.addrs(), 1)
    }

    /// Returns a client of the key/value store with a long timeout.
    #[must_use]
    pub fn kv_client(&self, seed: u64) -> kvpaxos::Client {
        let mut client = kvpaxos::Client::new(self.kv_connections("client"), seed);
        client.timeout = CLIENT_TIMEOUT;
        client
    }

    /// Returns the status of a node of the key/value store.
    pub async fn kv_status(&self, node: NodeId) -> NodeStatus {
        self.kv_connections("operator").status(node).await.expect("a status")
    }

    /// Waits until a node of the key/value store reports itself as the leader.
    pub async fn kv_leader(&self) -> NodeId {
        let connections = self.kv_connections("operator");
        let is_leader = |status: NodeStatus| status.replica.consensus.role == Role::Leader;
        let elected = async |node| {
            let leads = async || connections.status(node).await.is_ok_and(is_leader);
            wait_until("a node leads", leads).await;
            node
        };
        let waits = self.running.keys().map(|node| Box::pin(elected(*node)));
        let (leader, ..) = select_all(waits).await;
        leader
    }
}
