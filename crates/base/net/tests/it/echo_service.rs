//! An echo service for tests, with helpers to serve and call it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use net::{
    Addr, CallError, ConnectionLimits, FaultInjector, Identity, Network, PeerTransport, Peers,
    PeersConfig, RpcService, RunningNode, Server, handshake::Hello,
};
use protocol::NodeId;
use serde::{Deserialize, Serialize};

pub const CLUSTER: u64 = 42;
pub const SERVER: NodeId = NodeId(1);
pub const CLIENT: NodeId = NodeId(2);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    Echo(Bytes),
    WhoAmI,
    Zeros(usize),
    Hang,
    Panic,
}

#[derive(Clone, Debug, Serialize, Deserialize, PartialEq)]
pub enum Reply {
    Bytes(Bytes),
    PeerId(Option<NodeId>),
}

pub type EchoClient = Peers<Request, Reply>;

pub fn service(limits: ConnectionLimits) -> RpcService {
    RpcService::from_fn(limits, |peer, request| async move {
        Ok(match request {
            Request::Echo(bytes) => Reply::Bytes(bytes),
            Request::WhoAmI => Reply::PeerId(peer),
            Request::Zeros(count) => Reply::Bytes(vec![0; count].into()),
            Request::Hang => std::future::pending().await,
            Request::Panic => panic!("a handler panics on purpose"),
        })
    })
}

pub trait CountersExt {
    fn count(&self, name: &str) -> u64;

    /// Waits until the counter has this value.
    async fn wait_for_count(&self, name: &str, value: u64) {
        wait_until(name, || self.count(name) == value).await;
    }
}

impl<D> CountersExt for RunningNode<D> {
    fn count(&self, name: &str) -> u64 {
        self.counters.snapshot()[name]
    }
}

pub async fn serve_with(network: &dyn Network, addr: &Addr, server: Server) -> RunningNode {
    server.start(network.listen(addr).await.unwrap())
}

pub async fn serve_at(network: &dyn Network, addr: &Addr) -> RunningNode {
    let server = Server::new(Identity::fixed(protocol::ClusterId(CLUSTER), SERVER))
        .mount("echo", service(ConnectionLimits::CLIENT));
    serve_with(network, addr, server).await
}

pub async fn serve(network: &dyn Network) -> RunningNode {
    serve_at(network, &Addr::any()).await
}

/// The result of [`connected`].
pub struct Connected {
    pub faults: FaultInjector,
    /// The server stops when this is dropped.
    pub server: RunningNode,
    pub peers: EchoClient,
}

/// Starts server `n1` and a connected client `n2`, with fault injection between them.
pub async fn connected(network: impl Network) -> Connected {
    let faults = FaultInjector::new();
    let network = Arc::new(network);
    let server = serve(&faults.wrap(network.clone(), "n1")).await;
    let peers = peers(Arc::new(faults.wrap(network, "n2")), &server.addr);
    echo(&peers, "before").await;
    Connected { faults, server, peers }
}

pub fn hello() -> Hello {
    identity().hello("echo")
}

fn identity() -> Identity {
    Identity::fixed(protocol::ClusterId(CLUSTER), CLIENT)
}

pub fn peers_with(network: Arc<dyn Network>, addr: &Addr, identity: Identity) -> EchoClient {
    Peers::new(
        network,
        PeersConfig {
            identity,
            service: "echo".into(),
            addrs: BTreeMap::from([(SERVER, addr.clone())]),
            limits: ConnectionLimits::CLIENT,
            call_timeout: |request| match request {
                Request::Hang => Duration::from_millis(200),
                _ => Duration::from_secs(5),
            },
            seed: 1,
        },
    )
}

pub fn peers(network: Arc<dyn Network>, addr: &Addr) -> EchoClient {
    peers_with(network, addr, identity())
}

pub async fn call(peers: &EchoClient, request: Request) -> Result<Reply, CallError> {
    peers.call(SERVER, request).await
}

/// Makes an echo call and asserts that it succeeds.
pub async fn echo(peers: &EchoClient, text: &'static str) {
    let reply = call(peers, Request::Echo(text.into())).await.unwrap();
    assert_eq!(reply, Reply::Bytes(text.into()));
}

/// Retries an echo call until it succeeds. Panics after ten seconds.
pub async fn echo_eventually(peers: &EchoClient) {
    let retry = async {
        while call(peers, Request::Echo("hello".into())).await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), retry).await.expect("reachable again");
}

/// Waits until `condition` holds. Panics after ten seconds.
pub async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    if tokio::time::timeout(Duration::from_secs(10), wait).await.is_err() {
        panic!("timed out waiting for: {description}");
    }
}
