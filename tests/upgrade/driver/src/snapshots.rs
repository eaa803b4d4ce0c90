//! Makes a replica take a snapshot, and so drop its log, at a moment that the scenario chooses.

use std::{collections::BTreeMap, sync::Arc};

use anyhow::{Context, Result};
use cluster::{Bytes, Client, Expect, registry::Registry};
use net::{Addr, TcpNetwork, random_nonce};
use paxosrsm::{StateMachine, client::Connections, consensus::Slot, sessions::Sessions};
use process_cluster::cluster::TIMEOUT;
use protocol::{Gid, NodeId};

use crate::{status::Replica, wait::block_on, workload::MOVING};

/// The size of each command that fills a log.
const FILLER_BYTES: usize = 256 << 10;

/// Logs so much in a group that a snapshot ends all earlier slots. After a snapshot, a replica still keeps
/// some trailing slots for its peers.
///
/// The commands are compare-and-sets that fail, so the state stays small.
pub(crate) fn fill_log(addrs: &str, gid: Gid) -> Result<()> {
    block_on(async {
        let client = Client::connect(addrs).await?.with_timeout(TIMEOUT);
        let map = client.store().shardkv().latest_map().await?;
        let moving = map.shard_of(MOVING.as_bytes());
        let key = (0..u16::MAX).map(|number| format!("filler/{number}")).find(|key| {
            let shard = map.shard_of(key.as_bytes());
            map.owner(shard) == gid && shard != moving
        });
        let key = key.context(format!("{gid} has no shard"))?;

        let value = Bytes::from(vec![0; FILLER_BYTES]);
        for _ in 0..=paxos::Tuning::default().trailing_bytes / FILLER_BYTES {
            client.cas(key.clone(), Expect::Value("never written".into()), value.clone()).await?;
        }
        anyhow::Ok(())
    })
}

/// Asks a replica for a snapshot of all that it has applied. Returns whether that is durable yet.
pub(crate) fn request(replica: &Replica, addr: &Addr) -> Result<bool> {
    let addrs = BTreeMap::from([(replica.node, addr.clone())]);
    block_on(async {
        let group = match replica.group.as_str() {
            "registry" => connect::<Sessions<Registry>>(Gid::NONE, &addrs),
            "shardmaster" => connect::<Sessions<shardmaster::ShardMaster>>(Gid::NONE, &addrs),
            "locks" => connect::<lockmgr::LockStateMachine>(Gid::NONE, &addrs),
            name => {
                let number = name.strip_prefix("group ").context(format!("{name} is unknown"))?;
                connect::<shardkv::Group>(Gid(number.parse()?), &addrs)
            }
        };
        // A call that fails on a busy machine is repeated by the caller.
        let reply = group.snapshot(replica.node, Slot(replica.applied)).await;
        anyhow::Ok(matches!(reply, Ok(Some(_))))
    })
}

fn connect<V: StateMachine>(gid: Gid, addrs: &BTreeMap<NodeId, Addr>) -> Connections<()> {
    let all = Connections::<V>::new(Arc::new(TcpNetwork), BTreeMap::new(), random_nonce());
    all.to_group(gid, addrs).untyped()
}
