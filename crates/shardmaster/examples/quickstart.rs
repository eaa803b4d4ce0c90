//! Runs three shardmaster replicas in one process: groups join, a shard moves, and a replica stops.
//!
//! ```text
//! cargo run -p shardmaster --example quickstart
//! ```

use std::{collections::BTreeMap, sync::Arc};

use net::{Addr, MemoryNetwork, Network};
use paxosrsm::{NodeAddrs, Server};
use protocol::{Gid, NodeId};
use shardmaster::{
    Client, ConfigNum, Connections, JoiningGroup, Scheme, ShardId, ShardMap, ShardMaster,
};

const SHARDS: u16 = 12;
const CLIENT_SEED: u64 = 1;

/// Runs the example.
#[tokio::main(flavor = "current_thread")]
pub async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
    let addrs: BTreeMap<NodeId, Addr> =
        (1..=3).map(NodeId).map(|node| (node, Addr::from(format!("master {node}")))).collect();

    // All replicas must start from the same state.
    let mut servers = BTreeMap::new();
    for &node in addrs.keys() {
        let builder =
            Server::builder(node, NodeAddrs(addrs.clone())).network(network.clone()).in_memory();
        let initial = ShardMaster::new(Scheme::HashTag, SHARDS);
        let server = shardmaster::server::open(builder, initial).await?;
        servers.insert(node, server);
    }
    let connections = Connections::new(network, addrs, CLIENT_SEED);
    let mut client = Client::new(connections, CLIENT_SEED);

    // Each join creates a configuration. The shardmaster never contacts a group, so these groups
    // need not run.
    for number in 1..=3 {
        let group = JoiningGroup::new([(NodeId(number * 10), format!("127.0.0.1:70{number}0"))]);
        let num = client.join(Gid(u32::from(number)), group).await?;
        let map = client.map(None).await?;
        println!("{num}: {:?}", shards_by_group(&map));
    }

    // An operator can also move one shard to another group.
    let shard = ShardId(0);
    let old_owner = client.map(None).await?.owner(shard);
    let new_owner = if old_owner == Gid(3) { Gid(1) } else { Gid(3) };
    let num = client.move_shard(shard, new_owner).await?;
    let map = client.map(None).await?;
    println!("{num}: shard 0 now belongs to {}", map.owner(shard));

    // An invalid change is refused, and creates no configuration.
    match client.leave(Gid(9)).await {
        Err(error) => println!("removing group 9: {error}"),
        Ok(num) => println!("unexpected: group 9 left in {num}"),
    }

    // Two of the three replicas are a majority, so the shardmaster still answers.
    if let Some(server) = servers.remove(&NodeId(1)) {
        server.shutdown().await?;
        println!("one replica is stopped; configuration 2 is unchanged:");
    }
    let old_map = client.map(Some(ConfigNum(2))).await?;
    println!("  {:?}", shards_by_group(&old_map));

    for server in servers.into_values() {
        server.shutdown().await?;
    }
    Ok(())
}

fn shards_by_group(map: &ShardMap) -> BTreeMap<Gid, Vec<ShardId>> {
    map.groups.keys().map(|gid| (*gid, map.shards_of(*gid).collect())).collect()
}
