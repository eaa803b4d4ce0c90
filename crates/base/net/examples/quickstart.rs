//! Calls a service over an in-process network before, during and after a partition.
//!
//! `cargo run -p net --example quickstart`

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use net::{
    Addr, ConnectionLimits, FaultInjector, Identity, MemoryNetwork, Network, PeerTransport, Peers,
    PeersConfig, RpcService, Server,
};
use protocol::{ClusterId, NodeId};

const CLUSTER: ClusterId = ClusterId(7);

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> std::io::Result<()> {
    let n1 = NodeId(1);
    let n2 = NodeId(2);

    // Each node gets its own view of one network, so that the injector can separate the nodes.
    let faults = FaultInjector::new();
    let memory = Arc::new(MemoryNetwork::new());
    let n1_network = faults.wrap(memory.clone(), "n1");
    let n2_network = faults.wrap(memory, "n2");

    // Node n1 serves a greeting.
    let service = RpcService::from_fn(ConnectionLimits::PEER, |peer, name: String| async move {
        let from = peer.map_or("a client".into(), |node| node.to_string());
        Ok(format!("hello {name}, called by {from}"))
    });
    let listener = n1_network.listen(&Addr::any()).await?;
    let server =
        Server::new(Identity::fixed(CLUSTER, n1)).mount("greeter", service).start(listener);

    // Node n2 connects to n1 when it makes its first call.
    let config = PeersConfig {
        identity: Identity::caller(Some(n2)),
        service: "greeter".into(),
        addrs: BTreeMap::from([(n1, server.addr.clone())]),
        limits: ConnectionLimits::PEER,
        call_timeout: |_: &String| Duration::from_millis(300),
        seed: 1,
    };
    let peers = Peers::<String, String>::new(Arc::new(n2_network), config);
    println!("connected:   {:?}", peers.call(n1, "world".into()).await);

    // During a partition, a call fails at its timeout.
    faults.isolate("n1");
    println!("partitioned: {:?}", peers.call(n1, "world".into()).await);

    faults.rejoin("n1");
    println!("healed:      {:?}", peers.call(n1, "again".into()).await);

    server.shutdown().await?;
    let alive_tasks = tokio::runtime::Handle::current().metrics().num_alive_tasks();
    println!("tasks alive after shutdown: {alive_tasks}");
    Ok(())
}
