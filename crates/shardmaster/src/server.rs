//! The shell: a replica of the shardmaster, its service, and its clock.

use std::time::Duration;

use net::Running;
use paxosrsm::{
    Coded, Sessions,
    core::Config,
    engine::{Engine, Neighbours},
    front,
    message::{Reply, Request},
    server::{Door, OpenError},
    sessions,
    storage::Storage,
};
use protocol::NodeId;

use crate::{Command, Master};

/// How often the replica that leads says that time has passed. Nothing but patience rests on it.
pub const TICK: Duration = Duration::from_secs(10);

/// Opens this node's replica. `fresh` is the shardmaster before anything was said to it; it is
/// the same on all nodes.
///
/// # Errors
///
/// If its past cannot be read, or its address cannot be listened on.
pub async fn open<E: Engine>(
    engine: E,
    config: Config,
    storage: Storage,
    neighbours: Neighbours,
    fresh: Master,
) -> Result<Running, OpenError> {
    let (log, me) = (storage.wal.clone(), config.me);
    let fresh = Sessions::new(fresh);
    let mut group =
        paxosrsm::server::open(engine, config, storage, neighbours, fresh, |server, doors| {
            front::mount::<E, Master>(server, doors, log)
        })
        .await?;
    group.tasks.spawn(tick::<E>(me, group.door.clone()));
    Ok(group.with(()))
}

/// Says that time has passed, as long as this replica leads.
async fn tick<E: Engine>(me: NodeId, door: Door<E>) {
    let tick = sessions::Command::Bare(Command::Tick).to_bytes();
    loop {
        tokio::time::sleep(TICK).await;
        let Ok(Reply::Status(status)) = door.request(None, Request::Inspect).await else { return };
        if status.replica.agreement.leader == Some(me) {
            // If it comes to nothing, the next one will do.
            let _ = door.request(None, Request::command(tick.clone())).await;
        }
    }
}
