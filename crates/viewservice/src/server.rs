//! The shell: where the service keeps its memory, whom it answers, who drives it. No decision is
//! made here.

use std::sync::Arc;

use net::{
    Addr, Alone, Bounds, Inbox, Life, Mount, Network, Running, Server, drive, inbox, limits,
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
pub const BOUNDS: Bounds = Bounds { frame: 64 << 10, in_flight: limits::CLIENT_IN_FLIGHT };

/// Where a view service lives.
pub struct Home {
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
pub type Service = Running<Inbox<Request, Reply>>;

/// Recovers the view service from its log and starts it.
///
/// # Errors
///
/// If the log is not that of a view service, or the address is not available.
pub async fn open(home: Home) -> Result<Service, OpenError> {
    let Home { network, cluster, me, addr, storage: Storage { log, kept, .. } } = home;
    let (core, saved) = record::replay(kept, |past| ViewService::recover(past))?;
    let core = core.map_err(|error| OpenError::Recovery(error.to_string()))?;
    let listener = network.listen(&addr).await.map_err(OpenError::listen(&addr))?;
    let (door, post) = inbox(limits::INBOX);
    let mount = Mount::inbox(BOUNDS, door.clone());
    let mut service = Server::new(cluster, me).mount(SERVICE, mount).start(listener);
    let output = |view: View| tracing::info!(%view, "a new view");
    let life = Life { me, core, saved, log, calls: Alone, post, output };
    service.tasks.spawn_fallible(Box::pin(drive(life)));
    Ok(service.with(door))
}
