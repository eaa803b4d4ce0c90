//! Runs a standalone Paxos node over a network and a write-ahead log.

use std::{collections::BTreeMap, sync::Arc};

use net::{
    Addr, ConnectionClass, ConnectionLimits, DriverConfig, Founding, Inbox, Network, PeersConfig,
    PerClassTransport, RpcService, RunningNode, Server, drive, inbox, limits,
};
use protocol::{NodeId, record};
use wal::{OpenError, Storage};

use crate::{
    Config, ConfigError, Slot,
    core::{Output, Paxos, Reply, Request},
};

/// The service name that peers send in the handshake.
pub const SERVICE: &str = "paxos";

/// Selects the connection that carries `request`. Probes and heartbeats use the control connection,
/// so that they do not queue behind large values. `Prepare` uses the bulk connection, because its
/// reply can carry large values.
#[must_use]
pub fn connection_class(request: &Request) -> ConnectionClass {
    match request {
        Request::Heartbeat(_) | Request::Probe(_) | Request::TimeoutNow(_) => {
            ConnectionClass::Control
        }
        _ => ConnectionClass::Bulk,
    }
}

/// The network and storage of a standalone node.
pub struct NodeOptions {
    /// The network that connects the members.
    pub network: Arc<dyn Network>,
    /// The listen address of each member.
    pub addrs: BTreeMap<NodeId, Addr>,
    /// The node's log and recovered records.
    pub storage: Storage,
}

/// A running standalone node. Send local requests to its `handle`.
pub type PaxosServer = RunningNode<Inbox<Request, Reply>>;

/// Recovers a node from its log and starts it. `on_output` receives its outputs in order and must
/// not block.
///
/// `applied` is the first slot that the application's snapshot does not cover.
///
/// # Errors
///
/// If [`Paxos::recover`] fails, the log cannot be decoded, or the address is not available.
pub async fn open(
    config: Config,
    options: NodeOptions,
    applied: Slot,
    on_output: impl FnMut(Output) + Send + 'static,
) -> Result<PaxosServer, OpenError> {
    let NodeOptions { network, addrs, storage: Storage { log, recovered, seed, roster, .. } } =
        options;
    let me = config.me;
    let (core, saved) =
        record::replay(recovered, |records| Paxos::recover(config, seed, applied, records))?;
    let core = core.map_err(|error| match error {
        ConfigError::LogTruncated { .. } => OpenError::Recovery(error.to_string()),
        _ => OpenError::Config(error.to_string()),
    })?;
    let addr = addrs.get(&me).cloned().unwrap_or_else(Addr::any);
    let listener = network.listen(&addr).await.map_err(OpenError::listen(&addr))?;
    let founding = Founding::open(&network, me, &addrs, None, roster);
    let founding = founding.await.map_err(OpenError::Roster)?;
    let (handle, inbox_rx) = inbox(limits::INBOX_CAPACITY);
    let service =
        RpcService::from_inbox(ConnectionLimits::PEER, handle.clone()).members(founding.identity());
    let mut node =
        Server::new(founding.identity()).mount_per_class(SERVICE, service).start(listener);
    let (identity, service) = (founding.identity(), SERVICE.to_owned());
    node.tasks.spawn_fallible(founding.run());
    let config = PeersConfig {
        identity,
        service,
        addrs,
        limits: ConnectionLimits::PEER,
        call_timeout: Request::timeout,
        seed,
    };
    let transport = PerClassTransport::new(&network, config, connection_class);
    let driver = DriverConfig { me, core, saved, log, transport, inbox_rx, on_output };
    node.tasks.spawn_fallible(Box::pin(drive(driver)));
    Ok(node.with_handle(handle))
}
