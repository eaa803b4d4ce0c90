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
    Client, Connections, GroupIdentity, GroupMembers, JoiningGroup, Scheme, ShardId, ShardMap,
    ShardMaster,
};

const SHARDS: u16 = 12;
const CLIENT_SEED: u64 = 1;

/// Runs the example.
#[tokio::main(flavor = "current_thread")]
pub async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
    let ids = (1..=3).map(NodeId);
    let addrs: BTreeMap<NodeId, Addr> =
        ids.clone().map(|id| (id, Addr::from(format!("master {id}")))).collect();
    let mut servers = BTreeMap::new();
    for me in ids {
        let builder = Server::builder(me, NodeAddrs(addrs.clone())).network(network.clone());
        let initial = ShardMaster::new(Scheme::HashTag, SHARDS);
        servers.insert(me, shardmaster::server::open(builder.in_memory(), initial).await?);
    }
    let connections = Connections::new(network, addrs, CLIENT_SEED);
    let mut client = Client::new(connections, CLIENT_SEED);

    for gid in 1..=3 {
        let members = GroupMembers::from([(NodeId(gid * 10), format!("127.0.0.1:70{gid}0"))]);
        // A real group is asked for its identity; see the quickstart of `shardkv`.
        let group = JoiningGroup { members, identity: GroupIdentity(gid.into()) };
        let num = client.join(Gid(u32::from(gid)), group).await?;
        println!("{num}: {:?}", shards_by_group(&client.map(None).await?));
    }
    let owner = client.map(None).await?.owner(ShardId(0));
    let num = client.move_shard(ShardId(0), if owner == Gid(3) { Gid(1) } else { Gid(3) }).await?;
    println!("{num}: shard 0 now belongs to {}", client.map(None).await?.owner(ShardId(0)));
    match client.leave(Gid(9)).await {
        Err(error) => println!("removing group 9: {error}"),
        Ok(num) => println!("unexpected: group 9 left in {num}"),
    }
    if let Some(server) = servers.remove(&NodeId(1)) {
        server.shutdown().await?;
        println!("one replica is stopped; configuration 2 is unchanged:");
    }
    println!("  {:?}", shards_by_group(&client.map(Some(shardmaster::ConfigNum(2))).await?));
    for (_, server) in servers {
        server.shutdown().await?;
    }
    Ok(())
}

fn shards_by_group(map: &ShardMap) -> BTreeMap<Gid, Vec<ShardId>> {
    map.groups.keys().map(|gid| (*gid, map.shards_of(*gid).collect())).collect()
}
