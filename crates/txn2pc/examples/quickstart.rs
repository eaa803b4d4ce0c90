//! Runs two groups in one process, transfers money between accounts, and reads all balances
//! atomically.
//!
//! ```text
//! cargo run -p txn2pc --example quickstart
//! ```

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use net::{Addr, MemoryNetwork, Network};
use paxosrsm::{NodeAddrs, Server, wal::storage::NodeStorage};
use protocol::{Gid, NodeId};
use shardmaster::{Change, Scheme, ShardMaster};
use txn2pc::{Client, Connections, MiniTransaction, Op, Txn};

const SHARDS: u16 = 8;
const SEED: u64 = 1;
const TIMEOUT: Duration = Duration::from_secs(10);

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
    let address = |node: u16| BTreeMap::from([(NodeId(node), Addr::from(format!("node {node}")))]);
    let builder =
        |node| Server::builder(NodeId(node), NodeAddrs(address(node))).network(network.clone());
    // Node 1 runs the shardmaster, and nodes 10 and 20 run groups 1 and 2.
    let initial = ShardMaster::new(Scheme::HashTag, SHARDS);
    let _master = shardmaster::server::open(builder(1).in_memory(), initial).await?;
    let connections = Connections::new(Arc::clone(&network), address(1), SEED);
    let mut nodes = Vec::new();
    let mut groups = BTreeMap::new();
    for gid in [1_u16, 2] {
        let storage =
            NodeStorage { group: Gid(u32::from(gid)), ..NodeStorage::in_memory(u64::from(gid)) };
        let builder = builder(10 * gid).storage(storage);
        let master = address(1);
        nodes.push(txn2pc::server::open(builder, master).await?);
        let group =
            connections.shardkv().identify(Gid(u32::from(gid)), address(10 * gid), TIMEOUT).await?;
        groups.insert(Gid(u32::from(gid)), group);
    }
    let mut admin = shardmaster::Client::new(connections.shardkv().master().clone(), SEED);
    admin.change(Change::Join(groups)).await?;

    let bank = Client::new(connections, SEED);
    let accounts = ["ada", "bob", "eve", "joe"];
    let open_accounts = |txn: Txn| async move {
        for account in accounts {
            txn.put(account, "100");
        }
        Ok(())
    };
    bank.run(open_accounts).await?;
    let started = Instant::now();
    bank.run(|txn| async move {
        txn.add("ada", -30, (0, i64::MAX));
        txn.add("bob", 30, (0, i64::MAX));
        Ok(())
    })
    .await?;
    println!("30 from ada to bob, committed in {:?}", started.elapsed());
    let overdraft = Op::Add { delta: -90, min: 0, max: i64::MAX };
    let result = bank.txn(MiniTransaction::single("ada".into(), overdraft)).await;
    println!("90 more from ada: {}", result.err().map_or("done".into(), |error| error.to_string()));
    for (account, read) in
        accounts.iter().zip(bank.get_many(accounts.map(Into::into).into()).await?)
    {
        println!("{account} has {:?}", read.value);
    }
    bank.drain().await;
    Ok(())
}
