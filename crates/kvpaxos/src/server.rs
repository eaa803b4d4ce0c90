//! The shell of a store: a group of replicas, and the service that clients use.

use paxosrsm::{
    Sessions,
    core::Config,
    engine::{Engine, Neighbours},
    front,
    server::{Group, OpenError},
    storage::Storage,
};

use crate::core::Store;

/// Opens this node's replica of a store.
///
/// # Errors
///
/// If its past cannot be read, or its address cannot be listened on.
pub async fn open<E: Engine>(
    engine: E,
    config: Config,
    storage: Storage,
    neighbours: Neighbours,
) -> Result<Group<E>, OpenError> {
    let log = storage.wal.clone();
    let fresh = Sessions::new(Store::default());
    paxosrsm::server::open(engine, config, storage, neighbours, fresh, |server, doors| {
        front::mount::<E, Store>(server, doors, log)
    })
    .await
}
