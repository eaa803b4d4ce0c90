//! The shell: where the service keeps its memory, whom it answers, who drives it. No decision is
//! made here.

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

/// Under this name the view service is reached.
pub const SERVICE: &str = "view";

/// What one connection may ask for: its words are short.
pub const LIMITS: ConnectionLimits =
    ConnectionLimits { max_frame: 64 << 10, max_in_flight: limits::MAX_CLIENT_IN_FLIGHT };

/// Where a view service lives.
pub struct NodeOptions {
    /// How it is reached.
    pub network: Arc<dyn Network>,
    /// The number that every node of this installation shares.
    pub cluster: u64,
    /// The node it greets with; [`SERVICE_NODE`](crate::SERVICE_NODE) by convention.
    pub me: NodeId,
    /// Where it listens.
    pub addr: Addr,
    /// Its memory.
    pub storage: Storage,
}

/// A running view service.
pub type Service = RunningNode<Inbox<Request, Reply>>;

/// Recovers the view service from its log and starts it.
///
/// # Errors
///
/// If the log is not that of a view service, or the address is not available.
pub async fn open(options: NodeOptions) -> Result<Service, OpenError> {
    let NodeOptions { network, cluster, me, addr, storage: Storage { log, recovered, .. } } =
        options;
    let (core, saved) = record::replay(recovered, |records| ViewService::recover(records))?;
    let core = core.map_err(|error| OpenError::Recovery(error.to_string()))?;
    let listener = network.listen(&addr).await.map_err(OpenError::listen(&addr))?;
    let (handle, inbox_rx) = inbox(limits::INBOX_CAPACITY);
    let mount = RpcService::from_inbox(LIMITS, handle.clone());
    let mut service = Server::new(cluster, me).mount(SERVICE, mount).start(listener);
    let on_output = |view: View| tracing::info!(%view, "a new view");
    let driver = DriverConfig { me, core, saved, log, transport: NoPeers, inbox_rx, on_output };
    service.tasks.spawn_fallible(Box::pin(drive(driver)));
    Ok(service.with_handle(handle))
}
