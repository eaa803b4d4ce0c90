//! The shell: a replica of the shardmaster, its service, and its clock.

use std::time::Duration;

use net::RunningNode;
use paxosrsm::{
    Codec, Sessions, client_service,
    consensus::{ConsensusEngine, NetworkConfig},
    core::Config,
    message::{Reply, Request},
    server::{OpenError, ReplicaHandle},
    sessions,
    storage::Storage,
};
use protocol::NodeId;

use crate::{Command, ShardMaster};

/// How often the replica that leads says that time has passed. Nothing but patience rests on it.
pub const TICK_INTERVAL: Duration = Duration::from_secs(10);

/// Opens this node's replica. `initial` is the shardmaster before anything was said to it; it is
/// the same on all nodes.
///
/// # Errors
///
/// If its past cannot be read, or its address cannot be listened on.
pub async fn open<E: ConsensusEngine>(
    engine: E,
    config: Config,
    storage: Storage,
    network_config: NetworkConfig,
    initial: ShardMaster,
) -> Result<RunningNode, OpenError> {
    let (log, me) = (storage.wal.clone(), config.me);
    let initial = Sessions::new(initial);
    let mut node = paxosrsm::server::open(
        engine,
        config,
        storage,
        network_config,
        initial,
        |server, handles| client_service::mount::<E, ShardMaster>(server, handles, log),
    )
    .await?;
    node.tasks.spawn(propose_ticks::<E>(me, node.handle.clone()));
    Ok(node.with_handle(()))
}

/// Says that time has passed, as long as this replica leads.
async fn propose_ticks<E: ConsensusEngine>(me: NodeId, handle: ReplicaHandle<E>) {
    let tick = sessions::Command::Idempotent(Command::Tick).to_bytes();
    loop {
        tokio::time::sleep(TICK_INTERVAL).await;
        let Ok(Reply::Status(status)) = handle.request(None, Request::Status).await else { return };
        if status.replica.consensus.leader == Some(me) {
            // If it comes to nothing, the next one will do.
            let _ = handle.request(None, Request::command(tick.clone())).await;
        }
    }
}
