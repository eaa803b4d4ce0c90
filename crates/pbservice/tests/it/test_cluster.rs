//! An in-process cluster of real servers with network fault injection.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use net::{Addr, FaultInjector, Network};
use pbservice::{
    Client, Config, Connections, NodeOptions, NodeStorage, Reply, Request, ServerNode, Status,
    config::CHECKPOINT_BYTES,
};
use protocol::NodeId;
use viewservice::{SERVICE_NODE, View, server as views};

/// The view service's label in the fault injector.
pub const VIEW_LABEL: &str = "view";

/// Converts a string to `Bytes`.
pub fn b(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Returns a server's label in the fault injector.
pub fn label(id: u16) -> String {
    format!("n{id}")
}

/// A view service, its servers, and the fault injector between them and their clients.
pub struct TestCluster {
    network: Arc<dyn Network>,
    pub faults: FaultInjector,
    /// `None` while the view service is down.
    pub service: Option<views::Service>,
    pub view_addr: Addr,
    pub running: BTreeMap<u16, ServerNode>,
    /// The checkpoint threshold for servers started from now on.
    pub checkpoint_bytes: usize,
}

impl TestCluster {
    /// Starts an in-memory view service without servers.
    pub async fn new(network: Arc<dyn Network>) -> Self {
        Self::with_storage(network, NodeStorage::in_memory(0)).await
    }

    pub async fn with_storage(network: Arc<dyn Network>, storage: NodeStorage) -> Self {
        let mut cluster = Self {
            network,
            faults: FaultInjector::new(),
            service: None,
            view_addr: Addr::any(),
            running: BTreeMap::new(),
            checkpoint_bytes: CHECKPOINT_BYTES,
        };
        cluster.start_service(storage).await;
        cluster
    }

    /// Returns the network with the faults that apply to `label`.
    pub fn network(&self, label: &str) -> Arc<dyn Network> {
        Arc::new(self.faults.wrap(Arc::clone(&self.network), label))
    }

    /// Starts the view service, on its previous address after a restart.
    pub async fn start_service(&mut self, storage: NodeStorage) {
        let (network, addr) = (self.network(VIEW_LABEL), self.view_addr.clone());
        let options = views::NodeOptions { network, me: SERVICE_NODE, addr, storage };
        let service = views::open(options).await.expect("the view service");
        self.view_addr = service.addr.clone();
        self.service = Some(service);
    }

    /// Starts an in-memory server.
    pub async fn start(&mut self, id: u16) {
        self.start_on(id, NodeStorage::in_memory(u64::from(id))).await;
    }

    pub async fn start_on(&mut self, id: u16, storage: NodeStorage) {
        let node = self.open(id, &label(id), storage).await;
        self.running.insert(id, node);
    }

    /// Starts a server under the fault label `label`, without adding it to `running`.
    pub async fn open(&self, id: u16, label: &str, storage: NodeStorage) -> ServerNode {
        let config =
            Config { checkpoint_bytes: self.checkpoint_bytes, ..Config::new(NodeId(id), "") };
        let (network, view_addr, addr) = (self.network(label), self.view_addr.clone(), Addr::any());
        let options = NodeOptions { network, addr, view_addr, storage };
        pbservice::server::open(config, options)
            .await
            .unwrap_or_else(|error| panic!("n{id}: {error}"))
    }

    /// Starts a cluster with primary n1 and synced backup n2.
    pub async fn pair(network: Arc<dyn Network>) -> Self {
        let mut cluster = Self::new(network).await;
        cluster.start(1).await;
        cluster.wait_for_members(1, None).await;
        cluster.start(2).await;
        cluster.wait_for_members(1, Some(2)).await;
        cluster
    }

    /// Stops a server without a graceful shutdown.
    pub fn kill(&mut self, id: u16) {
        drop(self.running.remove(&id).expect("the node is running"));
    }

    pub async fn shutdown(&mut self) {
        for (_, node) in std::mem::take(&mut self.running) {
            node.shutdown().await.expect("shutdown");
        }
        if let Some(service) = self.service.take() {
            service.shutdown().await.expect("shutdown");
        }
    }

    /// Returns the view service's status.
    pub async fn view_status(&self) -> viewservice::Status {
        let service = self.service.as_ref().expect("the view service is running");
        match service.handle.request(None, viewservice::Request::Status).await {
            Ok(viewservice::Reply::Status(status)) => status,
            other => panic!("{other:?}"),
        }
    }

    /// Waits until the view has these members and is acknowledged: its backup, if any, has the full
    /// state.
    pub async fn wait_for_members(&self, primary: u16, backup: Option<u16>) -> View {
        self.wait_for_view(&format!("n{primary} with {backup:?}"), |view| {
            node_id(view.primary.as_ref()) == Some(primary)
                && node_id(view.backup.as_ref()) == backup
        })
        .await
    }

    /// Waits for an acknowledged view that satisfies `condition`.
    pub async fn wait_for_view(
        &self,
        description: &str,
        condition: impl Fn(&View) -> bool,
    ) -> View {
        let mut found = View::default();
        wait_until(description, async || {
            let status = self.view_status().await;
            found = status.view;
            status.is_acknowledged && condition(&found)
        })
        .await;
        found
    }

    /// Returns a server's status.
    pub async fn status(&self, id: u16) -> Status {
        match self.running[&id].handle.request(None, Request::Status).await {
            Ok(Reply::Status(status)) => status.server,
            other => panic!("{other:?}"),
        }
    }

    /// Returns client connections under the fault label `label`.
    pub fn connections(&self, label: &str) -> Connections {
        Connections::new(self.network(label), self.view_addr.clone(), 1)
    }

    /// Returns a client with the fault label `c{number}` and a long timeout.
    pub fn client(&self, number: u64) -> Client {
        let mut client = Client::new(self.connections(&format!("c{number}")), number);
        client.timeout = Duration::from_secs(20);
        client
    }
}

fn node_id(server: Option<&viewservice::MemberAddr>) -> Option<u16> {
    server.map(|server| server.member.node.0)
}

/// Polls `condition` until it holds. Panics after 60 seconds.
pub async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    if tokio::time::timeout(Duration::from_secs(60), wait).await.is_err() {
        panic!("timed out waiting for: {description}");
    }
}
