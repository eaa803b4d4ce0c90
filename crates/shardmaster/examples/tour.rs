//! Three replicas of a shardmaster in one process: groups come, a shard moves, and every configuration
//! stays what it was, whoever leads.
//!
//! ```text
//! cargo run -p shardmaster --example tour
//! ```

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use net::{Addr, Memory, Network};
use paxosrsm::{
    Config,
    engine::{MultiPaxos, Neighbours},
    storage::Storage,
};
use protocol::{Gid, NodeId};
use shardmaster::{Client, Connections, Master, Members, Scheme, ShardId, core::shares};

/// Runs the tour.
#[tokio::main(flavor = "current_thread")]
pub async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let network: Arc<dyn Network> = Arc::new(Memory::new());
    let ids = (1..=3).map(NodeId);
    let addrs: BTreeMap<NodeId, Addr> =
        ids.clone().map(|id| (id, Addr::from(format!("master {id}")))).collect();
    let mut servers = BTreeMap::new();
    for me in ids.clone() {
        let engine = MultiPaxos {
            heartbeat: Duration::from_millis(20),
            election_timeout: Duration::from_millis(100),
            probe_timeout: Duration::from_millis(30),
            ..MultiPaxos::new(me, ids.clone().collect())
        };
        let neighbours = Neighbours::new(&network, 1, me, addrs.clone());
        let (storage, fresh) = (Storage::memory(neighbours.seed), Master::new(Scheme::Tagged, 12));
        let server =
            shardmaster::server::open(engine, Config::new(me), storage, neighbours, fresh).await?;
        servers.insert(me, server);
    }
    let mut master = Client::new(Connections::new(network, 1, addrs, 1), 1);

    for gid in 1..=3 {
        let members = Members::from([(NodeId(gid * 10), format!("127.0.0.1:70{gid}0"))]);
        let num = master.join(Gid(u32::from(gid)), members).await?;
        println!("{num}: {:?}", shares(&master.map(None).await?));
    }
    let num = master.move_shard(ShardId(0), Gid(3)).await?;
    println!("{num}: shard 0 is with {} now", master.map(None).await?.owner(ShardId(0)));
    match master.leave(Gid(9)).await {
        Err(refused) => println!("group 9 leaves: {refused}"),
        Ok(num) => println!("group 9 left with {num}?"),
    }
    if let Some(server) = servers.remove(&NodeId(1)) {
        server.stop().await?;
        println!("a replica is gone; the second configuration is still what it was:");
    }
    println!("  {:?}", shares(&master.map(Some(shardmaster::ConfigNum(2))).await?));
    for (_, server) in servers {
        server.stop().await?;
    }
    Ok(())
}
