//! The one way to open a group: recover the machine and its agreement, mount what peers ask,
//! drive the replica. Layers above name neither the engine's crate nor the log's.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use net::{
    Addr, CallError, ClassifiedTransport, ConnectionClass, ConnectionLimits, DriverConfig, Hello,
    Inbox, PeerTransport, PeersConfig, RpcService, RunningNode, Server, drive, inbox, limits,
};
use protocol::{Core, Gid, NodeId, record};
use tokio::sync::mpsc;
pub use wal::OpenError;
use wal::{SnapshotStore, Storage, StreamId};

use crate::{
    agreement::RequestError,
    consensus::{ConsensusEngine, NetworkConfig},
    core::{Application, Config, ReplicaCore, Restored, TypedApplication},
    message::{ClientReply, Output, Reply, Request},
    snapshot_worker::SnapshotWorker,
    state_machine::StateMachine,
};

/// Notices of one replica that may wait to be received.
const MAX_PENDING_NOTIFICATIONS: usize = 256;

/// Under this name replicas talk.
pub const SERVICE: &str = "replica";

/// What an engine's agreement is asked.
pub type ConsensusRequest<E> = <<E as ConsensusEngine>::Consensus as Core>::Request;
/// What it answers.
pub type ConsensusReply<E> = <<E as ConsensusEngine>::Consensus as Core>::Reply;
/// The way into a group's replica on this node.
pub type ReplicaHandle<E> = Inbox<Request<ConsensusRequest<E>>, Reply<ConsensusReply<E>>>;

/// Every group of a node, and the way in.
pub type ReplicaHandles<E> = BTreeMap<Gid, ReplicaHandle<E>>;

/// The replica's answer to a submit or a query, in the words of a service.
///
/// # Errors
///
/// What it refused.
pub fn into_result<R>(reply: Reply<R>) -> Result<ClientReply, RequestError> {
    match reply {
        Reply::Done(done) => Ok(done),
        Reply::Error(error) => Err(error),
        _ => Err(RequestError::Unknown),
    }
}

/// What one node asks another: of which group, and what.
pub type GroupRequest<E> = (Gid, Request<ConsensusRequest<E>>);
/// Connections to the other nodes, for all groups of this one.
type PeerConnections<E> = ClassifiedTransport<GroupRequest<E>, Reply<ConsensusReply<E>>>;

/// How other replicas of a group are reached.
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
        self.connections.call(to, (self.group, request))
    }
}

/// Which connection to a node a call takes.
fn connection_class<E: ConsensusEngine>((_, request): &GroupRequest<E>) -> ConnectionClass {
    match request {
        Request::Consensus(request) => E::connection_class(request),
        _ => ConnectionClass::Slow,
    }
}

/// How long an answer of another replica is waited for.
fn call_timeout<E: ConsensusEngine>((_, request): &GroupRequest<E>) -> Duration {
    match request {
        Request::Consensus(request) => E::call_timeout(request),
        Request::Chunk(_) => Duration::from_secs(5),
        _ => Duration::from_secs(2),
    }
}

/// A running node with one replica.
pub type ReplicaNode<E> = RunningNode<ReplicaHandle<E>>;

/// One of the running replicas of a node.
pub struct RunningReplica<E: ConsensusEngine> {
    /// Its group.
    pub group: Gid,
    /// Its inbox.
    pub handle: ReplicaHandle<E>,
    /// What its usher wants to be handled outside the replica.
    pub notifications: mpsc::Receiver<Bytes>,
}

/// Recovers and starts a node with one replica. `initial` is the state machine before any command;
/// `mount_services` adds the services for clients.
///
/// # Errors
///
/// If the replica cannot be recovered, or the address is not available.
pub async fn open<E: ConsensusEngine, M: StateMachine + Send + 'static>(
    engine: E,
    config: Config,
    storage: Storage,
    network_config: NetworkConfig,
    initial: M,
    mount_services: impl FnOnce(Server, &ReplicaHandles<E>) -> Server + Send,
) -> Result<ReplicaNode<E>, OpenError> {
    let groups = vec![(engine, storage, initial)];
    let (node, mut replicas) = open_all(groups, config, network_config, mount_services).await?;
    Ok(node.with_handle(replicas.remove(0).handle))
}

/// Like [`open`], for replicas of several groups. They share the listener and the connections.
///
/// # Errors
///
/// If a replica cannot be recovered, or the address is not available. No replica has run then.
pub async fn open_all<E: ConsensusEngine, M: StateMachine + Send + 'static>(
    groups: Vec<(E, Storage, M)>,
    config: Config,
    network_config: NetworkConfig,
    mount_services: impl FnOnce(Server, &ReplicaHandles<E>) -> Server + Send,
) -> Result<(RunningNode, Vec<RunningReplica<E>>), OpenError> {
    let mut setup = NodeSetup { groups: Vec::new(), config, network_config };
    for (engine, storage, initial) in groups {
        let restored = restore(&storage.snapshots, StreamId(storage.group.0), initial)?;
        setup.groups.push((
            engine,
            storage,
            restored.map(|it| TypedApplication::boxed(it) as BoxedApplication),
        ));
    }
    E::start(setup, Box::new(mount_services)).await
}

type BoxedApplication = Box<dyn Application + Send>;
pub(crate) type MountServices<'a, E> =
    Box<dyn FnOnce(Server, &ReplicaHandles<E>) -> Server + Send + 'a>;
pub(crate) type StartFuture<'a, E> =
    BoxFuture<'a, Result<(RunningNode, Vec<RunningReplica<E>>), OpenError>>;

/// A node whose state machines are restored, for [`Engine::start`].
pub struct NodeSetup<E> {
    groups: Vec<(E, Storage, Restored<BoxedApplication>)>,
    config: Config,
    network_config: NetworkConfig,
}

/// The part of [`open_all`] that is the same for all state machines.
pub(crate) async fn start<E: ConsensusEngine>(
    NodeSetup { groups, config, network_config }: NodeSetup<E>,
    mount_services: MountServices<'_, E>,
) -> Result<(RunningNode, Vec<RunningReplica<E>>), OpenError> {
    let NetworkConfig { network, cluster, me, addrs, seed } = network_config;
    let addr = addrs.get(&me).cloned().unwrap_or_else(Addr::any);
    let nodes: Vec<NodeId> = addrs.keys().copied().collect();
    let hello = Hello { cluster, node: Some(me), service: SERVICE.to_owned() };
    let peers = PeersConfig {
        hello,
        addrs,
        limits: ConnectionLimits::PEER,
        call_timeout: call_timeout::<E>,
        seed,
    };
    let connections: PeerConnections<E> =
        ClassifiedTransport::new(&network, peers, connection_class::<E>);

    let (mut replicas, mut tasks) = (Vec::new(), Vec::new());
    for (
        engine,
        Storage { group, log, recovered, snapshots, snapshot_executor, seed, .. },
        restored,
    ) in groups
    {
        let stream = StreamId(group.0);
        let (records, saved) = record::replay(recovered, |records| records.collect())?;
        let consensus =
            engine.recover(seed, restored.applied, records).map_err(OpenError::Recovery)?;
        let core = ReplicaCore::with_application(config.clone(), consensus, restored);
        let (handle, inbox_rx) = inbox(limits::INBOX_CAPACITY);
        let (jobs, worker) =
            SnapshotWorker::new(stream, snapshots, snapshot_executor, handle.clone());
        let (notification_tx, notifications) = mpsc::channel(MAX_PENDING_NOTIFICATIONS);
        let on_output = move |output: Output| match output {
            // The usher repeats a notice that is lost.
            Output::Notification(notification) => drop(notification_tx.try_send(notification)),
            output => jobs.submit(output),
        };
        let transport = ReplicaTransport::<E> { group, connections: connections.clone() };
        tasks.push((
            Box::pin(drive(DriverConfig { me, core, saved, log, transport, inbox_rx, on_output })),
            worker,
        ));
        replicas.push(RunningReplica { group, handle, notifications });
    }

    let listener = network.listen(&addr).await.map_err(OpenError::listen(&addr))?;
    let handles: ReplicaHandles<E> =
        replicas.iter().map(|it| (it.group, it.handle.clone())).collect();
    let peer_service = peer_service::<E>(handles.clone()).members(nodes);
    let server = Server::new(cluster, me).mount_classified(SERVICE, peer_service);
    let mut node = mount_services(server, &handles).start(listener);
    for (driver, worker) in tasks {
        node.tasks.spawn_fallible(driver);
        // The directory is in use until a snapshot that is being written is complete.
        node.tasks.spawn_uncancelled(worker);
    }
    Ok((node, replicas))
}

/// The state machine in the newest intact snapshot, or `initial` if there is none.
fn restore<M: StateMachine>(
    snapshots: &SnapshotStore,
    stream: StreamId,
    initial: M,
) -> Result<Restored<M>, OpenError> {
    let newest = snapshots.newest(stream).map_err(OpenError::Snapshots)?;
    for corruption in &newest.skipped {
        tracing::error!(%corruption, "a snapshot is damaged; an older one is used");
    }
    let Some((_, snapshot)) = newest.snapshot else { return Ok(Restored::initial(initial)) };
    let reason = "the newest snapshot was written by another version of this program, or is of \
               another machine: run the version that wrote it";
    Restored::from_snapshot(&Bytes::from(snapshot))
        .ok_or_else(|| OpenError::Recovery(reason.to_owned()))
}

fn peer_service<E: ConsensusEngine>(handles: ReplicaHandles<E>) -> RpcService {
    RpcService::from_fn(ConnectionLimits::PEER, move |peer, (group, request): GroupRequest<E>| {
        let handle = handles.get(&group).cloned();
        async move {
            Ok(handle.ok_or_else(net::rpc::no_such_group)?.request_or_hang(peer, request).await)
        }
    })
}
