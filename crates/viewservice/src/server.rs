//! Runs the view service's core with a log and an RPC listener.

use std::sync::Arc;

use net::{
    Addr, ConnectionLimits, DriverConfig, Inbox, Network, NoPeers, RpcService, RunningNode, Server,
    drive, inbox, limits,
};
use protocol::{NodeId, record};
use wal::OpenError;
pub use wal::Storage;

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
    /// The cluster id, shared by all nodes.
    pub cluster: u64,
    /// The service's node id; [`SERVICE_NODE`](crate::SERVICE_NODE) by convention.
    pub me: NodeId,
    /// The address to listen on.
    pub addr: Addr,
    /// The log and its recovered records.
    pub storage: Storage,
}

/// A running view service.
pub type Service = RunningNode<Inbox<Request, Reply>>;

/// Recovers the view service from its log and starts it.
///
/// # Errors
///
/// Fails if the log is not that of a view service, or the address is not available.
pub async fn open(options: NodeOptions) -> Result<Service, OpenError> {
    let NodeOptions { network, cluster, me, addr, storage: Storage { log, recovered, .. } } =
        options;
    let (core, saved) = record::replay(recovered, |records| ViewService::recover(records))?;
    let core = core.map_err(|error| OpenError::Recovery(error.to_string()))?;
    let listener = network.listen(&addr).await.map_err(OpenError::listen(&addr))?;
    let (handle, inbox_rx) = inbox(limits::INBOX_CAPACITY);
    let rpc_service = RpcService::from_inbox(LIMITS, handle.clone());
    let mut service = Server::new(cluster, me).mount(SERVICE, rpc_service).start(listener);
    let on_output = |view: View| tracing::info!(%view, "view changed");
    let driver = DriverConfig { me, core, saved, log, transport: NoPeers, inbox_rx, on_output };
    service.tasks.spawn_fallible(Box::pin(drive(driver)));
    Ok(service.with_handle(handle))
}
