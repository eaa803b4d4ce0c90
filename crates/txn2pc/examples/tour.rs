//! Money goes from one group to another in one process: a transfer, and an audit.
//!
//! ```text
//! cargo run -p txn2pc --example tour
//! ```

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use net::{Addr, Memory, Network};
use paxosrsm::{
    Config,
    engine::{MultiPaxos, Neighbours},
    storage::Storage,
};
use protocol::{Gid, NodeId};
use shardkv::{Connections, server::Home};
use shardmaster::{Change, Master, Members, Scheme};
use txn2pc::{Body, Client, Op, Resolving, Txn};

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let network: Arc<dyn Network> = Arc::new(Memory::new());
    let address = |node: u16| BTreeMap::from([(NodeId(node), Addr::from(format!("node {node}")))]);
    let neighbours = |node: u16| Neighbours::new(&network, 1, NodeId(node), address(node));
    let alone = |node: u16| MultiPaxos::new(NodeId(node), vec![NodeId(node)]);
    let fresh = Master::new(Scheme::Tagged, 8);
    let (config, storage) = (Config::new(NodeId(1)), Storage::memory(1));
    let _master =
        shardmaster::server::open(alone(1), config, storage, neighbours(1), fresh).await?;
    let connections = Connections::new(Arc::clone(&network), 1, address(1), 1);
    let (mut nodes, mut groups) = (Vec::new(), BTreeMap::new());
    for gid in [1_u16, 2] {
        let storage = Storage { group: Gid(u32::from(gid)), ..Storage::memory(u64::from(gid)) };
        let (neighbours, master) = (neighbours(10 * gid), connections.master().clone());
        let resolver = Arc::new(Resolving);
        let home = Home { neighbours, master, snapshot_bytes: 1 << 20, resolver };
        nodes.push(shardkv::server::open(home, vec![(alone(10 * gid), storage)]).await?);
        let members = Members::from([(NodeId(10 * gid), format!("node {}", 10 * gid))]);
        groups.insert(Gid(u32::from(gid)), members);
    }
    let mut people = shardmaster::Client::new(connections.master().clone(), 1);
    people.change(Change::Join(groups)).await?;

    let bank = Client::new(connections, 1);
    let people = ["ada", "bob", "eve", "joe"];
    let open = |txn: Txn| async move {
        people.into_iter().for_each(|who| txn.put(who, "100"));
        Ok(())
    };
    bank.run(open).await?;
    let begun = Instant::now();
    bank.run(|txn| async move {
        txn.add("ada", -30, (0, i64::MAX));
        txn.add("bob", 30, (0, i64::MAX));
        Ok(())
    })
    .await?;
    println!("30 from ada to bob, committed in {:?}", begun.elapsed());
    let more = Op::Add { delta: -90, min: 0, max: i64::MAX };
    let poor = bank.txn(Body::one("ada".into(), more)).await;
    println!("90 more from ada: {}", poor.err().map_or("done".into(), |why| why.to_string()));
    for (who, seen) in people.iter().zip(bank.get_many(people.map(Into::into).into()).await?) {
        println!("{who} has {:?}", seen.value);
    }
    bank.quiet().await;
    Ok(())
}
