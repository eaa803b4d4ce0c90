//! The shell: a node's service and its calls to the others. No decision is made here.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use net::{
    Addr, Bounds, Inbox, Lane, Lanes, Life, Mount, Network, PeersConfig, Running, Server, drive,
    hello::Hello, inbox, limits,
};
use protocol::{NodeId, record};
use wal::{OpenError, Storage};

use crate::{Config, Output, Paxos, Reply, Request, Slot};

/// Under this name the nodes of a group talk.
pub const SERVICE: &str = "paxos";

/// Which connection to a peer a request takes.
#[must_use]
pub fn lane(request: &Request) -> Lane {
    match request {
        Request::Prepare(_) | Request::Heartbeat(_) | Request::Probe(_) => Lane::Control,
        _ => Lane::Bulk,
    }
}

/// How long an answer is waited for. Votes wait for a disk, and disks stall.
#[must_use]
pub fn patience(request: &Request) -> Duration {
    match request {
        Request::Probe(_) => Duration::from_millis(150),
        Request::Heartbeat(_) => Duration::from_millis(300),
        Request::Prepare(_) => Duration::from_millis(600),
        Request::Forward(_) => Duration::from_secs(1),
        _ => Duration::from_secs(2),
    }
}

/// Where a stand-alone node lives.
pub struct Home {
    /// How others are reached.
    pub network: Arc<dyn Network>,
    /// The number that every node of this installation shares.
    pub cluster: u64,
    /// Every member and where it listens.
    pub addrs: BTreeMap<NodeId, Addr>,
    /// Its log.
    pub storage: Storage,
}

/// A running node, for programs that use this crate alone. Local requests go to its `door`.
pub type Node = Running<Inbox<Request, Reply>>;

/// Recovers a node from its log and starts it. `output` receives its outputs in order and must not
/// block.
///
/// # Errors
///
/// If the configuration is invalid, the log cannot be decoded, or the address is not available.
pub async fn open(
    config: Config,
    home: Home,
    applied: Slot,
    output: impl FnMut(Output) + Send + 'static,
) -> Result<Node, OpenError> {
    let Home { network, cluster, addrs, storage: Storage { log, kept, seed, .. } } = home;
    let (me, members) = (config.me, config.members.clone());
    let (core, saved) = record::replay(kept, |past| Paxos::recover(config, seed, applied, past))?;
    let core = core.map_err(|error| OpenError::Config(error.to_string()))?;
    let at = addrs.get(&me).cloned().unwrap_or_else(Addr::any);
    let listener = network.listen(&at).await.map_err(OpenError::listen(&at))?;
    let (door, post) = inbox(limits::INBOX);
    let mount = Mount::inbox(Bounds::PEER, door.clone()).members(members);
    let mut node = Server::new(cluster, me).lanes(SERVICE, mount).start(listener);
    let hello = Hello { cluster, node: Some(me), service: SERVICE.to_owned() };
    let config = PeersConfig { hello, addrs, bounds: Bounds::PEER, patience, seed };
    let calls = Lanes::new(&network, config, lane);
    node.tasks.spawn_fallible(Box::pin(drive(Life { me, core, saved, log, calls, post, output })));
    Ok(node.with(door))
}
