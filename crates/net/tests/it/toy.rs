//! A service of five calls, and everything needed to serve and to call it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use net::{
    Addr, Bounds, CallError, Calls, Hello, Mount, Network, Peers, PeersConfig, Running, Server,
    Weather,
};
use protocol::NodeId;
use serde::{Deserialize, Serialize};

pub const CLUSTER: u64 = 42;
pub const SERVER: NodeId = NodeId(1);
pub const CALLER: NodeId = NodeId(2);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    Echo(Bytes),
    WhoAmI,
    Zeros(usize),
    Hang,
    BlowUp,
}

#[derive(Clone, Debug, Serialize, Deserialize, PartialEq)]
pub enum Reply {
    Bytes(Bytes),
    You(Option<NodeId>),
}

pub type ToyPeers = Peers<Request, Reply>;

pub fn mount(bounds: Bounds) -> Mount {
    Mount::calls(bounds, |peer, request| async move {
        Ok(match request {
            Request::Echo(bytes) => Reply::Bytes(bytes),
            Request::WhoAmI => Reply::You(peer),
            Request::Zeros(count) => Reply::Bytes(vec![0; count].into()),
            Request::Hang => std::future::pending().await,
            Request::BlowUp => panic!("a handler panics on purpose"),
        })
    })
}

pub trait Counted {
    fn count(&self, name: &str) -> u64;

    /// Waits until the counter has this value.
    async fn counts(&self, name: &str, value: u64) {
        until(name, || self.count(name) == value).await;
    }
}

impl<D> Counted for Running<D> {
    fn count(&self, name: &str) -> u64 {
        self.counters.snapshot()[name]
    }
}

pub async fn serve_with(network: &dyn Network, addr: &Addr, server: Server) -> Running {
    server.start(network.listen(addr).await.unwrap())
}

pub async fn serve_at(network: &dyn Network, addr: &Addr) -> Running {
    let server = Server::new(CLUSTER, SERVER).mount("toy", mount(Bounds::CLIENT));
    serve_with(network, addr, server).await
}

pub async fn serve(network: &dyn Network) -> Running {
    serve_at(network, &Addr::any()).await
}

/// A server `n1` and a connected caller `n2`, with fault injection between them.
pub async fn connected(network: impl Network) -> (Weather, Running, ToyPeers) {
    let (weather, network) = (Weather::new(), Arc::new(network));
    let served = serve(&weather.over(network.clone(), "n1")).await;
    let peers = peers(Arc::new(weather.over(network, "n2")), &served.addr);
    echo(&peers, "before").await;
    (weather, served, peers)
}

pub fn hello() -> Hello {
    Hello { cluster: CLUSTER, node: Some(CALLER), service: "toy".into() }
}

pub fn peers_with(network: Arc<dyn Network>, addr: &Addr, hello: Hello) -> ToyPeers {
    Peers::new(
        network,
        PeersConfig {
            hello,
            addrs: BTreeMap::from([(SERVER, addr.clone())]),
            bounds: Bounds::CLIENT,
            patience: |request| match request {
                Request::Hang => Duration::from_millis(200),
                _ => Duration::from_secs(5),
            },
            seed: 1,
        },
    )
}

pub fn peers(network: Arc<dyn Network>, addr: &Addr) -> ToyPeers {
    peers_with(network, addr, hello())
}

pub async fn ask(peers: &ToyPeers, request: Request) -> Result<Reply, CallError> {
    peers.call(SERVER, request).await
}

/// A call that must succeed.
pub async fn echo(peers: &ToyPeers, text: &'static str) {
    let reply = ask(peers, Request::Echo(text.into())).await.unwrap();
    assert_eq!(reply, Reply::Bytes(text.into()));
}

/// Calls until one succeeds; each failure must be one that leaves hope.
pub async fn echo_in_the_end(peers: &ToyPeers) {
    let until_it_works = async {
        while ask(peers, Request::Echo("hello".into())).await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), until_it_works).await.expect("reachable again");
}

/// Waits for a condition; fails if it does not come true in ten seconds.
pub async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    if tokio::time::timeout(Duration::from_secs(10), wait).await.is_err() {
        panic!("did not come true: {what}");
    }
}
