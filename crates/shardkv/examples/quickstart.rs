//! Runs a shardmaster and two single-replica groups in one process, and migrates all keys from one
//! group to the other while a client writes.
//!
//! ```text
//! cargo run -p shardkv --example quickstart
//! ```

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use net::{Addr, MemoryNetwork, Network};
use paxosrsm::{NodeAddrs, Server, wal::storage::NodeStorage};
use protocol::{Gid, NodeId};
use shardkv::{Client, Connections};
use shardmaster::{Scheme, ShardMaster};

const SHARDS: u16 = 8;
const SEED: u64 = 1;
const TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the example.
#[tokio::main(flavor = "current_thread")]
pub async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
    let address = |node: u16| BTreeMap::from([(NodeId(node), Addr::from(format!("node {node}")))]);
    let builder =
        |node| Server::builder(NodeId(node), NodeAddrs(address(node))).network(network.clone());
    // Node 1 runs the shardmaster, and nodes 10 and 20 run groups 1 and 2.
    let initial = ShardMaster::new(Scheme::HashTag, SHARDS);
    let master = shardmaster::server::open(builder(1).in_memory(), initial).await?;
    let connections = Connections::new(Arc::clone(&network), address(1), SEED);
    let mut nodes = BTreeMap::new();
    for gid in [1_u16, 2] {
        let storage =
            NodeStorage { group: Gid(u32::from(gid)), ..NodeStorage::in_memory(u64::from(gid)) };
        let builder = builder(10 * gid).storage(storage);
        let master = address(1);
        nodes.insert(gid, shardkv::server::open(builder, master).await?);
    }
    let mut admin = shardmaster::Client::new(connections.master().clone(), SEED);
    admin.join(Gid(1), connections.identify(Gid(1), address(10), TIMEOUT).await?).await?;

    let client = Client::new(connections.clone(), SEED);
    let key = |number: u32| Bytes::from(format!("key {number}"));
    for number in 0..20 {
        client.put(key(number), Bytes::from("first")).await?;
    }
    println!("wrote 20 keys to group 1");
    admin.join(Gid(2), connections.identify(Gid(2), address(20), TIMEOUT).await?).await?;
    let config_num = admin.leave(Gid(1)).await?;
    for number in 0..20 {
        client.append(key(number), Bytes::from(", second")).await?;
    }
    println!("appended to 20 keys during the migration");
    let installed = admin.wait_until_installed(config_num, TIMEOUT).await?;
    println!("migration complete: {installed}; shutting down group 1");
    if let Some(node) = nodes.remove(&1) {
        node.shutdown().await?;
    }
    println!("key 7: {:?}", client.get(key(7)).await?);
    for (_, node) in nodes {
        node.shutdown().await?;
    }
    master.shutdown().await?;
    Ok(())
}
