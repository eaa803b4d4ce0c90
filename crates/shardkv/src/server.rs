//! Runs a node that hosts replicas of one or more groups, each with a migrator and an intent
//! resolver.

mod moving;
mod resolver;

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::AtomicBool},
};

use net::RunningNode;
use paxosrsm::{
    client_service,
    consensus::{ConsensusEngine, NetworkConfig},
    core::Config,
    server::{OpenError, ReplicaHandles, RunningReplica, open_all},
    storage::Storage,
};

use crate::{Connections, Group};

pub(crate) use moving::addrs;
pub use resolver::{IntentResolver, NoResolver, ResolverContext};

/// The options of a node, shared by all groups that it hosts.
pub struct NodeOptions {
    /// The network, and the addresses of this node and its peers.
    pub network_config: NetworkConfig,
    /// Connections to the shardmaster.
    pub master: shardmaster::Connections,
    /// The bytes of applied commands after which a group takes a snapshot.
    pub snapshot_bytes: u64,
    /// The resolver for stuck transactions.
    pub resolver: Arc<dyn IntentResolver>,
}

/// Starts this node's replica of each group. The replicas share one log and one address.
///
/// # Errors
///
/// If a replica cannot be recovered or the address cannot be bound.
pub async fn open<E: ConsensusEngine>(
    options: NodeOptions,
    groups: Vec<(E, Storage)>,
) -> Result<RunningNode, OpenError> {
    let NodeOptions { network_config, master, snapshot_bytes, resolver } = options;
    let log = groups.first().and_then(|(_, storage)| storage.wal.clone());
    let (me, seed) = (network_config.me, network_config.seed);
    let with_state = |(engine, storage): (E, Storage)| {
        let initial = Group::new(storage.group);
        (engine, storage, initial)
    };
    let groups = groups.into_iter().map(with_state).collect();
    let others = client_service::Connections::<Group>::for_node(
        Arc::clone(&network_config.network),
        (network_config.cluster, Some(me)),
        BTreeMap::new(),
        seed,
    );
    let config = Config { me, snapshot_bytes };
    let (mut node, replicas) =
        open_all(groups, config, network_config, |server, handles: &ReplicaHandles<E>| {
            client_service::mount::<E, Group>(server, handles, log)
        })
        .await?;
    for RunningReplica { group: gid, handle, notifications } in replicas {
        let seed = seed ^ u64::from(gid.0);
        let is_leader = Arc::new(AtomicBool::new(false));
        let transport = moving::MigratorTransport {
            me,
            gid,
            handle,
            other_groups: others.clone(),
            master: master.clone(),
            seed,
            is_leader: Arc::clone(&is_leader),
        };
        node.tasks.spawn(moving::run_migrator::<E>(transport));
        let connections = Connections::for_node(others.clone(), master.clone());
        let context =
            ResolverContext { me, gid, connections, seed: seed ^ 0x9E7, notifications, is_leader };
        node.tasks.spawn(resolver.run(context));
    }
    Ok(node)
}
