//! A gateway in the fuzzer's process, in front of one node whose disks and network are in memory.
//!
//! A panic on any thread ends the process, so libFuzzer reports it.

use std::{
    collections::BTreeMap,
    io::{self, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
};

use cluster::{Node, registry::GroupId, storage::Storage};
use futures_util::future::BoxFuture;
use gateway::{Gateway, Limits, Monitor, Store, monitor::Samples, users::Users};
use net::MemoryNetwork;
use wal::{Disk, OpenError, SimDisk};

/// The addresses of a gateway, which runs until this is dropped.
pub struct Server {
    pub redis: SocketAddr,
    pub http: SocketAddr,
    _gateway: Gateway,
}

impl Server {
    /// Starts the node and the gateway. Requests wait until the node is ready.
    pub fn start() -> Self {
        // Unlike Rust's `main`, that of libFuzzer lets this signal end the process.
        signal_hook::flag::register(signal_hook::consts::SIGPIPE, Arc::default()).unwrap();

        let network = Arc::new(MemoryNetwork::new());
        let config = cluster::Config {
            storage: Arc::new(MemoryStorage::default()),
            network: network.clone(),
            ..cluster::Config::new("")
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let mut node = runtime.block_on(Node::start(config)).unwrap();
        let store = Store::new(network, node.addr());
        thread::spawn(move || runtime.block_on(node.wait()).expect("the node keeps running"));

        let redis_listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let http_listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let redis = redis_listener.local_addr().unwrap();
        let http = http_listener.local_addr().unwrap();
        let config = gateway::Config {
            redis: Some(redis_listener),
            http: Some(http_listener),
            store: Some(store),
            certificates: None,
            users: Users::everybody(),
            limits: Arc::new(Limits::default),
            monitor: Arc::new(Healthy),
        };
        Self { redis, http, _gateway: Gateway::start(config).unwrap() }
    }
}

/// Sends `request` on a new connection, which the gateway closes after its last reply.
pub fn send(to: SocketAddr, request: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(to).unwrap();
    // The gateway may have refused the request already.
    _ = stream.write_all(request).and_then(|()| stream.shutdown(Shutdown::Write));
    stream
}

#[derive(Default)]
struct MemoryStorage(Mutex<BTreeMap<String, Arc<SimDisk>>>);

impl Storage for MemoryStorage {
    fn disk(&self, name: &str) -> Result<Arc<dyn Disk>, OpenError> {
        Ok(self.0.lock().unwrap().entry(name.into()).or_default().clone())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.0.lock().unwrap().keys().cloned().collect())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.lock().unwrap().remove(name);
        Ok(())
    }

    fn log_config(&self, _: GroupId) -> wal::Config {
        let segment_bytes = wal::Config::small().segment_bytes;
        wal::Config { inline: true, segment_bytes, ..wal::Config::default() }
    }
}

struct Healthy;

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
        Box::pin(async { Ok(String::new()) })
    }
}
