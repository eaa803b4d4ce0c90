//! Runs the view service's core with a log and an RPC listener.

use std::{io, sync::Arc};

use net::{
    Addr, ConnectionLimits, DriverConfig, Identity, IdentityError, Inbox, Network, NoPeers,
    RpcService, RunningNode, Server, drive, inbox, limits,
};
use protocol::{ClusterId, NodeId, record};
pub use wal::NodeStorage;
use wal::OpenError;

use crate::{
    core::ViewService,
    message::{Reply, Request},
    view::View,
};

/// The service name in the handshake.
pub const SERVICE: &str = "view";

/// The limits for each connection. All messages are small.
pub const LIMITS: ConnectionLimits =
    ConnectionLimits { max_frame: 64 << 10, max_in_flight: limits::MAX_CLIENT_IN_FLIGHT };

/// The options for [`open`].
pub struct NodeOptions {
    /// The network to listen on.
    pub network: Arc<dyn Network>,
    /// The service's node id; [`SERVICE_NODE`](crate::SERVICE_NODE) by convention.
    pub me: NodeId,
    /// The address to listen on.
    pub addr: Addr,
    /// The log and its recovered records.
    pub storage: NodeStorage,
}

/// A running view service.
pub type Service = RunningNode<Inbox<Request, Reply>>;

/// Recovers the view service from its log and starts it.
///
/// # Errors
///
/// Fails if the log is not that of a view service, or the address is not available.
pub async fn open(options: NodeOptions) -> Result<Service, OpenError> {
    let NodeOptions { network, me, addr, storage } = options;
    let NodeStorage { log, recovered, cluster, .. } = storage.check_log()?;
    let (core, saved) = record::replay(recovered.first_lsn, recovered.records, |records| {
        ViewService::recover(records)
    })?;
    let core = core.map_err(|error| OpenError::Recovery(error.to_string()))?;

    let listener = network.listen(&addr).await.map_err(OpenError::listen(&addr))?;
    // The service is a cluster of its own, with the id that it drew at its first start.
    cluster.save_id(ClusterId(wal::random_disk_id().0)).map_err(OpenError::ClusterFile)?;
    let identity = Identity::server(cluster.id(), me);

    // The RPC server passes each request through the inbox to the driver, which runs the core.
    let (handle, inbox_rx) = inbox(limits::INBOX_CAPACITY);
    let rpc_service = RpcService::from_inbox(LIMITS, handle.clone());
    let mut service = Server::new(identity.clone()).mount(SERVICE, rpc_service).start(listener);

    let on_output = |view: View| tracing::info!(%view, "view changed");
    let driver = DriverConfig { me, core, saved, log, transport: NoPeers, inbox_rx, on_output };
    service.tasks.spawn_fallible(Box::pin(drive(driver)));
    service.tasks.spawn_fallible(Box::pin(stop_if_disk_lost(identity, handle.clone())));
    Ok(service.with_handle(handle))
}

/// Fails if a server of another cluster calls before any server has registered. The service has
/// then probably lost its disk, and would show an empty store to clients that expect the old data.
async fn stop_if_disk_lost(identity: Identity, handle: Inbox<Request, Reply>) -> io::Result<()> {
    identity.wait_for_foreign_node().await;
    match handle.request(None, Request::Status).await {
        Ok(Reply::Status(status)) if status.last_incarnation.0 == 0 => {
            Err(io::Error::other(IdentityError::AddressInUse))
        }
        _ => Ok(()),
    }
}
