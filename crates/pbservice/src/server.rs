//! The shell of a server: how it is reached, whom it reaches, who drives it. No decision is made
//! here.

mod transport;

use std::{
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use net::{
    Addr, ConnectionLimits, ConnectionRefusal, Counters, DriverConfig, Inbox, Network, RpcService,
    RunningNode, drive, handshake::Hello, inbox, limits,
};
use protocol::record;
use tokio::sync::mpsc;
use viewservice::{MAX_ADDR_LEN, Member, View};
use wal::{OpenError, Storage, Wal};

use crate::{
    config::Config,
    core::Replica,
    message::{NodeStatus, Output, Reply, Request, RequestError},
};
pub(crate) use transport::AddressBook;
use transport::{BackupConnections, ReplicaTransport};

/// Under this name clients reach a server.
pub const SERVICE: &str = "pb";

/// Under this name a primary reaches its backup.
pub const PEER_SERVICE: &str = "pb-peer";

/// The way into a server on this node.
pub type ReplicaHandle = Inbox<Request, Reply>;

/// Where a server lives.
pub struct NodeOptions {
    /// How it is reached, and reaches others.
    pub network: Arc<dyn Network>,
    /// The number that every node of this installation shares.
    pub cluster: u64,
    /// Where it listens.
    pub addr: Addr,
    /// Where the view service is.
    pub view_addr: Addr,
    /// Its memory. With a log in it the server is durable.
    pub storage: Storage,
}

/// Another process has taken over this server's name. [`RunningNode::ended`] returns this inside its
/// [`io::Error`].
#[derive(Debug, thiserror::Error)]
#[error("{0} has taken over the name of this server, whose time is over")]
pub struct Superseded(pub Member);

/// One running server of a store.
pub type Node = RunningNode<ReplicaHandle>;

/// Recovers a server from its log and starts it. An empty [`Config::addr`] becomes the address it
/// listens on; [`Config::is_durable`] is set if its storage has a log on disk.
///
/// # Errors
///
/// If the log cannot be decoded, or the name or the address cannot be used.
pub async fn open(mut config: Config, options: NodeOptions) -> Result<Node, OpenError> {
    let NodeOptions {
        network,
        cluster,
        addr,
        view_addr,
        storage: Storage { log, recovered, seed, wal, .. },
    } = options;
    let me = config.me;
    if me == config.view_service {
        let reason = format!("{me} is the view service's name; servers are numbered from 1");
        return Err(OpenError::Config(reason));
    }
    let listener = network.listen(&addr).await.map_err(OpenError::listen(&addr))?;
    if config.addr.is_empty() {
        config.addr = listener.addr().to_string();
    }
    let length = config.addr.len();
    if length > MAX_ADDR_LEN {
        let reason =
            format!("the address has {length} bytes; the view service takes {MAX_ADDR_LEN}");
        return Err(OpenError::Config(reason));
    }
    config.is_durable = wal.is_some();
    let (core, saved) = record::replay(recovered, |records| Replica::recover(config, records))?;

    let (handle, inbox_rx) = inbox(limits::INBOX_CAPACITY);
    let server = net::Server::new(cluster, me);
    let clients = client_service(&handle, StatusSources { wal, counters: server.counters() });
    let server = server.mount(SERVICE, clients).mount(PEER_SERVICE, peer_service(&handle));
    let mut node = server.start(listener);
    let transport = ReplicaTransport::new(network, cluster, me, view_addr, seed);
    let (superseded, mut successor) = mpsc::channel(1);
    let on_output = output_handler(transport.backup.clone(), superseded);
    node.tasks.spawn_fallible(Box::pin(drive(DriverConfig {
        me,
        core,
        saved,
        log,
        transport,
        inbox_rx,
        on_output,
    })));
    node.tasks.spawn_fallible(Box::pin(async move {
        successor.recv().await.map_or(Ok(()), |by| Err(io::Error::other(Superseded(by))))
    }));
    Ok(node.with_handle(handle))
}

/// What a status looks at besides the core.
struct StatusSources {
    wal: Option<Arc<Wal>>,
    counters: Arc<Counters>,
}

fn client_service(handle: &ReplicaHandle, sources: StatusSources) -> RpcService {
    let shared = Arc::new((handle.clone(), sources));
    RpcService::from_fn(ConnectionLimits::CLIENT, move |_, request| {
        let shared = Arc::clone(&shared);
        async move {
            Ok(match shared.0.request(None, request).await {
                Ok(Reply::Status(status)) => {
                    Reply::Status(Box::new(shared.1.status(status.server)))
                }
                Ok(reply) => reply,
                // The core is gone, and what it did before that nobody here knows.
                Err(net::InboxClosed) => Reply::Client(Err(RequestError::Interrupted)),
            })
        }
    })
}

impl StatusSources {
    fn status(&self, server: crate::message::Status) -> NodeStatus {
        let log = self.wal.as_deref().map(Wal::stats);
        NodeStatus { server, log, connections: self.counters.accepted.load(Relaxed) }
    }
}

fn peer_service(handle: &ReplicaHandle) -> RpcService {
    // Which of the servers is primary only the core knows.
    let require_node_id =
        |hello: &Hello| hello.node.map(|_| ()).ok_or(ConnectionRefusal::NotAMember);
    RpcService::from_inbox(ConnectionLimits::PEER, handle.clone()).admit(require_node_id)
}

/// What happens to what a core announces. It comes in the order in which it was said, so an
/// address is known before anything is sent there.
fn output_handler(
    backups: BackupConnections,
    superseded: mpsc::Sender<Member>,
) -> impl FnMut(Output) + Send {
    let (mut addresses, mut last_rejection) = (AddressBook::default(), None);
    move |output| match output {
        Output::ViewAdopted(view) => {
            tracing::info!(%view, "a new view");
            let View { backup, .. } = &view;
            if let Some(backup) = backup {
                addresses.update(&backups, backup);
            }
            last_rejection = None;
        }
        Output::Superseded(by) => {
            tracing::error!(%by, "another life has taken over this server's name: it ends");
            // Told once is enough: the first to take over is as good a reason as the next.
            let _ = superseded.try_send(by);
        }
        Output::Rejected(reason) => {
            // Said at each ping, ten times a second; worth a line when it is new, and not even that
            // if a name is not free yet: it is as soon as its last life has been silent for a moment.
            if last_rejection.replace(reason) == Some(reason)
                || reason == viewservice::RequestError::NodeIdInUse
            {
                tracing::debug!(%reason, "the view service refuses this server");
            } else {
                tracing::warn!(%reason, "the view service refuses this server");
            }
        }
        Output::MissingState(view) => tracing::error!(
            %view,
            "told to be primary without having the state: it refuses to serve"
        ),
        Output::Ignored(reason) => tracing::debug!(?reason, "ignored"),
    }
}
