//! Starts a replica of any service on any consensus protocol.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use net::NodeAddrs;
use paxos::Tuning;
use paxosrsm::{ConsensusEngine, MultiPaxos};
use protocol::NodeId;

use super::{Launch, Opened, Parts, SHARDS, Server, Service, erase};

/// A function that starts a replica, given the bytes of commands between two snapshots.
pub(super) type Opener = dyn Fn(Launch, u64) -> BoxFuture<'static, Opened<Server>> + Send + Sync;

impl Parts {
    /// Replaces the consensus protocol. `new_engine` gets a node's id and the members of its group.
    #[must_use]
    pub fn consensus<E: ConsensusEngine>(self, new_engine: fn(NodeId, &[NodeId]) -> E) -> Self {
        Self { open_replica: opener(new_engine), ..self }
    }

    /// Returns real files and short timeouts, for tests that run in real time.
    #[must_use]
    pub fn fast() -> Self {
        let new_engine = |me, members: &[NodeId]| {
            let tuning = Tuning {
                heartbeat_interval: Duration::from_millis(40),
                election_timeout: Duration::from_millis(250),
                probe_timeout: Duration::from_millis(60),
                ..Tuning::default()
            };
            MultiPaxos::new(me, members).tuning(tuning)
        };
        Self::default().consensus(new_engine).in_files().snapshot_bytes(1 << 20)
    }
}

pub(super) fn opener<E: ConsensusEngine>(new_engine: fn(NodeId, &[NodeId]) -> E) -> Arc<Opener> {
    Arc::new(move |launch, snapshot_bytes| Box::pin(open(new_engine, launch, snapshot_bytes)))
}

async fn open<E: ConsensusEngine>(
    new_engine: fn(NodeId, &[NodeId]) -> E,
    Launch { service, storages, network, me, addrs, directory }: Launch,
    snapshot_bytes: u64,
) -> Opened<Server> {
    let mut builder = paxosrsm::Server::builder(me, NodeAddrs(addrs))
        .consensus(new_engine)
        .network(network)
        .snapshot_bytes(snapshot_bytes);
    for storage in storages {
        builder = builder.storage(storage);
    }

    Ok(match service {
        #[cfg(feature = "kvpaxos")]
        Service::Kv => erase(builder.start(kvpaxos::Store::default()).await?.into_node()),
        #[cfg(feature = "lockmgr")]
        Service::Locks(policy) => erase(lockmgr::server::open(builder, policy).await?),
        #[cfg(feature = "shardkv")]
        Service::Master => {
            let state = shardmaster::ShardMaster::new(shardmaster::Scheme::HashTag, SHARDS);
            erase(shardmaster::server::open(builder, state).await?)
        }
        #[cfg(feature = "shardkv")]
        Service::Shards(_, layer) => match layer {
            crate::Layer::Shardkv => erase(shardkv::server::open(builder, directory).await?),
            #[cfg(feature = "txn2pc")]
            crate::Layer::Txn2pc => erase(txn2pc::server::open(builder, directory).await?),
            #[cfg(feature = "datastore")]
            crate::Layer::Datastore => erase(datastore::server::open(builder, directory).await?),
        },
        _ => unreachable!("this service has no consensus"),
    })
}
