//! Runs the replicas of a node.
//!
//! The node starts every replica that its file lists, without asking anyone. It creates a replica once,
//! when the registry puts it into a set, and deletes one only when the registry has dropped its group.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use net::{Addr, IdentityError, NodeAddrs, RunningNode};
use paxosrsm::{Members, MultiPaxos, Server, server::OpenError, wal::storage::NodeStorage};
use protocol::NodeId;
use shardmaster::{DEFAULT_SHARDS, ShardMaster};
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior, interval},
};
use tokio_util::sync::CancellationToken;

use super::host::Host;
use crate::{
    NodeError,
    connections::addrs_of,
    founding::{GroupDecision, decide_group},
    registry::{FIRST_SET, GroupId, Registry},
    router::services,
    storage::{DataDir, NodeFile},
};

/// The time between two checks whether a replica has lost its peers to new addresses.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct Replicas {
    host: Arc<Host>,
    dir: DataDir,
    file: NodeFile,
    running: BTreeMap<GroupId, Replica>,
    /// The replicas that their groups have removed. Their files stay.
    removed: BTreeSet<GroupId>,
}

struct Replica {
    /// The handle of a shard group has the shardmaster's members, which that replica follows.
    server: RunningNode<Option<watch::Receiver<Members>>>,
    /// The addresses with which it was started.
    book: Registry,
}

impl Replicas {
    pub(super) fn new(host: Arc<Host>, dir: DataDir, file: NodeFile) -> Self {
        Self { host, dir, file, running: BTreeMap::new(), removed: BTreeSet::new() }
    }

    /// Follows the registry until the node is retired or shut down, or a replica fails.
    pub(super) async fn run(&mut self, shutdown: &CancellationToken) -> Result<(), NodeError> {
        let mut changes = self.host.registry.subscribe();
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let registry = changes.borrow_and_update().clone();
            self.adopt(registry).await?;
            if self.file.registry.retired.contains(&self.file.id) {
                if self.file.registry.displaced.contains(&self.file.id) {
                    return Err(NodeError::Displaced(self.file.id));
                }
                let was_in_contact = self.host.state().polled_at.is_some();
                return if was_in_contact { Ok(()) } else { Err(NodeError::Retired(self.file.id)) };
            }
            self.start_missing().await?;
            self.host.state().free_bytes = if self.file.replicas.is_empty() {
                self.dir.spawn_blocking(|dir| dir.free_bytes()).await
            } else {
                None
            };
            tokio::select! {
                () = shutdown.cancelled() => return Ok(()),
                _ = changes.changed() => {}
                _ = checks.tick() => self.stop_stranded().await?,
                Some((group, result)) = next_end(&mut self.running) => {
                    result.map_err(|error| failure(group, error))?;
                    self.removed.insert(group);
                    self.stop(group).await?;
                }
            }
        }
    }

    /// Saves a newer registry, and deletes and creates replicas as it says.
    async fn adopt(&mut self, registry: Registry) -> Result<(), NodeError> {
        let own = registry.set_of(self.file.id).filter(|_| registry.is_staying(self.file.id));
        let mut missing: Vec<_> = own.into_iter().flat_map(GroupId::of_set).collect();
        missing.retain(|group| !self.file.replicas.contains(group));
        if let Some(&group) = missing.first()
            && !self.may_create(&registry, group).await?
        {
            missing.clear();
        }
        if registry.version == self.file.registry.version && missing.is_empty() {
            return Ok(());
        }
        let id = self.file.id;
        if !registry.nodes.contains_key(&id) && !registry.retired.contains(&id) {
            tracing::error!(
                "the cluster was recovered without asking this node, and does not repair its group: \
                 copy the keys into a new cluster"
            );
        }
        for group in self.file.replicas.clone() {
            // A retired node keeps its files: they may be all that is left of a lost group.
            if registry.dropped.contains(&group.set()) && !registry.retired.contains(&self.file.id)
            {
                self.stop(group).await?;
                self.file.replicas.remove(&group);
                tracing::info!("deletes its replica of {group}, which holds no shards");
            }
        }
        let mut file = NodeFile { registry, ..self.file.clone() };
        let save = move |dir: DataDir| {
            dir.save(&file)?;
            missing.into_iter().try_for_each(|group| dir.create(&mut file, group)).map(|()| file)
        };
        self.file = self.dir.spawn_blocking(save).await?;
        Ok(())
    }

    /// Returns whether to create the missing replica of `group` now. Fails if this node would found the
    /// group a second time. Any other old copy is refused by the group, which knows the node by another disk.
    async fn may_create(&self, registry: &Registry, group: GroupId) -> Result<bool, NodeError> {
        let set = &registry.sets[&group.set()];
        let me = self.file.id;
        if set.founder != me {
            return Ok(true);
        }
        let book = self.host.address_book();
        let others = set.nodes.iter().filter(|node| **node != me);
        let statuses = others.map(|node| self.host.connections.status(&book, group, *node));
        let mut statuses = join_all(statuses).await.into_iter().flatten();
        match decide_group(set.phase, statuses.any(|it| it.consensus.membership.is_some())) {
            GroupDecision::Found => Ok(true),
            GroupDecision::Wait => Ok(false),
            GroupDecision::OlderCopy => Err(NodeError::Damaged(format!(
                "this data directory is an older copy and must not vote, because it lacks {group}, \
                 which its node has founded"
            ))),
        }
    }

    async fn start_missing(&mut self) -> Result<(), NodeError> {
        let mut storages = Vec::new();
        // All logs are read first, so that no replica takes part while the node is busy with the next.
        for &group in self.file.replicas.difference(&self.removed) {
            if !self.running.contains_key(&group) {
                let file = self.file.clone();
                let storage = self.dir.spawn_blocking(move |dir| dir.open_replica(&file, group));
                storages.push((group, storage.await?));
            }
        }
        for (group, storage) in storages {
            match open(&self.host, group, storage).await {
                Ok(replica) => _ = self.running.insert(group, replica),
                Err(OpenError::Removed) => _ = self.removed.insert(group),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Stops the replicas that cannot learn of new addresses by themselves. They start again with them.
    async fn stop_stranded(&mut self) -> Result<(), NodeError> {
        for group in self.running.keys().copied().collect::<Vec<_>>() {
            let book = self.host.address_book();
            let Replica { server, book: old } = &self.running[&group];
            let is_new = |node: NodeId, known: Option<&String>| {
                let [now, before] =
                    [&book, old].map(|it| it.nodes.get(&node).map(|it| &it.address));
                now.is_some() && now != before && now != known
            };
            let has_lost_shardmaster = server.handle.as_ref().is_some_and(|members| {
                let members = members.borrow();
                let mut first_set = book.nodes_of(FIRST_SET);
                let is_unknown = |node| is_new(node, members.addrs.get(&node));
                // A replica that has never heard from the shardmaster may know only dead nodes of it.
                if members.number == 0 && group.set() != FIRST_SET {
                    first_set.any(is_unknown)
                } else {
                    first_set.all(is_unknown)
                }
            });
            if has_lost_shardmaster || has_lost_peers(&self.host, &book, group).await {
                tracing::info!("restarts its replica of {group}, because other nodes have moved");
                self.stop(group).await?;
            }
        }
        Ok(())
    }

    async fn stop(&mut self, group: GroupId) -> Result<(), NodeError> {
        let Some(replica) = self.running.remove(&group) else { return Ok(()) };
        replica.server.stop().await.map_err(|error| failure(group, error))
    }

    /// Lets all replicas hand their leadership over, and stops them.
    pub(super) async fn shutdown(self) -> Result<(), NodeError> {
        let (groups, replicas): (Vec<_>, Vec<_>) = self.running.into_iter().unzip();
        let results = join_all(replicas.into_iter().map(|replica| replica.server.shutdown())).await;
        groups
            .into_iter()
            .zip(results)
            .try_for_each(|(group, it)| it.map_err(|error| failure(group, error)))
    }
}

/// Returns whether the replica calls a member at another address than `book` has, and no `Move` will
/// correct the address. A restarted replica takes its addresses from `book`.
async fn has_lost_peers(host: &Host, book: &Registry, group: GroupId) -> bool {
    let Ok(used) = host.connections.group(book, group).members(host.id).await else { return false };
    let mut moved = addrs_of(book, group.set());
    moved.retain(|node, addr| used.addrs.get(node).is_some_and(|used| used != addr.as_str()));
    if moved.is_empty() {
        return false;
    }
    let Some(status) = host.connections.status(book, group, host.id).await else { return false };
    // A `Move` that came between the two calls may have corrected the address.
    let Some(membership) = status.consensus.membership.filter(|it| it.number == used.number) else {
        return false;
    };
    // A `Move` needs a leader, and none is planned for an address that the membership has already.
    status.consensus.leader.is_none()
        || membership.members().any(|(node, member)| {
            moved.get(&node).is_some_and(|addr| addr.as_str() == member.address)
        })
}

/// Waits until a replica is removed from its group or fails. Returns `None` if there is none.
async fn next_end(running: &mut BTreeMap<GroupId, Replica>) -> Option<(GroupId, io::Result<()>)> {
    let mut ends = FuturesUnordered::new();
    for (&group, replica) in running {
        ends.push(async move { (group, replica.server.wait().await) });
    }
    ends.next().await
}

/// Starts the server of a replica's layer, behind the node's router.
async fn open(host: &Host, group: GroupId, mut storage: NodeStorage) -> Result<Replica, OpenError> {
    let me = host.id;
    let book = host.address_book();
    let options = &host.config;
    let is_founder = book.sets.get(&group.set()).is_some_and(|set| set.founder == me);
    let founders: &[_] = if is_founder { &[me] } else { &[] };
    let mut engine = MultiPaxos::new(me, founders)
        .leader_lease(options.leader_lease)
        .are_addresses_current(true);
    let (name, peer_service) = services(group);
    let mut addrs = addrs_of(&book, group.set());
    addrs.insert(me, Addr::from(host.address.as_str()));
    let mut builder = Server::builder(me, NodeAddrs(addrs)).budget(host.budget.clone());
    if let GroupId::Shards(_) = group {
        storage.quota_bytes = options.quota_bytes;
        let until = host.restoring_until.subscribe();
        builder =
            builder.overfill_while(move || until.borrow().is_some_and(|it| Instant::now() < it));
    }
    // Clients cannot fill the other groups.
    if let (GroupId::Shards(_) | GroupId::Locks, Some(memory)) = (group, &options.memory) {
        engine = engine.tuning(paxos::Tuning::for_memory((memory.bytes)()));
        builder = builder.memory(memory.clone());
    }
    let builder = builder
        .consensus(move |_, _| engine.clone())
        .storage(storage)
        .snapshot_bytes(options.snapshot_bytes)
        .network(host.router.clone())
        .listen(name)
        .peer_service(peer_service);
    let server = match group {
        GroupId::Shards(_) => {
            let master = addrs_of(&book, FIRST_SET);
            let clock = Arc::clone(&options.clock);
            let server = datastore::server::open(builder.wall_clock(clock), master).await?;
            let members = server.handle.clone();
            return Ok(Replica { server: server.with_handle(Some(members)), book });
        }
        GroupId::Registry => builder.start(Registry::default()).await?.into_node().with_handle(()),
        GroupId::Shardmaster => {
            let initial = ShardMaster::new(<_>::default(), DEFAULT_SHARDS);
            shardmaster::server::open(builder, initial).await?
        }
        GroupId::Locks => lockmgr::server::open(builder, <_>::default()).await?.with_handle(()),
    };
    Ok(Replica { server: server.with_handle(None), book })
}

fn failure(group: GroupId, error: io::Error) -> NodeError {
    if let Some(cause) = error.get_ref().and_then(|error| error.downcast_ref()) {
        return NodeError::Undecodable(group.to_string(), *cause);
    }
    match error.get_ref().and_then(|error| error.downcast_ref::<IdentityError>()) {
        Some(cause) => NodeError::Damaged(format!("{cause} ({group})")),
        None => NodeError::Disk(format!("the replica of {group}"), error),
    }
}
