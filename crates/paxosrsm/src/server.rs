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
    Inbox, Network, Parent, PeerTransport, PeersConfig, PerClassTransport, RpcService, RunningNode,
    Server, budget::Charged, drive, handshake::INFO_SERVICE, inbox, limits,
};
use protocol::{Core, Gid, NodeId, record};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
pub use wal::OpenError;
use wal::{
    NodeStorage, StreamId,
    directory::ClusterFile,
    snapshots::SnapshotStore,
    storage::{SnapshotExecutor, discard_if_removed},
};

use crate::{
    consensus::{Consensus, Level, RequestError, Slot, Stop, UndecodableCommand},
    core::{Application, Config, Replica, TypedApplication},
    message::{ClientReply, Output, Reply, Request},
    production::{budget::ClientBudget, handover, notice::log_notice, space_monitor},
    snapshot::Restored,
    state_machine::StateMachine,
};
pub use builder::Builder;
use builder::Options;
use clients::ClientInterface;
pub use clock::WallClock;
pub use engine::{ConsensusEngine, RecoveredRecords};
pub use members::MembershipWatch;
use members::{AddressBook, StartingReplica, Startup};
use publisher::{Cause, Publications, Publisher};
use snapshot_worker::SnapshotWorker;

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

/// Returns the timeout of a call to a peer.
pub fn call_timeout<E: ConsensusEngine>(request: &Request<ConsensusRequest<E>>) -> Duration {
    match request {
        Request::Consensus(request) => E::call_timeout(request),
        Request::Chunk(_) => Duration::from_secs(5),
        Request::Client(request) => {
            net::attempt_timeout(Duration::from_secs(2), request.bytes.len(), 0)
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
/// The node gets a replica for each [storage](Builder::storage). They share the listener and the
/// connections. `initial` returns a group's state before its first command.
///
/// A replica stops if its group removes it, and is left out at later starts. The node stops with its
/// last replica, and [`RunningNode::wait`] then returns `Ok`.
///
/// # Errors
///
/// As for [`Builder::start`]. No replica is started in that case.
pub async fn open<E: ConsensusEngine, M: StateMachine>(
    builder: Builder<E>,
    initial: impl Fn(Gid) -> M,
) -> Result<(RunningNode, Vec<RunningReplica<E>>), OpenError> {
    let (mut options, groups) = builder.finish().await?;
    options.clock = options.clock.filter(|_| M::NEEDS_GROUP_TIME);
    let budget = ClientBudget::new::<M>(options.budget.clone());
    let interface = ClientInterface::of::<M>();
    let mut setup = NodeSetup { groups: Vec::new(), options, budget, interface };
    for (engine, storage) in groups {
        if storage.cluster.is_removed(storage.group) {
            continue;
        }
        let storage = storage.check_log()?;
        let restored =
            restore(&storage.snapshots, StreamId(storage.group.0), initial(storage.group))?;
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
    let GroupSetup { engine, storage: first, .. } = groups.first().ok_or(OpenError::Removed)?;
    let me = config.me;
    let mut addrs = members.0;
    let seed = first.seed;
    let log = first.wal.clone();
    let file = Arc::clone(&first.cluster);
    if parent.is_none() && file.id().is_none() && engine.is_joining() {
        let others = addrs.clone().into_iter().filter(|(node, _)| *node != me);
        parent = Some(Parent { service: INFO_SERVICE, addrs: others.collect() });
    }
    let identity = match (file.id(), &parent) {
        (None, None) => Identity::founder(me),
        (cluster, _) => Identity::server(cluster, me),
    };
    let own = addrs.get_mut(&me).expect("the builder has checked the members");
    let listen = listen.unwrap_or_else(|| own.clone());
    let listener = network.listen(&listen).await.map_err(OpenError::listen(&listen))?;
    if own.as_str().ends_with(":0") {
        *own = listener.addr();
    }
    let peers = PeersConfig {
        identity: identity.clone(),
        service: peer_service.to_owned(),
        addrs: addrs.clone(),
        limits: ConnectionLimits::PEER,
        call_timeout: |(_, request): &GroupRequest<E>| call_timeout::<E>(request),
        seed,
    };
    let connections = PerClassTransport::new(&network, peers, connection_class::<E>);
    let members = groups.iter().map(|group| (group.storage.group, addrs.clone())).collect();
    let book = Arc::new(AddressBook::new(identity.clone(), connections.pools(), members));
    let (running, mut all_stopped) = mpsc::channel(1);
    let host = Host::<E> { me, config, network, addrs, connections, book, running };

    let mut replicas = Vec::new();
    let mut tasks = Vec::new();
    let mut monitored = Vec::new();
    let mut starting = Vec::new();
    for GroupSetup { engine, storage, restored } in groups {
        let wal = storage.wal.clone();
        let quota_bytes = storage.quota_bytes;
        let is_joining = engine.is_joining();
        let RecoveredReplica { replica, is_member, driver, worker } =
            host.recover(engine, storage, restored)?;
        let handle = replica.handle.clone();
        let membership = replica.membership.clone();
        monitored.extend(wal.map(|wal| (handle.clone(), wal, quota_bytes)));
        starting.push(StartingReplica { handle, membership, is_member, is_joining });
        tasks.push((driver, worker));
        replicas.push(replica);
    }

    let handles: ReplicaHandles<E> =
        replicas.iter().map(|replica| (replica.group, replica.handle.clone())).collect();
    let server = Server::new(identity).budget(budget.budget.clone());
    let server = server.mount_per_class(peer_service, serve_peers::<E>(&handles, budget.clone()));
    let mut node = clients::mount::<E>(server, interface, &handles, log, budget).start(listener);
    for handle in handles.values() {
        spawn_timers::<E>(&mut node, handle, clock.clone());
    }
    node.tasks.set_handover(|| Box::pin(handover::run(handles.into_values().collect())));
    let Host { network, book, .. } = host;
    let startup = Startup { network, book, file, parent, replicas: starting };
    node.tasks.spawn_fallible(Box::pin(startup.run()));
    node.tasks.spawn_main(Box::pin(async move { all_stopped.recv().await.map_or(Ok(()), Ok) }));
    for (driver, worker) in tasks {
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

/// What the replicas of a node share.
struct Host<E: ConsensusEngine> {
    me: NodeId,
    config: Config,
    network: Arc<dyn Network>,
    addrs: BTreeMap<NodeId, Addr>,
    connections: PeerConnections<E>,
    book: Arc<AddressBook>,
    /// Each driver holds a clone, so the channel closes with the last replica.
    running: mpsc::Sender<()>,
}

/// A replica whose tasks have not started yet.
struct RecoveredReplica<E: ConsensusEngine> {
    replica: RunningReplica<E>,
    /// Whether the log holds a membership.
    is_member: bool,
    driver: BoxFuture<'static, io::Result<()>>,
    worker: BoxFuture<'static, io::Result<()>>,
}

impl<E: ConsensusEngine> Host<E> {
    fn recover(
        &self,
        mut engine: E,
        storage: NodeStorage,
        restored: Restored<Box<dyn Application>>,
    ) -> Result<RecoveredReplica<E>, OpenError> {
        let NodeStorage { group, log, recovered, snapshots, cluster, seed, wal, .. } = storage;
        let (records, saved) = record::replay(recovered, |records| records.collect())?;
        engine.prepare(self.addrs.iter().map(|(id, at)| (*id, at.to_string())).collect());
        let consensus =
            engine.recover(seed, restored.applied, records).map_err(OpenError::Recovery)?;
        let is_member = consensus.membership().is_some();
        let decoder = restored.machine.decoder();
        let executor = storage.snapshot_executor;
        let has_threads = matches!(executor, SnapshotExecutor::Thread);
        let core = Replica::with_application(self.config.clone(), consensus, restored)
            .with_stopwatch(Instant::now());
        let (handle, inbox_rx) = inbox(limits::INBOX_CAPACITY);
        let stream = StreamId(group.0);
        let store = Arc::clone(&snapshots);
        let me = self.me;
        let (membership_tx, membership) = watch::channel(None);
        let worker = SnapshotWorker { stream, snapshots, executor, decoder, me, membership };
        let membership = membership_tx.subscribe();
        let (jobs, worker) = worker.start(handle.clone());
        let (notification_tx, notifications) = mpsc::channel(MAX_PENDING_NOTIFICATIONS);
        let (stop_tx, mut stop_rx) = mpsc::channel(1);
        let book = Arc::clone(&self.book);
        let publisher = Publisher::default();
        let publications = publisher.publications();
        let on_output = move |output: Output| match output {
            // Dropping is safe: the scheduler repeats its notifications.
            Output::Notification(notification) => drop(notification_tx.try_send(notification)),
            Output::Notice(level, text) => log_notice(group, level, &text),
            Output::Membership { membership, addresses } => {
                book.update(group, &membership, &addresses);
                membership_tx.send_replace(Some(membership));
            }
            Output::Stopped(stop) => drop(stop_tx.try_send(stop)),
            Output::Job(job) => jobs.submit(job),
            Output::Leader(leader) => _ = publisher.leader.send_replace(leader),
            Output::Executed { index, command, response } => {
                publisher.publish(index, Cause::Command { command, response });
            }
            Output::SnapshotInstalled(upto) => publisher.publish(Slot(upto.0 - 1), Cause::Snapshot),
            Output::Applied { .. } => {}
        };
        let transport = ReplicaTransport::<E> { group, connections: self.connections.clone() };
        let driver = drive(DriverConfig { me, core, saved, log, transport, inbox_rx, on_output });
        let book = self.book.clone();
        let file = cluster.clone();
        let running = self.running.clone();
        let driver = Box::pin(async move {
            let _running = running;
            let result = tokio::select! {
                biased;
                Some(stop) = stop_rx.recv() => on_stop(stop, group, &book, &file),
                result = driver => result,
            };
            // The program may not be waiting for the node.
            result.inspect_err(|error| {
                log_notice(group, Level::ERROR, &format!("has stopped: {error}"));
            })
        });
        let worker = Box::pin(async move {
            worker.await?;
            let Some(wal) = wal.filter(|_| cluster.is_removed(group)) else { return Ok(()) };
            let discard = move || discard_if_removed(group, &cluster, &wal, &store);
            if has_threads { tokio::task::spawn_blocking(discard).await? } else { discard() }
        });
        let identity = self.book.identity.clone();
        let network = Arc::clone(&self.network);
        let replica = RunningReplica {
            group,
            handle,
            notifications,
            membership,
            identity,
            network,
            seed,
            publications,
        };
        Ok(RecoveredReplica { replica, is_member, driver, worker })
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
fn on_stop(stop: Stop, group: Gid, book: &AddressBook, file: &ClusterFile) -> io::Result<()> {
    match stop {
        Stop::Removed => {
            log_notice(group, Level::INFO, "was removed from its group");
            book.remove(group);
            file.note_removed(group)
        }
        Stop::VotesLost => Err(io::Error::other(IdentityError::OlderCopy)),
        Stop::Undecodable(index) => Err(io::Error::other(UndecodableCommand(index))),
        Stop::Refused(refusal) => Err(io::Error::other(book.explain(refusal))),
    }
}

/// Restores the state machine from the newest intact snapshot. Returns `initial` if there is none.
fn restore<M: StateMachine>(
    snapshots: &SnapshotStore,
    stream: StreamId,
    initial: M,
) -> Result<Restored<M>, OpenError> {
    let newest = snapshots.newest(stream, Restored::read).map_err(OpenError::Snapshots)?;
    for corruption in &newest.skipped {
        log_notice(
            Gid(stream.0),
            Level::ERROR,
            &format!("skipping a corrupt snapshot: {corruption}"),
        );
    }
    let Some((id, restored)) = newest.snapshot else { return Ok(Restored::initial(initial)) };
    let restored = restored.ok_or(OpenError::ForeignSnapshot)?;
    // A crash can leave a third snapshot, in the space that is reserved for writing the next one.
    let newest_first = snapshots.list(stream).map_err(OpenError::Snapshots)?;
    if let Some(surplus) = newest_first.iter().filter(|older| older.index < id.index).nth(1) {
        snapshots.retain(stream, &|index| index > surplus.index).map_err(OpenError::Snapshots)?;
    }
    Ok(restored)
}

fn serve_peers<E: ConsensusEngine>(
    handles: &ReplicaHandles<E>,
    budget: Arc<ClientBudget>,
) -> RpcService {
    let handles = handles.clone();
    RpcService::from_fn(ConnectionLimits::PEER, move |peer, (group, request): GroupRequest<E>| {
        let handle = handles.get(&group).cloned();
        // Only a forwarded request counts toward the budget, as that of a client.
        let admitted = matches!(request, Request::Client(_)).then(|| budget.admit(&request, false));
        let admitted = admitted.transpose().map(|it| (it, request));
        async move {
            // A stopped replica must not let calls time out: that closes the shared connection.
            let handle = handle.ok_or_else(net::no_such_group)?;
            let stopped = |_| net::no_such_group();
            Ok(match admitted {
                Ok((None, request)) => {
                    Charged(handle.request(peer, request).await.map_err(stopped)?, None)
                }
                Ok((Some(mut admitted), request)) => {
                    let reply = admitted.send(&handle, peer, request).await.map_err(stopped)?;
                    admitted.finish(reply).await
                }
                Err(refused) => refused.reply().await,
            })
        }
    })
    .for_peers()
}
