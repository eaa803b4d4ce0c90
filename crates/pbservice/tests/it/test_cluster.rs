//! A view service and servers in one process, each on its own network in one weather, and the
//! clients that use them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use net::{Addr, FaultInjector, Network};
use pbservice::{
    Client, Config, Connections, Node, NodeOptions, Reply, Request, Status, Storage,
    config::CHECKPOINT_BYTES,
};
use protocol::NodeId;
use viewservice::{SERVICE_NODE, View, server as views};

pub const CLUSTER: u64 = 7;

/// The label of the view service in the weather.
pub const VIEW_LABEL: &str = "view";

pub fn b(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// The label of a server in the weather.
pub fn label(id: u16) -> String {
    format!("n{id}")
}

/// A view service, servers, and the weather between them and their clients.
pub struct TestCluster {
    network: Arc<dyn Network>,
    pub faults: FaultInjector,
    /// `None` while it is away.
    pub service: Option<views::Service>,
    pub view_addr: Addr,
    pub running: BTreeMap<u16, Node>,
    /// Bytes of a log from which on a server writes its state down again.
    pub checkpoint_bytes: usize,
}

impl TestCluster {
    /// A view service with nothing but its memory, and no server yet.
    pub async fn new(network: Arc<dyn Network>) -> Self {
        Self::with_storage(network, Storage::in_memory(0)).await
    }

    pub async fn with_storage(network: Arc<dyn Network>, storage: Storage) -> Self {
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

    /// The network as `label` sees it.
    pub fn network(&self, label: &str) -> Arc<dyn Network> {
        Arc::new(self.faults.wrap(Arc::clone(&self.network), label))
    }

    /// Starts the view service; again where it was, if it was there before.
    pub async fn start_service(&mut self, storage: Storage) {
        let (network, addr) = (self.network(VIEW_LABEL), self.view_addr.clone());
        let options =
            views::NodeOptions { network, cluster: CLUSTER, me: SERVICE_NODE, addr, storage };
        let service = views::open(options).await.expect("the view service");
        self.view_addr = service.addr.clone();
        self.service = Some(service);
    }

    /// Starts a server with nothing but its memory.
    pub async fn start(&mut self, id: u16) {
        self.start_on(id, Storage::in_memory(u64::from(id))).await;
    }

    pub async fn start_on(&mut self, id: u16, storage: Storage) {
        let node = self.open(id, &label(id), storage).await;
        self.running.insert(id, node);
    }

    /// A server called `me` in the weather of `label`, not among those that run.
    pub async fn open(&self, id: u16, label: &str, storage: Storage) -> Node {
        let config =
            Config { checkpoint_bytes: self.checkpoint_bytes, ..Config::new(NodeId(id), "") };
        let (network, view_addr, addr) = (self.network(label), self.view_addr.clone(), Addr::any());
        let options = NodeOptions { network, cluster: CLUSTER, addr, view_addr, storage };
        pbservice::server::open(config, options)
            .await
            .unwrap_or_else(|error| panic!("n{id}: {error}"))
    }

    /// Servers 1 and 2, primary and backup, and the backup has everything.
    pub async fn pair(network: Arc<dyn Network>) -> Self {
        let mut cluster = Self::new(network).await;
        cluster.start(1).await;
        cluster.wait_for_members(1, None).await;
        cluster.start(2).await;
        cluster.wait_for_members(1, Some(2)).await;
        cluster
    }

    /// Ends a server at once, in the middle of whatever it does.
    pub fn kill(&mut self, id: u16) {
        drop(self.running.remove(&id).expect("it runs"));
    }

    pub async fn shutdown(&mut self) {
        for (_, node) in std::mem::take(&mut self.running) {
            node.shutdown().await.expect("its log is sound");
        }
        if let Some(service) = self.service.take() {
            service.shutdown().await.expect("its log is sound");
        }
    }

    /// How the view service sees the world.
    pub async fn view_status(&self) -> viewservice::Status {
        let service = self.service.as_ref().expect("it runs");
        match service.handle.request(None, viewservice::Request::Status).await {
            Ok(viewservice::Reply::Status(status)) => status,
            other => panic!("{other:?}"),
        }
    }

    /// Waits until these two are primary and backup, and the view is acknowledged.
    pub async fn wait_for_members(&self, primary: u16, backup: Option<u16>) -> View {
        self.wait_for_view(&format!("n{primary} with {backup:?}"), |view| {
            node(view, 1) == Some(primary) && node(view, 2) == backup
        })
        .await
    }

    /// Waits until the view in force is as wanted, and acknowledged.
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

    /// How a server sees itself.
    pub async fn status(&self, id: u16) -> Status {
        match self.running[&id].handle.request(None, Request::Status).await {
            Ok(Reply::Status(status)) => status.server,
            other => panic!("{other:?}"),
        }
    }

    /// Connections of whoever is called `label` in the weather.
    pub fn connections(&self, label: &str) -> Connections {
        Connections::new(self.network(label), CLUSTER, self.view_addr.clone(), 1)
    }

    /// A client called `c1`, `c2` and so on, with patience.
    pub fn client(&self, number: u64) -> Client {
        let mut client = Client::new(self.connections(&format!("c{number}")), number);
        client.timeout = Duration::from_secs(20);
        client
    }
}

/// Who is primary (1) or backup (2) of a view.
fn node(view: &View, position: usize) -> Option<u16> {
    let server = if position == 1 { &view.primary } else { &view.backup };
    server.as_ref().map(|server| server.member.node.0)
}

/// Waits until something is so.
pub async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    if tokio::time::timeout(Duration::from_secs(60), wait).await.is_err() {
        panic!("it never came true: {description}");
    }
}
