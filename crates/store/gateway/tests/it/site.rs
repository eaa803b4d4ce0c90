//! One node and a gateway, in virtual time.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
};

use cluster::{Client, Config, Node, registry::GroupId, storage::Storage};
use gateway::{InProcess, Limits, Store, users::Users};
use net::{Connection, FaultInjector, MemoryNetwork, Network};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use wal::{Disk, NodeStorage, OpenError, SimDisk, storage::SnapshotExecutor};

use crate::fixture::{Healthy, TIMEOUT, within_timeout};

const ADDR: &str = "127.0.0.1:7001";

/// Disks in memory, which need no thread.
#[derive(Default)]
struct SimStorage(Mutex<BTreeMap<String, SimDisk>>);

impl Storage for SimStorage {
    fn disk(&self, name: &str) -> Result<Arc<dyn Disk>, OpenError> {
        Ok(Arc::new(self.0.lock().unwrap().entry(name.to_owned()).or_default().clone()))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.0.lock().unwrap().keys().filter(|name| !name.is_empty()).cloned().collect())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.lock().unwrap().remove(name);
        Ok(())
    }

    fn log_config(&self, _: GroupId) -> wal::Config {
        wal::Config { inline: true, ..wal::Config::small() }
    }

    fn adapt(&self, replica: NodeStorage) -> NodeStorage {
        let executor = SnapshotExecutor::Task(Arc::new(|| Box::pin(std::future::ready(()))));
        NodeStorage { snapshot_executor: executor, ..replica }
    }
}

/// One node, and a gateway on another machine.
pub struct Site {
    pub gateway: InProcess,
    pub faults: FaultInjector,
    /// A client that no fault affects.
    pub client: Client,
    _node: Node,
}

impl Site {
    pub async fn start() -> Self {
        let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
        let faults = FaultInjector::new();
        let config = Config {
            network: Arc::new(faults.wrap(Arc::clone(&network), "node")),
            storage: Arc::new(SimStorage::default()),
            ..Config::new("")
        };
        let node = Node::start(config).await.unwrap();
        let client = Client::connect_over(Arc::clone(&network), ADDR).await.unwrap();
        let client = client.with_timeout(TIMEOUT);
        client.get("").await.unwrap();

        let store = Store::new(Arc::new(faults.wrap(network, "gateway")), ADDR);
        let gateway =
            InProcess::start(store, Users::everybody(), Limits::default(), Arc::new(Healthy));
        Self { gateway, faults, client, _node: node }
    }

    /// Returns a Redis connection that has been served.
    pub async fn redis(&self) -> Lines {
        let mut redis = Lines::new(self.gateway.connect_redis().await);
        assert_eq!(redis.call("SET k v").await.unwrap(), "+OK");
        redis
    }

    pub async fn is_http_closed_after_reply(&self) -> bool {
        let mut http = Lines::new(self.gateway.connect_http().await);
        http.send("GET /v1/kv/k HTTP/1.1\r\n").await;
        loop {
            match http.next().await.unwrap().as_str() {
                "connection: close" => return true,
                "" => return false,
                _ => {}
            }
        }
    }
}

/// A connection whose requests and replies are lines.
pub struct Lines(BufReader<Connection>);

impl Lines {
    pub fn new(connection: Connection) -> Self {
        Self(BufReader::new(connection))
    }

    pub async fn send(&mut self, line: &str) {
        self.0.write_all(format!("{line}\r\n").as_bytes()).await.unwrap();
    }

    /// Returns the next line, or `None` if the gateway has closed the connection.
    pub async fn next(&mut self) -> Option<String> {
        let mut line = String::new();
        within_timeout(self.0.read_line(&mut line)).await.unwrap();
        line.strip_suffix("\r\n").map(str::to_owned)
    }

    pub async fn call(&mut self, line: &str) -> Option<String> {
        self.send(line).await;
        self.next().await
    }

    /// Returns all lines until the gateway closes the connection.
    pub async fn rest(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        while let Some(line) = self.next().await {
            lines.push(line);
        }
        lines
    }
}
