//! Calls a service over an in-process network before, during and after a partition.
//!
//! `cargo run -p net --example quickstart`

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use net::{
    Addr, ConnectionLimits, FaultInjector, MemoryNetwork, Network, PeerTransport, Peers,
    PeersConfig, RpcService, Server,
};
use protocol::NodeId;

const CLUSTER_ID: u64 = 7;

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> std::io::Result<()> {
    let faults = FaultInjector::new();
    let memory = Arc::new(MemoryNetwork::new());
    let n1 = NodeId(1);
    let n2 = NodeId(2);

    let service = RpcService::from_fn(ConnectionLimits::PEER, |peer, name: String| async move {
        let from = peer.map_or("a client".into(), |node| node.to_string());
        Ok(format!("hello {name}, called by {from}"))
    });
    let listener = faults.wrap(memory.clone(), "n1").listen(&Addr::any()).await?;
    let addrs = BTreeMap::from([(n1, listener.addr())]);
    let server = Server::new(net::Identity::fixed(protocol::ClusterId(CLUSTER_ID), n1))
        .mount("greeter", service)
        .start(listener);

    let config = PeersConfig {
        identity: net::Identity::caller(Some(n2)),
        service: "greeter".into(),
        addrs,
        limits: ConnectionLimits::PEER,
        call_timeout: |_: &String| Duration::from_millis(300),
        seed: 1,
    };
    let peers = Peers::<String, String>::new(Arc::new(faults.wrap(memory, "n2")), config);

    println!("connected:   {:?}", peers.call(n1, "world".into()).await);
    faults.isolate("n1");
    println!("partitioned: {:?}", peers.call(n1, "world".into()).await);
    faults.rejoin("n1");
    println!("healed:      {:?}", peers.call(n1, "again".into()).await);

    server.shutdown().await?;
    println!(
        "tasks alive after shutdown: {}",
        tokio::runtime::Handle::current().metrics().num_alive_tasks()
    );
    Ok(())
}
