//! A cluster of three nodes in the test's process, and gateways in front of it.

use std::{
    net::{SocketAddr, TcpListener},
    path::Path,
    sync::Arc,
    time::Duration,
};

use cluster::{Admin, Client, Config, Node, registry::FIRST_SET};
use futures_util::future::{BoxFuture, select_all};
use gateway::{
    Gateway, Limits, Monitor, Store,
    monitor::Samples,
    users::{self, Permissions, Users},
};
use net::{Network, TcpNetwork};
use paxosrsm::memory::MemoryLimit;
use tempfile::TempDir;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{sleep, timeout},
};

/// The time limit for any expected event.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// The open files that the clusters of [`CLUSTER_SLOTS`] need together.
const MIN_OPEN_FILES: usize = 1024;

/// Limits the clusters that run at once under `cargo test`, since each takes about 200 open files.
static CLUSTER_SLOTS: Semaphore = Semaphore::const_new(4);

/// Waits for `event`, and fails the test after [`TIMEOUT`].
pub async fn within_timeout<T>(event: impl Future<Output = T>) -> T {
    timeout(TIMEOUT, event).await.expect("the expected event happens in time")
}

/// Adds a user to the file at `path`, and returns its password.
pub fn save_user(path: &Path, name: &str, permissions: Permissions) -> String {
    let added = users::add(path, name, permissions).unwrap();
    std::fs::write(path, added.text).unwrap();
    added.password
}

pub struct Cluster {
    pub nodes: Vec<Node>,
    pub client: Client,
    pub dir: TempDir,
    _slot: SemaphorePermit<'static>,
}

/// A gateway and its addresses.
pub struct Served {
    pub redis: SocketAddr,
    pub http: SocketAddr,
    pub gateway: Gateway,
}

impl Cluster {
    /// Starts three nodes, and waits until each holds a replica of every group.
    pub async fn start() -> Self {
        Self::start_with_memory(None).await
    }

    pub async fn start_with_memory(memory: Option<MemoryLimit>) -> Self {
        let limit = net::raise_open_file_limit();
        assert!(limit >= MIN_OPEN_FILES, "`ulimit -Hn` is {limit}; raise it to {MIN_OPEN_FILES}");
        let _slot = CLUSTER_SLOTS.acquire().await.unwrap();

        let dir = TempDir::new_in(simulator::scratch_dir()).expect("a directory for the nodes");
        let mut nodes: Vec<Node> = Vec::new();
        for name in ["1", "2", "3"] {
            let join = match nodes.first() {
                Some(first) => vec![first.addr().into()],
                None => Vec::new(),
            };
            let config = Config {
                listen: "127.0.0.1:0".into(),
                join,
                memory: memory.clone(),
                ..Config::new(dir.path().join(name))
            };
            nodes.push(Node::start(config).await.expect("the node starts"));
        }

        let addr = &*nodes[0].addr().to_owned();
        let settle = async {
            while !is_complete(addr).await {
                sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::select! {
            result = timeout(TIMEOUT, settle) => result.expect("each group gets three voters"),
            (result, ..) = select_all(nodes.iter_mut().map(|node| Box::pin(node.wait()))) => {
                panic!("a node in {} has stopped: {}", dir.path().display(), result.unwrap_err())
            }
        }

        let client = Client::connect(addr).await.unwrap().with_timeout(TIMEOUT);
        client.get("").await.unwrap();
        Self { nodes, client, dir, _slot }
    }

    pub fn gateway(&self, users: Users) -> Served {
        self.gateway_over(Arc::new(TcpNetwork), users, Limits::default())
    }

    /// Starts a gateway that reaches the nodes over `network`.
    pub fn gateway_over(&self, network: Arc<dyn Network>, users: Users, limits: Limits) -> Served {
        self.gateway_following(network, users, Arc::new(move || limits))
    }

    /// Starts a gateway whose limits may change.
    pub fn gateway_following(
        &self,
        network: Arc<dyn Network>,
        users: Users,
        limits: gateway::CurrentLimits,
    ) -> Served {
        let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [redis, http] = listeners.each_ref().map(|listener| listener.local_addr().unwrap());
        let [redis_listener, http_listener] = listeners.map(Some);
        let config = gateway::Config {
            redis: redis_listener,
            http: http_listener,
            store: Some(Store::new(network, self.nodes[0].addr())),
            certificates: None,
            users,
            limits,
            monitor: Arc::new(Healthy),
        };
        Served { redis, http, gateway: Gateway::start(config).unwrap() }
    }
}

async fn is_complete(addr: &str) -> bool {
    let network: Arc<dyn Network> = Arc::new(TcpNetwork);
    let Ok(mut admin) = Admin::connect(&network, &[addr.into()], TIMEOUT).await else {
        return false;
    };
    let overview = admin.overview().await;
    let memberships = overview.memberships(FIRST_SET);
    memberships.is_some_and(|all| all.iter().all(|membership| membership.voters.len() == 3))
}

/// The monitor of a node without faults. The real ones are tested with the binary.
pub struct Healthy;

impl Monitor for Healthy {
    fn health(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async { Vec::new() })
    }

    fn readiness(&self) -> BoxFuture<'_, Vec<String>> {
        self.health()
    }

    fn metrics(&self) -> BoxFuture<'_, Samples> {
        Box::pin(async { Samples::default() })
    }

    fn status(&self, _: Option<cluster::ClusterId>) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(async { Ok("{}\n".into()) })
    }
}
