//! Runs a [`Replica`] with a log, RPC services and outgoing connections.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::future::Either;
use net::{
    Addr, CallError, ConnectionLimits, ConnectionPool, Counters, DriverConfig, Identity, Inbox,
    Network, Parent, PeerTransport, Peers, PeersConfig, Role, RpcService, RunningNode, drive,
    inbox, limits,
};
use protocol::{NodeId, record};
use tokio::sync::mpsc;
use viewservice::{MAX_ADDR_LEN, Member, MemberAddr};
use wal::{NodeStorage, OpenError, Wal};

use crate::{
    config::{Config, forward_timeout},
    core::Replica,
    message::{NodeStatus, Output, Reply, Request, RequestError, Status, StreamItem},
};

/// The service name that clients connect to.
pub const SERVICE: &str = "pb";

/// The service name that a primary connects to on its backup.
pub const PEER_SERVICE: &str = "pb-peer";

/// A handle for sending requests to the local replica.
pub type ReplicaHandle = Inbox<Request, Reply>;

/// The options for [`open`].
pub struct NodeOptions {
    /// The network for incoming and outgoing connections.
    pub network: Arc<dyn Network>,
    /// The address to listen on.
    pub addr: Addr,
    /// The address of the view service.
    pub view_addr: Addr,
    /// The log and its recovered records. The server is durable if the log is on disk.
    pub storage: NodeStorage,
}

/// Another process has taken over this server's node id. [`RunningNode::wait`] returns this inside
/// its [`io::Error`].
#[derive(Debug, thiserror::Error)]
#[error("this server was superseded by {0}, which has the same node id")]
pub struct Superseded(pub Member);

/// A running server.
pub type ServerNode = RunningNode<ReplicaHandle>;

/// Recovers a server from its log and starts it.
///
/// An empty [`Config::addr`] is replaced by the listen address. [`Config::is_durable`] is set unless
/// the storage is [in memory](NodeStorage::in_memory).
///
/// # Errors
///
/// Fails if the log cannot be decoded, or the node id or address is unusable.
pub async fn open(mut config: Config, options: NodeOptions) -> Result<ServerNode, OpenError> {
    let NodeOptions { network, addr, view_addr, storage } = options;
    let NodeStorage { log, recovered, seed, wal, cluster, is_in_memory, .. } =
        storage.check_log()?;
    let me = config.me;
    if me == config.view_service {
        let reason = format!("{me} is reserved for the view service; servers are numbered from 1");
        return Err(OpenError::Config(reason));
    }

    let listener = network.listen(&addr).await.map_err(OpenError::listen(&addr))?;
    if config.addr.is_empty() {
        config.addr = listener.addr().to_string();
    }
    let length = config.addr.len();
    if length > MAX_ADDR_LEN {
        let reason = format!("the address has {length} bytes; the limit is {MAX_ADDR_LEN}");
        return Err(OpenError::Config(reason));
    }

    config.is_durable |= !is_in_memory || wal.is_some();
    let (core, saved) = record::replay(recovered.first_lsn, recovered.records, |records| {
        Replica::recover(config, records)
    })?;

    // Both RPC services pass their requests through the inbox to the driver, which runs the core.
    let (handle, inbox_rx) = inbox(limits::INBOX_CAPACITY);
    let identity = Identity::server(cluster.id(), me);
    let server = net::Server::new(identity.clone());
    let sources = StatusSources { wal: wal.clone(), counters: server.counters() };
    let mut node = server
        .mount(SERVICE, client_service(&handle, sources))
        .mount(PEER_SERVICE, peer_service(&handle))
        .start(listener);
    let transport =
        ReplicaTransport::new(Arc::clone(&network), identity.clone(), view_addr.clone(), seed);

    // A server belongs to the cluster of its view service. A new server learns that cluster's id.
    let parent = Parent {
        service: viewservice::server::SERVICE,
        addrs: BTreeMap::from([(viewservice::SERVICE_NODE, view_addr)]),
    };
    node.tasks.spawn_fallible(Box::pin(async move {
        if identity.cluster().is_some() {
            return net::check_addresses(&*network, &identity, Some(parent)).await;
        }
        // This store has the same formats in every cluster version.
        let (id, _) = net::learn_cluster(&*network, &identity, &parent).await;
        cluster.save_id(id)?;
        identity.set_cluster(id);
        Ok(())
    }));

    let (superseded_tx, superseded_rx) = mpsc::channel(1);
    let on_output = output_handler(transport.backup.clone(), superseded_tx);
    let driver = DriverConfig { me, core, saved, log, transport, inbox_rx, on_output };
    node.tasks.spawn_fallible(Box::pin(drive(driver)));
    node.tasks.spawn_fallible(Box::pin(stop_if_superseded(superseded_rx)));
    if let Some(wal) = wal {
        node.tasks.spawn_fallible(Box::pin(report_space(wal, handle.clone())));
    }

    Ok(node.with_handle(handle))
}

/// Fails, which stops the server, when a newer incarnation has taken over the node id.
async fn stop_if_superseded(mut superseded: mpsc::Receiver<Member>) -> io::Result<()> {
    match superseded.recv().await {
        Some(successor) => Err(io::Error::other(Superseded(successor))),
        None => Ok(()),
    }
}

/// Keeps the replica informed of the space on its disk.
async fn report_space(wal: Arc<Wal>, handle: ReplicaHandle) -> io::Result<()> {
    while handle.request(None, Request::Space(wal.space().available_bytes)).await.is_ok() {
        tokio::time::sleep(wal::space::SPACE_INTERVAL).await;
    }
    Ok(())
}

/// The sources of the status fields that the core does not know.
struct StatusSources {
    wal: Option<Arc<Wal>>,
    counters: Arc<Counters>,
}

/// Returns the service that passes clients' requests to the core, and completes its status reports.
fn client_service(handle: &ReplicaHandle, sources: StatusSources) -> RpcService {
    let role_for = |request: &Request| match request {
        // A digest keeps the core busy for as long as it takes to hash all keys.
        Request::Digest => Role::Admin,
        _ => Role::Client,
    };

    let shared = Arc::new((handle.clone(), sources));
    RpcService::with_roles(ConnectionLimits::CLIENT, role_for, move |_, request| {
        let shared = Arc::clone(&shared);
        async move {
            let (handle, sources) = &*shared;
            Ok(match handle.request(None, request).await {
                Ok(Reply::Status(status)) => Reply::Status(Box::new(sources.status(status.server))),
                Ok(reply) => reply,
                // The core has stopped, possibly after applying the request.
                Err(net::InboxClosed) => Reply::Client(Err(RequestError::Interrupted)),
            })
        }
    })
}

impl StatusSources {
    fn status(&self, server: Status) -> NodeStatus {
        let log = self.wal.as_deref().map(Wal::stats);
        NodeStatus { server, log, connections: self.counters.accepted.load(Relaxed) }
    }
}

fn peer_service(handle: &ReplicaHandle) -> RpcService {
    // Admit any server. The core checks that it is the primary.
    RpcService::from_inbox(ConnectionLimits::PEER, handle.clone()).for_peers()
}

/// Returns the handler for the core's outputs.
///
/// Outputs and sends are processed in order, so a backup's address is registered before the first
/// forward to it.
fn output_handler(
    backups: BackupConnections,
    superseded: mpsc::Sender<Member>,
) -> impl FnMut(Output) + Send {
    let mut addresses = AddressBook::default();
    let mut last_rejection = None;

    move |output| match output {
        Output::ViewAdopted(view) => {
            tracing::info!(%view, "view changed");
            if let Some(backup) = &view.backup {
                addresses.update(&backups, backup);
            }
            last_rejection = None;
        }
        Output::Superseded(by) => {
            tracing::error!(%by, "superseded by a newer incarnation; shutting down");
            // If the channel is full, shutdown has already been requested.
            let _ = superseded.try_send(by);
        }
        Output::Rejected(reason) => {
            // Rejections repeat with every ping, so warn only when the reason changes.
            // `NodeIdInUse` is normal just after a restart.
            let is_repeated = last_rejection == Some(reason);
            last_rejection = Some(reason);
            if is_repeated || reason == viewservice::RequestError::NodeIdInUse {
                tracing::debug!(%reason, "the view service rejected this server");
            } else {
                tracing::warn!(%reason, "the view service rejected this server");
            }
        }
        Output::MissingState(view) => tracing::error!(
            %view,
            "appointed primary without the matching state; not serving"
        ),
        Output::Ignored(reason) => tracing::debug!(?reason, "ignored"),
    }
}

/// Returns the timeout of a call to the backup or the view service.
#[must_use]
pub fn call_timeout(request: &Request) -> Duration {
    match request {
        Request::Forward(forward) => {
            forward_timeout(forward.items.iter().map(StreamItem::size).sum())
        }
        _ => viewservice::CALL_TIMEOUT,
    }
}

/// Connections to current and former backups.
type BackupConnections = Peers<Request, Reply>;

/// Routes a replica's calls to the view service or the backup.
struct ReplicaTransport {
    view_service: Peers<viewservice::Request, viewservice::Reply>,
    backup: BackupConnections,
}

impl ReplicaTransport {
    fn new(network: Arc<dyn Network>, identity: Identity, view_addr: Addr, seed: u64) -> Self {
        let view_service =
            viewservice::connect(Arc::clone(&network), identity.clone(), view_addr, seed);
        let backup_config = PeersConfig {
            identity,
            service: PEER_SERVICE.to_owned(),
            addrs: BTreeMap::new(),
            limits: ConnectionLimits::PEER,
            call_timeout,
            seed,
        };
        Self { view_service, backup: Peers::new(network, backup_config) }
    }
}

impl PeerTransport<Request, Reply> for ReplicaTransport {
    fn call(
        &self,
        to: NodeId,
        request: Request,
    ) -> impl Future<Output = Result<Reply, CallError>> + Send + use<> {
        let call = match request {
            Request::View(request) => Either::Left(self.view_service.call(to, request)),
            request => Either::Right(self.backup.call(to, request)),
        };
        async move {
            match call {
                Either::Left(reply) => reply.await.map(Reply::View),
                Either::Right(reply) => reply.await,
            }
        }
    }
}

/// The incarnation and address behind each node's connection.
#[derive(Default)]
pub(crate) struct AddressBook(BTreeMap<NodeId, MemberAddr>);

impl AddressBook {
    /// Points `peers` at `server`. Drops the connection and reconnect backoff of any previous
    /// incarnation.
    pub(crate) fn update(&mut self, peers: &ConnectionPool, server: &MemberAddr) {
        let node = server.member.node;
        if self.0.get(&node) != Some(server) {
            peers.remove(node);
            peers.set_addr(node, Addr::from(server.addr.as_str()));
            self.0.insert(node, server.clone());
        }
    }
}
