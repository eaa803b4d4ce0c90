//! The shell of a store: a group of replicas, and the service that clients use.

use paxosrsm::{
    Sessions, client_service,
    consensus::{ConsensusEngine, NetworkConfig},
    core::Config,
    server::{OpenError, ReplicaNode},
    storage::Storage,
};

use crate::state_machine::Store;

/// Opens this node's replica of a store.
///
/// # Errors
///
/// If its past cannot be read, or its address cannot be listened on.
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
