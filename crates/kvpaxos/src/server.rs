//! Starts a replica of the store and validates the requests of its clients.

use bytes::Bytes;
use paxosrsm::{
    Codec, Config, ConsensusEngine, NetworkConfig, RequestError, Sessions,
    client_service::{self, RequestValidator},
    server::{OpenError, ReplicaNode},
    sessions,
    storage::NodeStorage,
};
use protocol::NodeId;

use crate::{
    command::{Command, Query},
    state_machine::Store,
};

/// Recovers and starts this node's replica of the store.
///
/// # Errors
///
/// If recovery fails, or the listen address is not available.
pub async fn open<E: ConsensusEngine>(
    engine: E,
    config: Config,
    storage: NodeStorage,
    network_config: NetworkConfig,
) -> Result<ReplicaNode<E>, OpenError> {
    let log = storage.wal.clone();
    let initial = Sessions::new(Store::default());
    let mount = |server, handles: &_| client_service::mount::<E, Store>(server, handles, log);
    paxosrsm::server::open(engine, config, storage, network_config, initial, mount).await
}

/// Rejects oversized and malformed requests, and writes without a session.
impl RequestValidator for Store {
    const SERVICE: &'static str = "kv";

    fn validate_command(_: Option<NodeId>, bytes: &Bytes) -> Result<(), RequestError> {
        match sessions::Command::<Command>::decode(bytes) {
            Some(sessions::Command::Register { .. }) => Ok(()),
            Some(sessions::Command::Execute { command, .. }) if command.is_within_limits() => {
                Ok(())
            }
            Some(sessions::Command::Execute { .. }) => Err(RequestError::TooLarge),
            Some(sessions::Command::Idempotent(_)) | None => Err(RequestError::Malformed),
        }
    }

    fn validate_query(_: Option<NodeId>, bytes: &Bytes) -> Result<(), RequestError> {
        match Query::decode(bytes) {
            Some(query) if query.is_within_limits() => Ok(()),
            Some(_) => Err(RequestError::TooLarge),
            None => Err(RequestError::Malformed),
        }
    }
}
