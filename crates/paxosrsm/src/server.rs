//! Starts a node: recovers its replicas, serves their peers, and runs their drivers.
//!
//! [`open`] is the call below [`Builder::start`], for a state machine that is no [`Service`](crate::Service).

mod builder;
mod clients;
mod clock;
mod engine;
mod members;
pub(crate) mod publisher;
mod snapshot_worker;

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use net::{
    Addr, CallError, ConnectionClass, ConnectionLimits, DriverConfig, Identity, IdentityError,
    Inbox, Network, Parent, PeerTransport, PeersConfig, PerClassTransport, Role, RpcService,
    RunningNode, Server, budget::Charged, drive, handshake::INFO_SERVICE, inbox, limits,
};
use protocol::{ClusterVersion, Core, Gid, NodeId, record};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
pub use wal::OpenError;
use wal::{NodeStorage, directory::ClusterFile, snapshots::SnapshotStore};

use crate::{
    Metered,
    consensus::{
        Consensus, Diverged, LeftBehind, Level, Membership, RequestError, Slot, Stop,
        UndecodableCommand,
    },
    core::{Application, Config, Replica, TypedApplication},
    message::{ClientReply, Output, Reply, Request},
    production::{
        budget::{ClientBudget, Origin},
        handover,
        notice::{Source, log_notice},
        space_monitor::{self, MonitoredReplica},
        version,
    },
    snapshot::Restored,
};
pub use builder::Builder;
use builder::Options;
use clients::ClientInterface;
pub use clock::WallClock;
pub use engine::{ConsensusEngine, RecoveredRecords};
pub use members::MembershipWatch;
use members::{AddressBook, StartingReplica, Startup};
use publisher::{Cause, Publications, Publisher};
use snapshot_worker::{SnapshotQueue, SnapshotWorker};

/// The capacity of a replica's notification channel.
const MAX_PENDING_NOTIFICATIONS: usize = 256;

/// How often a replica sends its hashes to the other members.
const COMPARE_INTERVAL: Duration = Duration::from_secs(1);

/// The default name of the RPC service between replicas.
pub const SERVICE: &str = "replica";

/// The request type of an engine's consensus core.
pub type ConsensusRequest<E> = <<E as ConsensusEngine>::Consensus as Core>::Request;
/// The reply type of an engine's consensus core.
pub type ConsensusReply<E> = <<E as ConsensusEngine>::Consensus as Core>::Reply;
/// A handle for sending requests to a replica on this node.
pub type ReplicaHandle<E> = Inbox<Request<ConsensusRequest<E>>, Reply<ConsensusReply<E>>>;

/// The handles of all replicas on this node, by group.
pub type ReplicaHandles<E> = BTreeMap<Gid, ReplicaHandle<E>>;

/// Converts the reply to a command or query into a `Result`.
pub fn into_result<R>(reply: Reply<R>) -> Result<ClientReply, RequestError> {
    match reply {
        Reply::Done(done) => Ok(done),
        Reply::Error(error) => Err(error),
        Reply::Unavailable(_) => Err(RequestError::Busy),
        _ => Err(RequestError::OutcomeUnknown),
    }
}

/// A request between nodes, and the group that it addresses.
pub type GroupRequest<E> = (Gid, Request<ConsensusRequest<E>>);
/// Connections to the peers, shared by all groups on this node.
type PeerConnections<E> = PerClassTransport<GroupRequest<E>, Reply<ConsensusReply<E>>>;

/// One group's transport, which adds the group id to each request.
struct ReplicaTransport<E: ConsensusEngine> {
    group: Gid,
    connections: PeerConnections<E>,
}

impl<E: ConsensusEngine> PeerTransport<Request<ConsensusRequest<E>>, Reply<ConsensusReply<E>>>
    for ReplicaTransport<E>
{
    fn call(
        &self,
        to: NodeId,
        request: Request<ConsensusRequest<E>>,
    ) -> impl Future<Output = Result<Reply<ConsensusReply<E>>, CallError>> + Send + use<E> {
        let is_forward = matches!(request, Request::Client(_));
        self.connections.call(to, (self.group, request)).map(move |result| match result {
            // Nothing was sent, so the client can be told that its request was not applied.
            Err(CallError::NotConnected(_)) if is_forward => {
                Ok(Reply::Error(RequestError::NotLeader(None)))
            }
            result => result,
        })
    }
}

fn connection_class<E: ConsensusEngine>((_, request): &GroupRequest<E>) -> ConnectionClass {
    match request {
        Request::Consensus(request) => E::connection_class(request),
        _ => ConnectionClass::Slow,
    }
}

/// The time for which a follower waits for the leader's answer to a small query.
const FORWARDED_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a command, which may wait for two syncs of a slow disk.
const FORWARDED_COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the timeout of a call to a peer.
pub fn call_timeout<E: ConsensusEngine>(request: &Request<ConsensusRequest<E>>) -> Duration {
    match request {
        Request::Consensus(request) => E::call_timeout(request),
        Request::Chunk(_) => Duration::from_secs(5),
        Request::Client(request) => {
            let base = if request.is_command {
                FORWARDED_COMMAND_TIMEOUT
            } else {
                FORWARDED_QUERY_TIMEOUT
            };
            net::attempt_timeout(base, request.bytes.len(), 0)
        }
        _ => Duration::from_secs(2),
    }
}

/// A running node with one replica.
pub type ReplicaNode<E> = RunningNode<ReplicaHandle<E>>;

/// One of the running replicas of a node.
pub struct RunningReplica<E: ConsensusEngine> {
    /// The id of the replica's group.
    pub group: Gid,
    /// The handle for local requests.
    pub handle: ReplicaHandle<E>,
    /// The scheduler's notifications; see [`Output::Notification`].
    pub notifications: mpsc::Receiver<Bytes>,
    /// The group's newest membership that this replica knows. Closed once the replica has stopped.
    pub membership: MembershipWatch,
    /// The node's identity, for connections to other services.
    pub identity: Identity,
    /// The node's network, for the same connections.
    pub network: Arc<dyn Network>,
    /// A random seed that differs between replicas and between starts.
    pub seed: u64,
    pub(crate) publications: Publications,
}

/// Recovers and starts the replicas of a state machine that schedules its requests or detects retries
/// itself. Call them with a [`RetryingClient`](crate::client::RetryingClient).
///
/// The node gets a replica for each [storage](Builder::storage). They share the listener, the
/// connections and the cluster id, and divide the free space as if they were on one disk. `initial`
/// returns a group's state before its first command.
///
/// A replica stops if its group removes it, and is left out at later starts. Its files stay until the
/// program deletes them. The node stops with its last replica, and [`RunningNode::wait`] then returns
/// `Ok`.
///
/// # Errors
///
/// As for [`Builder::start`]. No replica is started in that case.
pub async fn open<E: ConsensusEngine, M: Metered>(
    builder: Builder<E>,
    initial: impl Fn(Gid) -> M,
) -> Result<(RunningNode, Vec<RunningReplica<E>>), OpenError> {
    let (mut options, groups) = builder.finish().await?;
    if !M::NEEDS_GROUP_TIME {
        options.clock = None;
    }
    let budget = ClientBudget::new::<M>(options.budget.clone());
    let interface = ClientInterface::of::<M>();
    let mut setup = NodeSetup { groups: Vec::new(), options, budget, interface };

    let files: Vec<_> = groups.iter().map(|(_, storage)| Arc::clone(&storage.cluster)).collect();
    ClusterFile::share_id(&files)?;

    for (engine, storage) in groups {
        if storage.cluster.is_removed() {
            continue;
        }
        let storage = storage.check_log()?;
        let restored = restore(&storage.snapshots, storage.group, initial(storage.group))?;
        let restored = restored.map(TypedApplication::boxed);
        setup.groups.push(GroupSetup { engine, storage, restored });
    }

    E::start(setup).await
}

pub(crate) type StartFuture<E> =
    BoxFuture<'static, Result<(RunningNode, Vec<RunningReplica<E>>), OpenError>>;

/// The input of [`ConsensusEngine::start`]: a node's options and restored state machines.
pub struct NodeSetup<E: ConsensusEngine> {
    groups: Vec<GroupSetup<E>>,
    options: Options,
    budget: Arc<ClientBudget>,
    interface: ClientInterface,
}

/// What the replica of one group starts from.
struct GroupSetup<E> {
    engine: E,
    storage: NodeStorage,
    restored: Restored<Box<dyn Application>>,
}

/// Runs the part of [`open`] that does not depend on the type of the state machine.
pub(crate) async fn start<E: ConsensusEngine>(
    NodeSetup { groups, options, budget, interface }: NodeSetup<E>,
) -> Result<(RunningNode, Vec<RunningReplica<E>>), OpenError> {
    let Options { config, members, network, listen, peer_service, mut parent, clock, .. } = options;
    let me = config.me;
    let mut addrs = members.0;

    // The first group supplies what belongs to the whole node.
    let first = groups.first().ok_or(OpenError::Removed)?;
    let seed = first.storage.seed;
    let cluster = first.storage.cluster.id();
    let files: Vec<_> = groups.iter().map(|group| Arc::clone(&group.storage.cluster)).collect();
    let logs = groups
        .iter()
        .filter_map(|group| Some((group.storage.group, group.storage.wal.clone()?)))
        .collect();

    // A new node learns its cluster id from its parent, or from the group that it joins. Any other
    // new node founds a cluster.
    if parent.is_none() && cluster.is_none() && first.engine.is_joining() {
        let mut others = addrs.clone();
        others.remove(&me);
        parent = Some(Parent { service: INFO_SERVICE, addrs: others.into_iter().collect() });
    }
    let identity = match (cluster, &parent) {
        (None, None) => Identity::founder(me),
        (cluster, _) => Identity::server(cluster, me),
    };
    // A founder that has logged something may have begun its founding under an older release.
    let is_new_cluster = cluster.is_none() && parent.is_none() && !first.storage.cluster.is_used();
    let default_version = if is_new_cluster { ClusterVersion::NEWEST } else { ClusterVersion::V1 };

    // With port 0, the node's address is known only once the node listens.
    let own = addrs.get_mut(&me).expect("the builder has checked the members");
    let listen = listen.unwrap_or_else(|| own.clone());
    let listener =
        net::listen_when_free(&*network, &listen).await.map_err(OpenError::listen(&listen))?;
    if own.as_str().ends_with(":0") {
        *own = listener.addr();
    }

    let connections = connect_peers::<E>(&network, &identity, peer_service, &addrs, seed);
    let members = groups.iter().map(|group| (group.storage.group, addrs.clone())).collect();
    let book = Arc::new(AddressBook::new(identity.clone(), connections.pools(), members));
    let (running, mut all_stopped) = mpsc::channel(1);
    let service = (peer_service != SERVICE).then_some(peer_service);
    let host = Host::<E> { me, config, network, addrs, connections, book, service, running };

    // All replicas recover before any task starts, so that an error leaves nothing running.
    let Recovered { replicas, tasks, monitored, starting } = host.recover_all(groups)?;
    version::raise(&identity, &files, options.version.unwrap_or(default_version))?;

    let handles: ReplicaHandles<E> =
        replicas.iter().map(|replica| (replica.group, replica.handle.clone())).collect();
    let server = Server::new(identity)
        .budget(budget.budget.clone())
        .mount_per_class(peer_service, serve_peers::<E>(&handles, budget.clone()));
    let mut node = clients::mount::<E>(server, interface, &handles, logs, budget).start(listener);

    for handle in handles.values() {
        spawn_timers::<E>(&mut node, handle, clock.clone());
    }
    node.tasks.set_handover(|| Box::pin(handover::run(handles.into_values().collect())));
    let Host { network, book, .. } = host;
    let startup = Startup { network, book, files, parent, replicas: starting };
    node.tasks.spawn_fallible(Box::pin(startup.run()));

    // The node runs until the drivers of all its replicas have ended.
    node.tasks.spawn_main(Box::pin(async move {
        all_stopped.recv().await;
        Ok(())
    }));
    for ReplicaTasks { driver, worker } in tasks {
        node.tasks.spawn_fallible(driver);
        // Shutdown waits for the worker, which uses the data directory until its write ends.
        node.tasks.spawn_uncancelled(worker);
    }
    if !monitored.is_empty() {
        let monitor = space_monitor::run(monitored, options.memory, options.may_overfill);
        node.tasks.spawn_fallible(Box::pin(monitor));
    }
    Ok((node, replicas))
}

/// Creates the connections to the peers, each of which is established on first use.
fn connect_peers<E: ConsensusEngine>(
    network: &Arc<dyn Network>,
    identity: &Identity,
    service: &str,
    addrs: &BTreeMap<NodeId, Addr>,
    seed: u64,
) -> PeerConnections<E> {
    let config = PeersConfig {
        identity: identity.clone(),
        service: service.to_owned(),
        addrs: addrs.clone(),
        limits: ConnectionLimits::PEER,
        call_timeout: |(_, request): &GroupRequest<E>| call_timeout::<E>(request),
        seed,
    };
    PerClassTransport::new(network, config, connection_class::<E>)
}

/// What the replicas of a node share.
struct Host<E: ConsensusEngine> {
    me: NodeId,
    config: Config,
    network: Arc<dyn Network>,
    addrs: BTreeMap<NodeId, Addr>,
    connections: PeerConnections<E>,
    book: Arc<AddressBook>,
    /// See [`Source::service`].
    service: Option<&'static str>,
    /// Each driver holds a clone, so the channel closes with the last replica.
    running: mpsc::Sender<()>,
}

/// A replica whose tasks have not started yet.
struct RecoveredReplica<E: ConsensusEngine> {
    replica: RunningReplica<E>,
    /// Whether the log holds a membership.
    is_member: bool,
    tasks: ReplicaTasks,
}

/// The two tasks of a replica.
struct ReplicaTasks {
    /// Steps the core, and carries out its effects.
    driver: BoxFuture<'static, io::Result<()>>,
    /// Writes and reads snapshots.
    worker: BoxFuture<'static, io::Result<()>>,
}

/// All replicas of a node, in the forms in which its caller and its tasks need them.
struct Recovered<E: ConsensusEngine> {
    replicas: Vec<RunningReplica<E>>,
    tasks: Vec<ReplicaTasks>,
    /// Only the replicas with the built-in log, which can tell how much space is left.
    monitored: Vec<MonitoredReplica<ConsensusRequest<E>, ConsensusReply<E>>>,
    starting: Vec<StartingReplica<ConsensusRequest<E>, ConsensusReply<E>>>,
}

impl<E: ConsensusEngine> Host<E> {
    fn recover_all(&self, groups: Vec<GroupSetup<E>>) -> Result<Recovered<E>, OpenError> {
        let mut all = Recovered {
            replicas: Vec::new(),
            tasks: Vec::new(),
            monitored: Vec::new(),
            starting: Vec::new(),
        };
        for GroupSetup { engine, storage, restored } in groups {
            let wal = storage.wal.clone();
            let quota_bytes = storage.quota_bytes;
            let is_joining = engine.is_joining();
            let RecoveredReplica { replica, is_member, tasks } =
                self.recover(engine, storage, restored)?;

            let handle = replica.handle.clone();
            if let Some(wal) = wal {
                all.monitored.push(MonitoredReplica { handle: handle.clone(), wal, quota_bytes });
            }
            let membership = replica.membership.clone();
            all.starting.push(StartingReplica { handle, membership, is_member, is_joining });
            all.tasks.push(tasks);
            all.replicas.push(replica);
        }
        Ok(all)
    }

    /// Rebuilds a replica from its log and its restored state, and prepares its tasks.
    fn recover(
        &self,
        mut engine: E,
        storage: NodeStorage,
        restored: Restored<Box<dyn Application>>,
    ) -> Result<RecoveredReplica<E>, OpenError> {
        let NodeStorage { group, log, recovered, snapshots, cluster, seed, .. } = storage;
        let me = self.me;
        let source = Source { group, service: self.service };

        let (records, saved) =
            record::replay(recovered.first_lsn, recovered.records, |records| records.collect())?;
        engine.prepare(self.addrs.iter().map(|(node, addr)| (*node, addr.to_string())).collect());
        let consensus =
            engine.recover(seed, restored.applied, records).map_err(OpenError::Recovery)?;
        let is_member = consensus.membership().is_some();
        let decoder = restored.machine.decoder();
        let core = Replica::with_application(self.config.clone(), consensus, restored)
            .with_stopwatch(Instant::now());

        // The snapshot worker gets its jobs from the replica's outputs, and reports to its inbox.
        let (handle, inbox_rx) = inbox(limits::INBOX_CAPACITY);
        let (membership_tx, membership) = watch::channel(None);
        let snapshot_worker = SnapshotWorker {
            group,
            snapshots,
            executor: storage.snapshot_executor,
            decoder,
            me,
            membership: membership.clone(),
        };
        let (jobs, worker) = snapshot_worker.start(handle.clone());

        let (notification_tx, notifications) = mpsc::channel(MAX_PENDING_NOTIFICATIONS);
        let (stop_tx, stop_rx) = mpsc::channel(1);
        let publisher = Publisher::default();
        let publications = publisher.publications();
        let router = OutputRouter {
            notification_tx,
            source,
            book: Arc::clone(&self.book),
            membership_tx,
            stop_tx,
            jobs,
            publisher,
        };
        let on_output = move |output| router.route(output);
        let transport = ReplicaTransport::<E> { group, connections: self.connections.clone() };
        let run_core = drive(DriverConfig { me, core, saved, log, transport, inbox_rx, on_output });
        let driver = self.until_stopped(run_core, stop_rx, source, cluster);

        let replica = RunningReplica {
            group,
            handle,
            notifications,
            membership,
            identity: self.book.identity.clone(),
            network: Arc::clone(&self.network),
            seed,
            publications,
        };
        Ok(RecoveredReplica { replica, is_member, tasks: ReplicaTasks { driver, worker } })
    }

    /// Returns a task that runs `driver` until it ends, or until the core says that it has stopped.
    fn until_stopped(
        &self,
        driver: impl Future<Output = io::Result<()>> + Send + 'static,
        mut stop_rx: mpsc::Receiver<Stop>,
        source: Source,
        file: Arc<ClusterFile>,
    ) -> BoxFuture<'static, io::Result<()>> {
        let book = self.book.clone();
        let running = self.running.clone();
        Box::pin(async move {
            let _running = running;
            let result = tokio::select! {
                biased;
                Some(stop) = stop_rx.recv() => on_stop(stop, source, &book, &file),
                result = driver => result,
            };

            // The program may not be waiting for the node.
            if let Err(error) = &result {
                source.log(Level::ERROR, &format!("has stopped: {error}"));
            }
            result
        })
    }
}

/// Passes each output of a replica to the part of the node that handles it, and never waits.
struct OutputRouter {
    notification_tx: mpsc::Sender<Bytes>,
    source: Source,
    book: Arc<AddressBook>,
    membership_tx: watch::Sender<Option<Arc<Membership>>>,
    stop_tx: mpsc::Sender<Stop>,
    jobs: SnapshotQueue,
    publisher: Publisher,
}

impl OutputRouter {
    fn route(&self, output: Output) {
        match output {
            Output::Notification(notification) => {
                // Dropping is safe: the scheduler repeats its notifications.
                let _ = self.notification_tx.try_send(notification);
            }
            Output::Notice(level, text) => self.source.log(level, &text),
            Output::Membership { membership, addresses } => {
                self.book.update(self.source.group, &membership, &addresses);
                self.membership_tx.send_replace(Some(membership));
            }
            Output::Stopped(stop) => {
                // The first reason ends the driver, so a second one may be dropped.
                let _ = self.stop_tx.try_send(stop);
            }
            Output::Job(job) => self.jobs.submit(job),
            Output::Leader(leader) => {
                self.publisher.leader.send_replace(leader);
            }
            Output::Executed { index, command, response } => {
                self.publisher.publish(index, Cause::Command { command, response });
            }
            Output::SnapshotInstalled(upto) => {
                self.publisher.publish(Slot(upto.0 - 1), Cause::Snapshot);
            }
            Output::Applied { .. } => {}
        }
    }
}

/// Starts the tasks that make a replica send its hashes and, if it needs the time, read the clock.
fn spawn_timers<E: ConsensusEngine>(
    node: &mut RunningNode,
    handle: &ReplicaHandle<E>,
    clock: Option<WallClock>,
) {
    node.tasks.spawn(compare_hashes::<E>(handle.clone()));
    if let Some(clock) = clock {
        node.tasks.spawn(clock::run_clock::<E>(handle.clone(), clock));
    }
}

/// Lets a replica send its hashes at intervals, until it stops.
async fn compare_hashes<E: ConsensusEngine>(handle: ReplicaHandle<E>) {
    loop {
        tokio::time::sleep(COMPARE_INTERVAL).await;
        if handle.request(None, Request::SendHashes).await.is_err() {
            return;
        }
    }
}

/// Ends a replica whose core has stopped. Only a removal lets the node's other replicas go on.
fn on_stop(stop: Stop, source: Source, book: &AddressBook, file: &ClusterFile) -> io::Result<()> {
    match stop {
        Stop::Removed => {
            source.log(Level::INFO, "was removed from its group");
            book.remove(source.group);
            file.note_removed()
        }
        Stop::LeftBehind => {
            file.note_removed()?;
            Err(io::Error::other(LeftBehind))
        }
        Stop::VotesLost => Err(io::Error::other(IdentityError::OlderCopy)),
        Stop::Undecodable(index) => Err(io::Error::other(UndecodableCommand(index))),
        Stop::Diverged(index) => Err(io::Error::other(Diverged(index))),
        Stop::Refused(refusal) => Err(book.explain(refusal)),
    }
}

/// Restores the state machine from the newest intact snapshot. Returns `initial` if there is none.
fn restore<M: Metered>(
    snapshots: &SnapshotStore,
    group: Gid,
    initial: M,
) -> Result<Restored<M>, OpenError> {
    let newest = snapshots.newest(Restored::read).map_err(OpenError::Snapshots)?;
    for corruption in &newest.skipped {
        let text = format!("skipping a corrupt snapshot: {corruption}");
        log_notice(group, Level::ERROR, &text);
    }
    let Some(used) = newest.snapshot else { return Ok(Restored::initial(initial)) };
    let restored = used.contents.ok_or(OpenError::ForeignSnapshot)?;

    // A crash can leave a third snapshot, in the space that is reserved for writing the next one.
    let newest_first = snapshots.list().map_err(OpenError::Snapshots)?;
    if let Some(&surplus) = newest_first.iter().filter(|older| **older < used.index).nth(1) {
        snapshots.retain(&|index| index > surplus).map_err(OpenError::Snapshots)?;
    }
    Ok(restored)
}

/// Returns the RPC service that passes each request of a peer to the replica of its group.
fn serve_peers<E: ConsensusEngine>(
    handles: &ReplicaHandles<E>,
    budget: Arc<ClientBudget>,
) -> RpcService {
    let handles = handles.clone();
    let role_for = |_: &GroupRequest<E>| Role::Node;
    RpcService::with_roles(ConnectionLimits::PEER, role_for, move |caller, (group, request)| {
        let peer = caller.node;
        let handle = handles.get(&group).cloned();
        // Only a forwarded request counts toward the budget, as that of a client.
        let admitted = if matches!(request, Request::Client(_)) {
            budget.admit(&request, Origin::Client).map(|admitted| (Some(admitted), request))
        } else {
            Ok((None, request))
        };

        async move {
            // A stopped replica must not let calls time out: that closes the shared connection.
            let handle = handle.ok_or_else(net::no_such_group)?;
            let stopped = |_| net::no_such_group();
            Ok(match admitted {
                Ok((None, request)) => Charged {
                    reply: handle.request(peer, request).await.map_err(stopped)?,
                    charge: None,
                },
                Ok((Some(mut admitted), request)) => {
                    let reply = admitted.send(&handle, peer, request).await.map_err(stopped)?;
                    admitted.finish(reply.for_version(caller.version)).await
                }
                Err(refused) => refused.reply().await,
            })
        }
    })
    .for_peers()
}
