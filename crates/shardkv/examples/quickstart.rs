//! Runs a shardmaster and two single-replica groups in one process, and migrates all keys from one
//! group to the other while a client writes.
//!
//! ```text
//! cargo run -p shardkv --example quickstart
//! ```

use std::{collections::BTreeMap, error::Error, sync::Arc, time::Duration};

use bytes::Bytes;
use net::{Addr, MemoryNetwork, Network, RunningNode};
use paxosrsm::{NodeAddrs, Server, server::OpenError, wal::storage::NodeStorage};
use protocol::{Gid, NodeId};
use shardkv::{Client, Connections, server::Node};
use shardmaster::{Scheme, ShardMaster};

// The shardmaster and the two groups each run on one node.
const MASTER_NODE: NodeId = NodeId(1);
const GROUP_1_NODE: NodeId = NodeId(10);
const GROUP_2_NODE: NodeId = NodeId(20);

const SHARDS: u16 = 8;
const KEYS: u32 = 20;
const SEED: u64 = 1;
const TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the example.
#[tokio::main(flavor = "current_thread")]
pub async fn main() -> Result<(), Box<dyn Error>> {
    let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
    let master = start_master(&network).await?;
    let connections = Connections::new(Arc::clone(&network), addrs_of(MASTER_NODE), SEED);
    let group_1 = start_group(&network, Gid(1), GROUP_1_NODE).await?;
    let group_2 = start_group(&network, Gid(2), GROUP_2_NODE).await?;

    // A group serves nothing until it joins. The first group to join gets all shards.
    let mut admin = shardmaster::Client::new(connections.master().clone(), SEED);
    let joining = connections.identify(Gid(1), addrs_of(GROUP_1_NODE), TIMEOUT).await?;
    admin.join(Gid(1), joining).await?;

    let client = Client::new(connections.clone(), SEED);
    for number in 0..KEYS {
        client.put(key(number), Bytes::from("first")).await?;
    }
    println!("wrote {KEYS} keys to group 1");

    // Group 2 replaces group 1. These calls only reassign the shards, and the groups then move the
    // keys in the background.
    let joining = connections.identify(Gid(2), addrs_of(GROUP_2_NODE), TIMEOUT).await?;
    admin.join(Gid(2), joining).await?;
    let config_without_group_1 = admin.leave(Gid(1)).await?;

    // The client finds the group that serves each key at that moment.
    for number in 0..KEYS {
        client.append(key(number), Bytes::from(", second")).await?;
    }
    println!("appended to {KEYS} keys during the migration");

    // Group 1 must keep running until group 2 has received all shards.
    let is_installed = admin.wait_until_installed(config_without_group_1, TIMEOUT).await?;
    println!("migration complete: {is_installed}; shutting down group 1");
    group_1.shutdown().await?;
    println!("key 7: {:?}", client.get(key(7)).await?);

    group_2.shutdown().await?;
    master.shutdown().await?;
    Ok(())
}

/// Starts the only replica of the shardmaster.
async fn start_master(network: &Arc<dyn Network>) -> Result<RunningNode, OpenError> {
    let builder = Server::builder(MASTER_NODE, NodeAddrs(addrs_of(MASTER_NODE)))
        .network(Arc::clone(network))
        .in_memory();
    shardmaster::server::open(builder, ShardMaster::new(Scheme::HashTag, SHARDS)).await
}

/// Starts the only replica of group `gid` on `node`.
async fn start_group(
    network: &Arc<dyn Network>,
    gid: Gid,
    node: NodeId,
) -> Result<Node, OpenError> {
    let storage = NodeStorage { group: gid, ..NodeStorage::in_memory(u64::from(gid.0)) };
    let builder = Server::builder(node, NodeAddrs(addrs_of(node)))
        .network(Arc::clone(network))
        .storage(storage);
    shardkv::server::open(builder, addrs_of(MASTER_NODE)).await
}

/// Returns the addresses of a group whose only replica is `node`.
fn addrs_of(node: NodeId) -> BTreeMap<NodeId, Addr> {
    BTreeMap::from([(node, Addr::from(format!("node {}", node.0)))])
}

fn key(number: u32) -> Bytes {
    Bytes::from(format!("key {number}"))
}
