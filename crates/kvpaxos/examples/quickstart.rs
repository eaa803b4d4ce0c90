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

#[tokio::main(flavor = "current_thread", start_paused = true)]
pub(crate) async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
    let ids = (1..=3).map(NodeId);
    let addrs: BTreeMap<NodeId, Addr> =
        ids.clone().map(|id| (id, Addr::from(format!("server {id}")))).collect();
    let mut servers = BTreeMap::new();
    for me in ids {
        let builder = Server::builder(me, NodeAddrs(addrs.clone())).network(network.clone());
        servers.insert(me, builder.in_memory().start(Store::default()).await?);
    }
    let connections = Connections::new(network, addrs, CLIENT_SEED);
    let mut client = Client::new(connections.clone(), CLIENT_SEED);

    let key = Bytes::from("greeting");
    let version = client.put(key.clone(), Bytes::from("good")).await?;
    println!("put: version {}", version.0);
    let version = client.append(key.clone(), Bytes::from(" morning")).await?;
    println!("append: version {}", version.0);
    let result = client.cas(key.clone(), Expect::Absent, Bytes::from("lost")).await?;
    println!("cas, expecting no value: {result:?}");

    let status = connections.status(NodeId(1)).await?.replica;
    let leader = status.consensus.leader.ok_or("no leader")?;
    println!("stopping the leader, {leader}");
    if let Some(server) = servers.remove(&leader) {
        server.shutdown().await?;
    }
    let value = client.get(key.clone()).await?;
    println!("get after failover: {value:?}");
    let suffix = Bytes::from(" to you");
    println!("append: version {}", client.append(key.clone(), suffix).await?.0);
    println!("get: {:?}", client.get(key).await?);
    for (_, server) in servers {
        server.shutdown().await?;
    }
    Ok(())
}
