//! Starts a replica of the store and validates the requests of its clients.

use paxosrsm::{
    Sessions, client_service,
    consensus::{ConsensusEngine, NetworkConfig},
    core::Config,
    server::{OpenError, ReplicaNode},
    storage::Storage,
};

use crate::state_machine::Store;

/// Recovers and starts this node's replica of the store.
///
/// # Errors
///
/// If recovery fails, or the listen address is not available.
pub async fn open<E: ConsensusEngine>(
    engine: E,
    config: Config,
    storage: Storage,
    network_config: NetworkConfig,
) -> Result<ReplicaNode<E>, OpenError> {
    let log = storage.wal.clone();
    let initial = Sessions::new(Store::default());
    paxosrsm::server::open(engine, config, storage, network_config, initial, |server, handles| {
        client_service::mount::<E, Store>(server, handles, log)
    })
    .await
}
