//! Starts a shardmaster replica, and drives its replicated clock.

use std::time::Duration;

use net::RunningNode;
use paxosrsm::{
    Builder, Codec, ConsensusEngine,
    message::{Reply, Request},
    server::{OpenError, ReplicaHandle},
    sessions,
};

use crate::{Command, ShardMaster};

/// The interval at which the leader proposes [`Command::Tick`]. Safety does not depend on it.
pub const TICK_INTERVAL: Duration = Duration::from_secs(10);

/// Recovers and starts this node's replica. `initial` is the state before the first command, and
/// must be the same on all nodes.
///
/// # Errors
///
/// If recovery fails, or the listen address is not available.
pub async fn open<E: ConsensusEngine>(
    builder: Builder<E>,
    initial: ShardMaster,
) -> Result<RunningNode, OpenError> {
    let mut node = builder.start(initial).await?.into_node();
    node.tasks.spawn(propose_ticks::<E>(node.handle.clone()));
    Ok(node.with_handle(()))
}

/// Proposes a tick every [`TICK_INTERVAL`] while this replica is the leader.
async fn propose_ticks<E: ConsensusEngine>(handle: ReplicaHandle<E>) {
    let tick = sessions::Command::Idempotent(Command::Tick).to_bytes();
    loop {
        tokio::time::sleep(TICK_INTERVAL).await;
        let Ok(Reply::Status(status)) = handle.request(None, Request::Status).await else { return };
        if status.replica.consensus.leader == Some(status.replica.me) {
            // A lost tick only delays expiry and rebalancing.
            let _ = handle.request(None, Request::command(tick.clone())).await;
        }
    }
}
