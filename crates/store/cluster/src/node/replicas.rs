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
use paxosrsm::{
    Members, MultiPaxos, Server,
    consensus::{Diverged, LeftBehind},
    server::OpenError,
    wal::storage::NodeStorage,
};
use protocol::{ClusterVersion, NodeId};
use shardmaster::{DEFAULT_SHARDS, ShardMaster};
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior, interval},
};
use tokio_util::sync::CancellationToken;
use wal::{Disk, directory::raise_version};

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

/// The replicas of a node, and the directory that holds them.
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
    /// Its subdirectory.
    disk: Arc<dyn Disk>,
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
                return self.result_of_retirement();
            }

            self.start_missing().await?;
            self.raise_version().await?;
            // A node without replicas measures its disk itself, so that the planner knows its room.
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

    /// Returns how a retired node ends. Only a removal that the node has witnessed is no error.
    fn result_of_retirement(&self) -> Result<(), NodeError> {
        let id = self.file.id;
        if self.file.registry.displaced.contains(&id) {
            return Err(NodeError::Displaced(id));
        }
        if self.host.state().polled_at.is_none() {
            return Err(NodeError::Retired(id));
        }
        Ok(())
    }

    /// Saves a newer registry, and deletes and creates replicas as it says.
    async fn adopt(&mut self, registry: Registry) -> Result<(), NodeError> {
        let missing = self.groups_to_create(&registry).await?;
        let cluster_version = self.file.cluster_version.max(registry.cluster_version());
        let is_saved = registry.version == self.file.registry.version
            && cluster_version == self.file.cluster_version;
        if is_saved && missing.is_empty() {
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
            if registry.dropped.contains(&group.set()) && !registry.retired.contains(&id) {
                self.stop(group).await?;
                self.file.replicas.remove(&group);
                tracing::info!("deletes its replica of {group}, which holds no shards");
            }
        }

        // Saving the file also deletes the subdirectories that it no longer lists.
        let mut file = NodeFile { registry, cluster_version, ..self.file.clone() };
        let save = move |dir: DataDir| -> Result<NodeFile, NodeError> {
            dir.save(&file)?;
            for group in missing {
                dir.create(&mut file, group)?;
            }
            Ok(file)
        };
        self.file = self.dir.spawn_blocking(save).await?;
        Ok(())
    }

    /// Returns the groups of this node's set of which it has no replica, if it may create them now.
    async fn groups_to_create(&self, registry: &Registry) -> Result<Vec<GroupId>, NodeError> {
        let Some(gid) = registry.set_of(self.file.id) else { return Ok(Vec::new()) };
        if !registry.is_staying(self.file.id) {
            return Ok(Vec::new());
        }

        let missing: Vec<_> =
            GroupId::of_set(gid).filter(|group| !self.file.replicas.contains(group)).collect();
        if let Some(&group) = missing.first()
            && !self.may_create(registry, group).await?
        {
            return Ok(Vec::new());
        }
        Ok(missing)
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
        let has_members = statuses.any(|status| status.consensus.membership.is_some());

        match decide_group(set.phase, has_members) {
            GroupDecision::Found => Ok(true),
            GroupDecision::Wait => Ok(false),
            GroupDecision::OlderCopy => Err(NodeError::Damaged(format!(
                "this data directory is an older copy and must not vote, because it lacks {group}, \
                 which its node has founded"
            ))),
        }
    }

    /// Starts each replica of the file that neither runs nor was removed.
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
            match open(&self.host, group, storage, self.file.cluster_version).await {
                Ok(replica) => {
                    self.running.insert(group, replica);
                }
                Err(OpenError::Removed) => {
                    self.removed.insert(group);
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Lets the node use the cluster version of its file. All subdirectories get that version before any
    /// server uses it.
    async fn raise_version(&self) -> Result<(), NodeError> {
        let NodeFile { id, cluster_version: version, .. } = self.file;
        if self.host.identity.version() >= version {
            return Ok(());
        }

        for replica in self.running.values() {
            let disk = Arc::clone(&replica.disk);
            self.dir.spawn_blocking(move |_| raise_version(&*disk, id, version)).await?;
        }
        for replica in self.running.values() {
            replica.server.identity.raise_version(version);
        }
        self.host.identity.raise_version(version);
        tracing::info!("this node now uses {version}, and cannot go back to an older release");
        Ok(())
    }

    /// Stops the replicas that cannot learn of new addresses by themselves. They start again with them.
    async fn stop_stranded(&mut self) -> Result<(), NodeError> {
        for group in self.running.keys().copied().collect::<Vec<_>>() {
            let book = self.host.address_book();
            if has_lost_shardmaster(&self.running[&group], &book, group)
                || has_lost_peers(&self.host, &book, group).await
            {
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
        for (group, result) in groups.into_iter().zip(results) {
            result.map_err(|error| failure(group, error))?;
        }
        Ok(())
    }
}

/// Returns whether a replica of shards can no longer find the shardmaster. That is so if the replica
/// knows none of the addresses that `book` has for the first set. A replica of a later set that has never
/// heard from the shardmaster needs all of them.
fn has_lost_shardmaster(replica: &Replica, book: &Registry, group: GroupId) -> bool {
    let Some(members) = &replica.server.handle else { return false };
    let members = members.borrow();

    // The replica knows the address with which it was started, and the one that it has heard since.
    let is_unknown = |node: NodeId| {
        let Some(entry) = book.nodes.get(&node) else { return false };
        let at_start = replica.book.nodes.get(&node).map(|entry| &entry.address);
        at_start != Some(&entry.address) && members.addrs.get(&node) != Some(&entry.address)
    };

    // A replica that has never heard from the shardmaster may know only dead nodes of it.
    let mut first_set = book.nodes_of(FIRST_SET);
    if members.number == 0 && group.set() != FIRST_SET {
        first_set.any(is_unknown)
    } else {
        first_set.all(is_unknown)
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
    let Some(membership) = status.consensus.membership else { return false };
    // A `Move` that came between the two calls may have corrected the address.
    if membership.number != used.number {
        return false;
    }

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
        ends.push(async move { (group, replica.server.wait().await.or_else(accept_recovery)) });
    }
    ends.next().await
}

/// Counts a recovery from another node as a removal. The node must keep running, so that the cluster can
/// let it leave. The replica has logged the error.
fn accept_recovery(error: io::Error) -> io::Result<()> {
    let is_left_behind = error.get_ref().is_some_and(|cause| cause.is::<LeftBehind>());
    if is_left_behind { Ok(()) } else { Err(error) }
}

/// Starts the server of a replica's layer, behind the node's router.
async fn open(
    host: &Host,
    group: GroupId,
    mut storage: NodeStorage,
    version: ClusterVersion,
) -> Result<Replica, OpenError> {
    let me = host.id;
    let book = host.address_book();
    let options = &host.config;

    // The founder of a set founds each group alone. The other nodes wait to be added.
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
        let is_restoring = move || until.borrow().is_some_and(|end| Instant::now() < end);
        builder = builder.overfill_while(is_restoring);
    }
    // Clients cannot fill the other groups.
    if matches!(group, GroupId::Shards(_) | GroupId::Locks)
        && let Some(memory) = &options.memory
    {
        engine = engine.tuning(paxos::Tuning::for_memory((memory.bytes)()));
        builder = builder.memory(memory.clone());
    }

    let disk = Arc::clone(storage.cluster.disk());
    let builder = builder
        .cluster_version(version)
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
            return Ok(Replica { server: server.with_handle(Some(members)), book, disk });
        }
        GroupId::Registry => builder.start(Registry::default()).await?.into_node().with_handle(()),
        GroupId::Shardmaster => {
            let initial = ShardMaster::new(Default::default(), DEFAULT_SHARDS);
            shardmaster::server::open(builder, initial).await?
        }
        GroupId::Locks => lockmgr::server::open(builder, Default::default()).await?.with_handle(()),
    };
    Ok(Replica { server: server.with_handle(None), book, disk })
}

/// Names the cause for which the replica of `group` has stopped.
fn failure(group: GroupId, error: io::Error) -> NodeError {
    if let Some(cause) = error.get_ref().and_then(|error| error.downcast_ref()) {
        return NodeError::Undecodable { group: group.to_string(), cause: *cause };
    }
    match error.get_ref().filter(|cause| cause.is::<IdentityError>() || cause.is::<Diverged>()) {
        Some(cause) => NodeError::Damaged(format!("{cause} ({group})")),
        None => NodeError::Disk { part: format!("the replica of {group}"), cause: error },
    }
}
