//! Runs three servers and a client in one process, stops the leader, and reads the data back.
//!
//! ```text
//! cargo run -p kvpaxos --example quickstart
//! ```

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use kvpaxos::{Client, Connections, Expect, Store};
use net::{Addr, MemoryNetwork, Network};
use paxosrsm::{NodeAddrs, Server};
use protocol::NodeId;

const CLIENT_SEED: u64 = 1;

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
    let addrs: BTreeMap<NodeId, Addr> =
        (1..=3).map(NodeId).map(|node| (node, Addr::from(format!("server {node}")))).collect();

    let mut servers = BTreeMap::new();
    for &node in addrs.keys() {
        let builder =
            Server::builder(node, NodeAddrs(addrs.clone())).network(network.clone()).in_memory();
        let server = builder.start(Store::default()).await?;
        servers.insert(node, server);
    }
    let connections = Connections::new(network, addrs, CLIENT_SEED);
    let mut client = Client::new(connections.clone(), CLIENT_SEED);

    // Each write gets a new version.
    let key = Bytes::from("greeting");
    let version = client.put(key.clone(), Bytes::from("good")).await?;
    println!("put: version {}", version.0);
    let version = client.append(key.clone(), Bytes::from(" morning")).await?;
    println!("append: version {}", version.0);

    // The key exists, so this compare-and-set fails and returns the key's version.
    let result = client.cas(key.clone(), Expect::Absent, Bytes::from("lost")).await?;
    println!("cas, expecting no value: {result:?}");

    let status = connections.status(NodeId(1)).await?.replica;
    let leader = status.consensus.leader.ok_or("no leader")?;
    println!("stopping the leader, {leader}");
    if let Some(server) = servers.remove(&leader) {
        server.shutdown().await?;
    }

    // The other two servers elect a new leader, and the client finds that leader by itself.
    let value = client.get(key.clone()).await?;
    println!("get after failover: {value:?}");
    let version = client.append(key.clone(), Bytes::from(" to you")).await?;
    println!("append: version {}", version.0);
    let value = client.get(key).await?;
    println!("get: {value:?}");

    for server in servers.into_values() {
        server.shutdown().await?;
    }
    Ok(())
}
