//! The shell: a node that hosts replicas of one group or of several, and a mover for each.

mod moving;
mod resolver;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, atomic::AtomicBool},
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use net::{Addr, Counters, Running, Stop};
use paxosrsm::{
    core::Config,
    engine::{Engine, Neighbours},
    front,
    server::{Doors, Host, Member, OpenError, Ready, Serving},
    storage::Storage,
};
use protocol::Gid;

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

/// Lets something go on until it is stopped, or has come to its end.
fn run(work: impl Future<Output = ()> + Send + 'static) -> Running<()> {
    let (stop, stopped) = Stop::new();
    Running::spawn(stop, async move {
        tokio::select! {
            () = stopped.wait() => {}
            () = work => {}
        }
    })
}

/// A node that hosts replicas of groups.
pub struct Node<E: Engine> {
    members: BTreeMap<Gid, Member<E>>,
    /// Movers and resolvers.
    beside: Vec<Running<()>>,
    serving: Serving,
}

impl<E: Engine> Node<E> {
    /// Opens the node's replica of each group, all on one log, behind one address.
    ///
    /// # Errors
    ///
    /// If the past of one cannot be read, or the address cannot be listened on.
    pub async fn open(home: Home, groups: Vec<(E, Storage)>) -> Result<Self, OpenError> {
        let Home { neighbours, master, snapshot_bytes, resolver } = home;
        let log = groups.first().and_then(|(_, storage)| storage.wal.clone());
        let (me, seed) = (neighbours.me, neighbours.seed);
        let mut ready = Vec::with_capacity(groups.len());
        for (engine, storage) in groups {
            let gid = storage.group;
            let config = Config { me, snapshot_bytes };
            let replica = Ready::recover(&engine, config, storage, Group::new(gid))?;
            ready.push((gid, replica));
        }
        let others = front::Connections::<Group>::of_node(
            Arc::clone(&neighbours.network),
            (neighbours.cluster, Some(me)),
            BTreeMap::new(),
            seed,
        );
        let mut host = Host::new(neighbours).await?;
        let mut members = BTreeMap::new();
        for (gid, ready) in ready {
            members.insert(gid, host.start(ready)?);
        }
        let serving =
            host.serve(|server, doors: &Doors<E>| front::mount::<E, Group>(server, doors, log));
        let mut beside = Vec::with_capacity(2 * members.len());
        for (gid, member) in &mut members {
            let seed = seed ^ u64::from(gid.0);
            let leads = Arc::new(AtomicBool::new(false));
            let ways = moving::Ways {
                me,
                gid: *gid,
                door: member.door.clone(),
                others: others.clone(),
                master: master.clone(),
                seed,
                leads: Arc::clone(&leads),
            };
            beside.push(run(moving::go::<E>(ways)));
            if let Some(notices) = member.notices.take() {
                let connections = Connections::of_node(others.clone(), master.clone());
                let post = Post { me, gid: *gid, connections, seed: seed ^ 0x9E7, notices, leads };
                beside.push(run(resolver.run(post)));
            }
        }
        Ok(Self { members, beside, serving })
    }

    /// Where it listens.
    #[must_use]
    pub fn addr(&self) -> &Addr {
        &self.serving.addr
    }

    /// What happened to its connections.
    #[must_use]
    pub fn counters(&self) -> &Arc<Counters> {
        &self.serving.counters
    }

    /// The groups that it hosts.
    #[must_use]
    pub fn groups(&self) -> BTreeSet<Gid> {
        self.members.keys().copied().collect()
    }

    /// Waits until a replica ends by itself: the node's log failed.
    ///
    /// # Errors
    ///
    /// What the disk said. Whatever was acknowledged is safe; the process must end.
    pub async fn ended(&mut self) -> io::Result<()> {
        let mut all: FuturesUnordered<_> =
            self.members.values_mut().map(|member| Box::pin(member.ended())).collect();
        all.next().await.unwrap_or(Ok(()))
    }

    /// Stops it; nothing of it is left.
    ///
    /// # Errors
    ///
    /// If its log failed.
    pub async fn stop(self) -> io::Result<()> {
        for one in self.beside {
            let stopped = one.stop().await;
            debug_assert!(stopped.is_ok(), "movers and resolvers do not panic");
        }
        self.serving.stop().await;
        let mut ended = Ok(());
        for member in self.members.into_values() {
            ended = ended.and(member.stop().await);
        }
        ended
    }
}
