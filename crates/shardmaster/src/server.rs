//! Starts a shardmaster replica, drives its replicated clock, and validates requests.

use std::time::Duration;

use bytes::Bytes;
use net::{Role, RunningNode};
use paxosrsm::{
    Codec, Config, ConsensusEngine, NetworkConfig, RequestError, Sessions,
    client_service::{self, RequestValidator},
    message::{Reply, Request},
    server::{OpenError, ReplicaHandle},
    sessions,
    storage::NodeStorage,
};
use protocol::NodeId;

use crate::{Command, Query, ShardMaster};

/// The interval at which the leader proposes [`Command::Tick`]. Safety does not depend on it.
pub const TICK_INTERVAL: Duration = Duration::from_secs(10);

/// Recovers and starts this node's replica. `initial` is the state before the first command, and
/// must be the same on all nodes.
///
/// # Errors
///
/// If recovery fails, or the listen address is not available.
pub async fn open<E: ConsensusEngine>(
    engine: E,
    config: Config,
    storage: NodeStorage,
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

/// Proposes a tick every [`TICK_INTERVAL`] while this replica is the leader.
async fn propose_ticks<E: ConsensusEngine>(me: NodeId, handle: ReplicaHandle<E>) {
    let tick = sessions::Command::Idempotent(Command::Tick).to_bytes();
    loop {
        tokio::time::sleep(TICK_INTERVAL).await;
        let Ok(Reply::Status(status)) = handle.request(None, Request::Status).await else { return };
        if status.replica.consensus.leader == Some(me) {
            // A lost tick only delays expiry and rebalancing.
            let _ = handle.request(None, Request::command(tick.clone())).await;
        }
    }
}

/// The maximum size of a command in bytes, enough for a join of many groups.
const MAX_COMMAND: usize = 256 << 10;

impl RequestValidator for ShardMaster {
    const SERVICE: &'static str = "master";

    fn validate_command(node: Option<NodeId>, bytes: &Bytes) -> Result<(), RequestError> {
        if bytes.len() > MAX_COMMAND {
            return Err(RequestError::TooLarge);
        }
        let command = match sessions::Command::<Command>::decode(bytes) {
            Some(sessions::Command::Register { .. }) => return Ok(()),
            Some(sessions::Command::Execute { command, .. }) => command,
            // These need no deduplication: a repeated `Register` merely wastes an id, a late
            // report cannot undo a newer one's progress, and a repeated `ChangeIf` is outdated.
            Some(sessions::Command::Idempotent(
                command @ (Command::Register { .. } | Command::Report(_) | Command::ChangeIf(..)),
            )) => command,
            _ => return Err(RequestError::Malformed),
        };
        match command {
            // Only the leader advances the clock.
            Command::Tick => Err(RequestError::Malformed),
            // A false report could make an old owner delete the only copy of a shard.
            Command::Report(_) if node.is_none() => Err(RequestError::Malformed),
            _ => Ok(()),
        }
    }

    /// A client may only get an id.
    fn role_for_command(bytes: &Bytes) -> Role {
        use sessions::Command::{Execute, Idempotent, Register};
        match sessions::Command::<Command>::decode(bytes) {
            Some(Register { .. } | Idempotent(Command::Register { .. })) => Role::Client,
            Some(Execute { command: Command::Register { .. }, .. }) => Role::Client,
            _ => Role::Admin,
        }
    }

    fn validate_query(_: Option<NodeId>, query: &Bytes) -> Result<(), RequestError> {
        Query::decode(query).map(|_| ()).ok_or(RequestError::Malformed)
    }
}
