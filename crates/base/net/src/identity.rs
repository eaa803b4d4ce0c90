//! The identity that a node or client presents in the handshake: its cluster, its node id and its versions.
//!
//! A node serves no client before it has a cluster id. A *founder* gets the id from its own group,
//! so it talks to its peers before that. Any other new node talks to nobody.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU16, Ordering::Relaxed},
    },
};

use parking_lot::Mutex;
use protocol::{ClusterId, ClusterVersion, NodeId};
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    Addr,
    handshake::{ConnectionRefusal, HandshakeError, Hello, NodeInfo, VERSIONS, VersionRange},
    limits::{CLUSTER_ID_WAIT, MAX_HELLO_FRAME, MAX_INFO_ADDRS, WAITING_REPORT_DELAY},
};

/// The identity that all connections of a node or client share. Cheap to clone.
///
/// A node is given its cluster id. A client belongs to the cluster of the first server that accepts
/// it, and connects to no other cluster afterwards.
#[derive(Clone)]
pub struct Identity(Arc<Shared>);

#[derive(Clone, Copy, Default, PartialEq)]
enum Kind {
    /// Runs no server.
    #[default]
    Caller,
    /// Runs no server, and shares the cluster id of a node.
    ClientOfNode,
    Founder,
    Server,
}

#[derive(Default)]
struct Shared {
    node: Option<NodeId>,
    kind: Kind,
    cluster: Arc<OnceLock<ClusterId>>,
    /// Signals, by being cancelled, that a server has its cluster id.
    cluster_known: CancellationToken,
    /// The version to which the node was raised, or 0.
    version: AtomicU16,
    addrs: Mutex<BTreeMap<NodeId, Addr>>,
    /// What a new node waits for.
    waiting: Mutex<Option<WaitReport>>,
    /// The time at which each node has last connected to this one.
    callers: Mutex<BTreeMap<NodeId, Instant>>,
    /// Notified when a node of another cluster is refused.
    foreign_node: Notify,
}

/// The latest report of [`Identity::report_waiting`].
struct WaitReport {
    missing: String,
    is_logged: bool,
}

impl Identity {
    /// Creates the identity of a client.
    #[must_use]
    pub fn client() -> Self {
        Self::caller(None)
    }

    /// Creates the identity of a client that connects only to nodes of the given cluster.
    #[must_use]
    pub fn client_of(cluster: ClusterId) -> Self {
        Self(Arc::new(Shared { cluster: Arc::new(cluster.into()), ..Shared::default() }))
    }

    /// Returns the identity of a client that connects only to this node's cluster. While the node has no
    /// cluster id yet, the client's connections wait for it.
    #[must_use]
    pub fn to_client(&self) -> Self {
        Self(Arc::new(Shared {
            kind: Kind::ClientOfNode,
            cluster: Arc::clone(&self.0.cluster),
            cluster_known: self.0.cluster_known.clone(),
            ..Shared::default()
        }))
    }

    /// Like [`client`](Self::client), but may name a node id in the handshake.
    #[must_use]
    pub fn caller(node: Option<NodeId>) -> Self {
        Self(Arc::new(Shared { node, ..Shared::default() }))
    }

    /// Creates the identity of a node with a given cluster id.
    #[must_use]
    pub fn fixed(cluster: ClusterId, node: NodeId) -> Self {
        Self::server(Some(cluster), node)
    }

    /// Creates the identity of a node, which neither makes nor serves calls without a cluster id.
    #[must_use]
    pub fn server(cluster: Option<ClusterId>, node: NodeId) -> Self {
        let identity = Self::new(node, Kind::Server);
        if let Some(cluster) = cluster {
            identity.0.cluster.get_or_init(|| cluster);
            identity.0.cluster_known.cancel();
        }
        identity
    }

    /// Creates the identity of a new node that needs its peers to get a cluster id. It makes calls
    /// at once, and serves [`RpcService::for_peers`](crate::RpcService::for_peers).
    #[must_use]
    pub fn founder(node: NodeId) -> Self {
        Self::new(node, Kind::Founder)
    }

    fn new(node: NodeId, kind: Kind) -> Self {
        Self(Arc::new(Shared { node: Some(node), kind, ..Shared::default() }))
    }

    /// Returns the node id, or `None` for a client.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        self.0.node
    }

    /// Returns the cluster id, once a node has been given one or a client has connected.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.0.cluster.get().copied()
    }

    /// Gives a node its cluster id, which must be durable. The first one stays.
    pub fn set_cluster(&self, cluster: ClusterId) {
        if self.0.cluster.set(cluster).is_ok() {
            tracing::info!("this node now belongs to cluster {cluster}");
        }
        self.0.cluster_known.cancel();
    }

    /// Returns the node's cluster version, which is the first until it is raised.
    #[must_use]
    pub fn version(&self) -> ClusterVersion {
        ClusterVersion(self.0.version.load(Relaxed)).max(ClusterVersion::V1)
    }

    /// Raises the node's cluster version, which must be durable. The node then accepts the requests of
    /// that version, and makes no new connection with a node that lacks it.
    pub fn raise_version(&self, version: ClusterVersion) {
        self.0.version.fetch_max(version.0, Relaxed);
    }

    /// Sets the members that [`NodeInfo::addrs`] lists.
    pub fn set_members(&self, addrs: impl IntoIterator<Item = (NodeId, Addr)>) {
        let others = addrs.into_iter().filter(|(node, _)| Some(*node) != self.0.node);
        *self.0.addrs.lock() = others.take(MAX_INFO_ADDRS).collect();
    }

    /// Tells refused callers that this new node is waiting for `missing`. Also logs each change,
    /// once the wait that began at `start` has become long.
    pub fn report_waiting(&self, start: Instant, missing: String) {
        let mut last = self.0.waiting.lock();
        let is_due = start.elapsed() >= WAITING_REPORT_DELAY;
        let is_repeat = last.as_ref().is_some_and(|last| last.is_logged && last.missing == missing);
        if is_due && !is_repeat {
            tracing::warn!("this node is new and waits for {missing}");
        }
        *last = Some(WaitReport { missing, is_logged: is_due });
    }

    /// Waits until this node has refused a node of another cluster.
    pub async fn wait_for_foreign_node(&self) {
        self.0.foreign_node.notified().await;
    }

    /// Returns the first message of a connection to `service`.
    #[must_use]
    pub fn hello(&self, service: &str) -> Hello {
        Hello {
            cluster: self.cluster(),
            node: self.0.node,
            service: service.to_owned(),
            versions: VersionRange::since(self.version()),
        }
    }

    /// Returns the wire versions that this node offers to the sender of `hello`.
    pub(crate) fn versions_for(&self, hello: &Hello) -> VersionRange {
        if hello.node.is_some() { VersionRange::since(self.version()) } else { VERSIONS }
    }

    pub(crate) fn info(&self) -> NodeInfo {
        let node = self.0.node.expect("a server has the identity of a node");
        let addrs = self.0.addrs.lock().clone();
        NodeInfo { node, cluster: self.cluster(), addrs, ..NodeInfo::default() }
    }

    /// Returns the time at which `node` has last connected to this node.
    pub(crate) fn last_call_from(&self, node: NodeId) -> Option<Instant> {
        self.0.callers.lock().get(&node).copied()
    }

    /// Waits until this node or client may make calls.
    pub(crate) async fn wait_until_ready(&self) {
        if self.0.kind == Kind::Server {
            self.0.cluster_known.cancelled().await;
        }
    }

    /// Checks that the server which has accepted this caller belongs to the caller's cluster.
    pub(crate) async fn check_server(&self, remote: &NodeInfo) -> Result<(), HandshakeError> {
        let Some(expected) = remote.cluster else {
            // Only a founder accepts a connection without a cluster id, and only that of a peer.
            if self.0.node.is_none() {
                return Err(HandshakeError::Malformed);
            }
            return Ok(());
        };

        match self.0.kind {
            // A client belongs to the cluster of the first server that accepts it.
            Kind::Caller => {
                self.0.cluster.get_or_init(|| expected);
            }
            Kind::ClientOfNode => self.0.cluster_known.cancelled().await,
            Kind::Founder | Kind::Server => {}
        }

        // This side may have learned its cluster since the `Hello` was sent.
        if self.cluster().is_some_and(|own| own != expected) {
            return Err(HandshakeError::Refused(ConnectionRefusal::WrongCluster { expected }));
        }
        Ok(())
    }

    /// Checks that this node may serve, and that the caller is not from another cluster.
    pub(crate) async fn check_caller(
        &self,
        hello: &Hello,
        is_for_peers: bool,
    ) -> Result<(), ConnectionRefusal> {
        // A node that calls is running, so this node may end its backoff toward that node.
        if let Some(node) = hello.node {
            self.0.callers.lock().insert(node, Instant::now());
        }

        // A founder needs its peers to get a cluster id.
        if is_for_peers && self.0.kind == Kind::Founder && self.cluster().is_none() {
            return Ok(());
        }

        let _ = timeout(CLUSTER_ID_WAIT, self.0.cluster_known.cancelled()).await;
        let Some(expected) = self.cluster() else {
            return Err(ConnectionRefusal::NotFounded { missing: self.describe_missing() });
        };

        if hello.cluster.is_some_and(|cluster| cluster != expected) {
            if hello.node.is_some() {
                self.0.foreign_node.notify_one();
            }
            return Err(ConnectionRefusal::WrongCluster { expected });
        }
        Ok(())
    }

    /// Returns what this new node waits for, shortened so that a refusal fits a handshake frame.
    fn describe_missing(&self) -> String {
        match &*self.0.waiting.lock() {
            Some(report) => report.missing.chars().take(MAX_HELLO_FRAME / 8).collect(),
            None => "its peers".to_owned(),
        }
    }
}
