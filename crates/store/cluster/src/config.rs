//! The options of a node.

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use net::{Addr, Network, TcpNetwork};
use paxosrsm::memory::MemoryLimit;
use protocol::ClusterId;

use crate::{
    NodeError,
    registry::{MAX_NAME_BYTES, MAX_NODES},
    storage::{Directory, Storage},
};

/// The address on which a node listens, and at which clients look for one, unless told otherwise.
pub const DEFAULT_ADDR: &str = "127.0.0.1:7001";
/// The size of a replica set unless [`Config::replicas`] gives one.
pub(crate) const DEFAULT_REPLICAS: usize = 3;

/// The options of a [`Node`](crate::Node). The same ones are right for its first start, for every
/// restart, and after the loss of its disk.
#[derive(Clone)]
pub struct Config {
    /// The address to listen on. Port 0 takes a free one. Default: [`DEFAULT_ADDR`].
    pub listen: Addr,
    /// The address at which others reach the node. By default that is `listen` or, if `listen` is
    /// `0.0.0.0` or `[::]`, the address in `join` at which the node finds itself.
    pub advertise: Option<Addr>,
    /// Nodes of the cluster to join, or all nodes that found one together at [`init::run`](crate::init::run).
    /// If there are no others, a new node founds a cluster alone.
    pub join: Vec<Addr>,
    /// The id of the node's cluster, once that has been founded. With it, the node neither founds a
    /// cluster nor joins another one, even if it has lost its disk. Default: none.
    pub cluster: Option<ClusterId>,
    /// Whether the node admits no others. Without this or `join`, it must listen on loopback.
    pub is_single_node: bool,
    /// The node's failure domain. A replica set spans as many as it can. Default: none.
    pub zone: String,
    /// The number of nodes in a replica set: 1, 3 or 5. It is fixed when the cluster is founded, by
    /// default at 3.
    pub replicas: Option<usize>,
    /// The downtime after which a spare replaces a node, while this node leads the registry.
    /// Default: 5 minutes.
    pub down_after: Duration,
    /// See [`paxos::Config::leader_lease`]. Default: false.
    pub leader_lease: bool,
    /// The size of a group's data beyond which it refuses writes. Default: 8 GiB.
    pub quota_bytes: u64,
    /// The memory of the process, near which the node's groups refuse writes. Default: no limit.
    pub memory: Option<MemoryLimit>,
    /// See [`paxosrsm::core::Config::snapshot_bytes`]. Default: 64 MiB.
    pub snapshot_bytes: u64,
    /// Returns the present remarks of the program that runs the node, for the cluster's status. Each
    /// continues the words "node 1". Default: none.
    pub remarks: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
    /// Where the node keeps its data.
    pub storage: Arc<dyn Storage>,
    /// The network. Default: TCP.
    pub network: Arc<dyn Network>,
    /// The wall clock, which helps to decide when keys expire. Default: the machine's.
    pub clock: Arc<dyn Fn() -> SystemTime + Send + Sync>,
}

impl Config {
    /// Returns the default options of a node with its data in the directory `data`.
    pub fn new(data: impl AsRef<Path>) -> Self {
        Self {
            listen: DEFAULT_ADDR.into(),
            advertise: None,
            join: Vec::new(),
            cluster: None,
            is_single_node: false,
            zone: String::new(),
            replicas: None,
            down_after: Duration::from_secs(300),
            leader_lease: false,
            quota_bytes: wal::space::DEFAULT_QUOTA_BYTES,
            memory: None,
            snapshot_bytes: paxosrsm::core::Config::new(Default::default()).snapshot_bytes,
            remarks: Arc::new(Vec::new),
            storage: Arc::new(Directory(data.as_ref().to_owned())),
            network: Arc::new(TcpNetwork),
            clock: Arc::new(SystemTime::now),
        }
    }

    /// Fails if the options are invalid by themselves.
    pub(crate) fn validate(&self) -> Result<(), NodeError> {
        let invalid = |problem: &str| Err(NodeError::Config(problem.to_owned()));
        if self.replicas.is_some_and(|count| ![1, 3, 5].contains(&count)) {
            return invalid(
                "--replicas must be 1, 3 or 5, because an even number tolerates no more failures",
            );
        }
        if self.is_single_node && !self.join.is_empty() {
            return invalid("--single-node admits no other nodes: omit it or --join");
        }
        if self.advertise.as_ref().is_some_and(is_wildcard) {
            return invalid(
                "no other node can reach a wildcard address: give --advertise this machine's name",
            );
        }
        if self.advertise.as_ref().is_some_and(|addr| addr.as_str().ends_with(":0")) {
            return invalid("--advertise has no port: give it or --listen one");
        }
        if self.join.iter().any(is_wildcard) {
            return invalid(
                "--join has a wildcard address: list the names at which the nodes reach each other",
            );
        }
        if self.down_after < crate::overview::MAX_SILENCE {
            return invalid("--down-after must be at least 2s, or a busy node would be replaced");
        }
        if self.join.len() > MAX_NODES {
            return invalid(&format!(
                "--join has more than {MAX_NODES} addresses: three are enough"
            ));
        }

        let mut addrs = self.join.iter().chain(&self.advertise).chain([&self.listen]);
        if self.zone.len() > MAX_NAME_BYTES
            || addrs.any(|addr| addr.as_str().len() > MAX_NAME_BYTES)
        {
            return invalid(&format!(
                "an address or a zone has more than {MAX_NAME_BYTES} bytes: shorten it"
            ));
        }
        Ok(())
    }
}

pub(crate) fn ip(addr: &Addr) -> Option<std::net::IpAddr> {
    Some(addr.as_str().parse::<std::net::SocketAddr>().ok()?.ip().to_canonical())
}

pub(crate) fn is_wildcard(addr: &Addr) -> bool {
    ip(addr).is_some_and(|ip| ip.is_unspecified())
}

pub(crate) fn is_loopback(addr: &Addr) -> bool {
    ip(addr).is_some_and(|ip| ip.is_loopback())
}
