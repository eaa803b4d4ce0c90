//! Starts a node: recovers its replicas, serves their peers, and runs their drivers.

pub(crate) mod engine;

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use net::{
    Addr, CallError, ConnectionClass, ConnectionLimits, DriverConfig, Founding, Identity, Inbox,
    PeerTransport, PeersConfig, PerClassTransport, RpcService, RunningNode, Server, drive, inbox,
    limits,
};
use protocol::{Core, Gid, NodeId, record};
use tokio::sync::mpsc;
pub use wal::OpenError;
use wal::{NodeStorage, SnapshotStore, StreamId};

use crate::{
    Restored,
    consensus::{Level, RequestError},
    core::{Application, Config, ReplicaCore, TypedApplication},
    message::{ClientReply, Output, Reply, Request},
    snapshot_worker::SnapshotWorker,
    state_machine::StateMachine,
};
use engine::{ConsensusEngine, NetworkConfig};

/// The capacity of a replica's notification channel.
const MAX_PENDING_NOTIFICATIONS: usize = 256;

/// The name of the RPC service between replicas.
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
    /// The node's identity, for connections to other services.
    pub identity: Identity,
}

/// Recovers and starts a node with one replica.
///
/// `initial` is the state before the first command. `mount_services` adds the services for clients.
///
/// # Errors
///
/// If the replica cannot be recovered, or the listen address is not available.
pub async fn open<E: ConsensusEngine, M: StateMachine + Send + 'static>(
    engine: E,
    config: Config,
    storage: NodeStorage,
    network_config: NetworkConfig,
    initial: M,
    mount_services: impl FnOnce(Server, &ReplicaHandles<E>) -> Server + Send,
) -> Result<ReplicaNode<E>, OpenError> {
    let groups = vec![(engine, storage, initial)];
    let (node, mut replicas) = open_all(groups, config, network_config, mount_services).await?;
    Ok(node.with_handle(replicas.remove(0).handle))
}

/// Like [`open`], for replicas of several groups, which share the listener and the connections.
///
/// # Errors
///
/// If a replica cannot be recovered, or the listen address is not available. No replica is started
/// in that case.
pub async fn open_all<E: ConsensusEngine, M: StateMachine + Send + 'static>(
    groups: Vec<(E, NodeStorage, M)>,
    config: Config,
    network_config: NetworkConfig,
    mount_services: impl FnOnce(Server, &ReplicaHandles<E>) -> Server + Send,
) -> Result<(RunningNode, Vec<RunningReplica<E>>), OpenError> {
    let mut setup = NodeSetup { groups: Vec::new(), config, network_config };
    for (engine, storage, initial) in groups {
        let storage = storage.check_log().await?;
        let restored = restore(&storage.snapshots, StreamId(storage.group.0), initial)?;
        let restored = restored.map(|machine| TypedApplication::boxed(machine) as BoxedApplication);
        setup.groups.push((engine, storage, restored));
    }
    E::start(setup, Box::new(mount_services)).await
}

type BoxedApplication = Box<dyn Application + Send>;
pub(crate) type MountServices<'a, E> =
    Box<dyn FnOnce(Server, &ReplicaHandles<E>) -> Server + Send + 'a>;
pub(crate) type StartFuture<'a, E> =
    BoxFuture<'a, Result<(RunningNode, Vec<RunningReplica<E>>), OpenError>>;

/// The input of [`ConsensusEngine::start`]: a node's options and restored state machines.
pub struct NodeSetup<E> {
    groups: Vec<(E, NodeStorage, Restored<BoxedApplication>)>,
    config: Config,
    network_config: NetworkConfig,
}

/// Runs the part of [`open_all`] that does not depend on the type of the state machine.
pub(crate) async fn start<E: ConsensusEngine>(
    NodeSetup { groups, config, network_config }: NodeSetup<E>,
    mount_services: MountServices<'_, E>,
) -> Result<(RunningNode, Vec<RunningReplica<E>>), OpenError> {
    let NetworkConfig { network, parent, me, addrs, seed } = network_config;
    let addr = addrs.get(&me).cloned().unwrap_or_else(Addr::any);
    let (_, first, _) = groups.first().ok_or(OpenError::Config("no group to host".to_owned()))?;
    let founding = Founding::open(&network, me, &addrs, parent, first.roster.clone());
    let founding = founding.await.map_err(OpenError::Roster)?;
    let peers = PeersConfig {
        identity: founding.identity(),
        service: SERVICE.to_owned(),
        addrs,
        limits: ConnectionLimits::PEER,
        call_timeout: |(_, request): &GroupRequest<E>| call_timeout::<E>(request),
        seed,
    };
    let connections: PeerConnections<E> =
        PerClassTransport::new(&network, peers, connection_class::<E>);

    let (mut replicas, mut tasks) = (Vec::new(), Vec::new());
    let mut monitored = Vec::new();
    let (stop_tx, mut stop_rx) = mpsc::channel(1);
    for (engine, storage, restored) in groups {
        let NodeStorage { group, log, recovered, snapshots, snapshot_executor, seed, .. } = storage;
        let stream = StreamId(group.0);
        let (records, saved) = record::replay(recovered, |records| records.collect())?;
        let consensus =
            engine.recover(seed, restored.applied, records).map_err(OpenError::Recovery)?;
        let decoder = restored.machine.decoder();
        let core = ReplicaCore::with_application(config.clone(), consensus, restored);
        let (handle, inbox_rx) = inbox(limits::INBOX_CAPACITY);
        let worker = SnapshotWorker { stream, snapshots, executor: snapshot_executor, decoder };
        let (jobs, worker) = worker.start(handle.clone());
        let (notification_tx, notifications) = mpsc::channel(MAX_PENDING_NOTIFICATIONS);
        let stop_tx = stop_tx.clone();
        let on_output = move |output: Output| match output {
            // Dropping is safe: the scheduler repeats its notifications.
            Output::Notification(notification) => drop(notification_tx.try_send(notification)),
            Output::Notice(level, text) => log_notice(group, level, &text),
            Output::Stopped(_) => drop(stop_tx.try_send(net::IdentityError::OlderCopy)),
            Output::Job(job) => jobs.submit(job),
            Output::Applied { .. } | Output::Membership { .. } | Output::SnapshotInstalled(_) => {}
        };
        let transport = ReplicaTransport::<E> { group, connections: connections.clone() };
        let driver = drive(DriverConfig { me, core, saved, log, transport, inbox_rx, on_output });
        monitored.extend(storage.wal.map(|wal| (handle.clone(), wal, storage.quota_bytes)));
        tasks.push((Box::pin(driver), worker));
        replicas.push(RunningReplica {
            group,
            handle,
            notifications,
            identity: founding.identity(),
        });
    }

    let listener = network.listen(&addr).await.map_err(OpenError::listen(&addr))?;
    let handles: ReplicaHandles<E> =
        replicas.iter().map(|replica| (replica.group, replica.handle.clone())).collect();
    let peer_service = peer_service::<E>(handles.clone()).members(founding.identity());
    let server = Server::new(founding.identity()).mount_per_class(SERVICE, peer_service);
    let mut node = mount_services(server, &handles).start(listener);
    node.tasks.spawn_fallible(founding.run());
    node.tasks.spawn_fallible(Box::pin(async move {
        stop_rx.recv().await.map_or(Ok(()), |error| Err(std::io::Error::other(error)))
    }));
    for (driver, worker) in tasks {
        node.tasks.spawn_fallible(driver);
        // Shutdown waits for the worker, which uses the data directory until its write ends.
        node.tasks.spawn_uncancelled(worker);
    }
    if !monitored.is_empty() {
        node.tasks.spawn_fallible(Box::pin(crate::space_monitor::run(monitored)));
    }
    Ok((node, replicas))
}

/// Restores the state machine from the newest intact snapshot. Returns `initial` if there is none.
fn restore<M: StateMachine>(
    snapshots: &SnapshotStore,
    stream: StreamId,
    initial: M,
) -> Result<Restored<M>, OpenError> {
    let newest = snapshots.newest(stream, Restored::read).map_err(OpenError::Snapshots)?;
    for corruption in &newest.skipped {
        tracing::error!(%corruption, "skipping a corrupt snapshot");
    }
    let Some((id, restored)) = newest.snapshot else { return Ok(Restored::initial(initial)) };
    let reason = "the newest snapshot belongs to another version of this program or another type \
                  of state machine: run the version that wrote it";
    let restored = restored.ok_or_else(|| OpenError::Recovery(reason.to_owned()))?;
    // A crash can leave a third snapshot, in the space that is reserved for writing the next one.
    let newest_first = snapshots.list(stream).map_err(OpenError::Snapshots)?;
    if let Some(surplus) = newest_first.iter().filter(|older| older.index < id.index).nth(1) {
        snapshots.retain(stream, &|index| index > surplus.index).map_err(OpenError::Snapshots)?;
    }
    Ok(restored)
}

fn log_notice(Gid(group): Gid, level: Level, text: &str) {
    match level {
        Level::ERROR => tracing::error!(group, "{text}"),
        Level::WARN => tracing::warn!(group, "{text}"),
        _ => tracing::info!(group, "{text}"),
    }
}

fn peer_service<E: ConsensusEngine>(handles: ReplicaHandles<E>) -> RpcService {
    RpcService::from_fn(ConnectionLimits::PEER, move |peer, (group, request): GroupRequest<E>| {
        let handle = handles.get(&group).cloned();
        async move { Ok(handle.ok_or_else(net::no_such_group)?.request_or_hang(peer, request).await) }
    })
}
