//! The shell: a node that hosts replicas of one group or of several, and a mover for each.

mod moving;
mod resolver;

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::AtomicBool},
};

use net::Running;
use paxosrsm::{
    core::Config,
    engine::{Engine, Neighbours},
    front,
    server::{Doors, Member, OpenError, open_all},
    storage::Storage,
};

use crate::{Connections, Group};

pub(crate) use moving::addrs;
pub use resolver::{IntentResolver, NoResolver, Post};

/// Everything that a node needs to know to host its groups.
pub struct Home {
    /// This node, every node that shares a group with it, and where they listen.
    pub neighbours: Neighbours,
    /// Connections to the shardmaster.
    pub master: shardmaster::Connections,
    /// A group takes a snapshot after so many bytes of commands.
    pub snapshot_bytes: u64,
    /// Who sees to transactions that are stuck.
    pub resolver: Arc<dyn IntentResolver>,
}

/// Opens the node's replica of each group, all on one log, behind one address.
///
/// # Errors
///
/// If the past of one cannot be read, or the address cannot be listened on.
pub async fn open<E: Engine>(home: Home, groups: Vec<(E, Storage)>) -> Result<Running, OpenError> {
    let Home { neighbours, master, snapshot_bytes, resolver } = home;
    let log = groups.first().and_then(|(_, storage)| storage.wal.clone());
    let (me, seed) = (neighbours.me, neighbours.seed);
    let with_state = |(engine, storage): (E, Storage)| {
        let fresh = Group::new(storage.group);
        (engine, storage, fresh)
    };
    let groups = groups.into_iter().map(with_state).collect();
    let others = front::Connections::<Group>::of_node(
        Arc::clone(&neighbours.network),
        (neighbours.cluster, Some(me)),
        BTreeMap::new(),
        seed,
    );
    let config = Config { me, snapshot_bytes };
    let (mut node, members) = open_all(groups, config, neighbours, |server, doors: &Doors<E>| {
        front::mount::<E, Group>(server, doors, log)
    })
    .await?;
    for Member { group: gid, door, notices } in members {
        let seed = seed ^ u64::from(gid.0);
        let leads = Arc::new(AtomicBool::new(false));
        let ways = moving::Ways {
            me,
            gid,
            door,
            others: others.clone(),
            master: master.clone(),
            seed,
            leads: Arc::clone(&leads),
        };
        node.tasks.spawn(moving::go::<E>(ways));
        let connections = Connections::of_node(others.clone(), master.clone());
        let post = Post { me, gid, connections, seed: seed ^ 0x9E7, notices, leads };
        node.tasks.spawn(resolver.run(post));
    }
    Ok(node)
}
