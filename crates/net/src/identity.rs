//! The identity that a node or client presents in the handshake: its cluster, node id and disk.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
};

use protocol::{ClusterId, NodeId, Roster};
use tokio::{sync::Notify, time::timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    Connection,
    handshake::{self, ConnectionRefusal, HandshakeError, Hello, NodeInfo},
    limits::FOUNDING_WAIT,
};

/// The identity that all connections of a node or client share. Cheap to clone.
///
/// A node gets its identity from [`Founding`](crate::Founding). A client belongs to the cluster of
/// the first server that accepts it, and connects to no other cluster afterwards.
#[derive(Clone)]
pub struct Identity(Arc<Shared>);

#[derive(Default)]
struct Shared {
    node: Option<NodeId>,
    /// `None` for a caller that runs no server.
    info: Option<Mutex<NodeInfo>>,
    cluster: OnceLock<ClusterId>,
    /// Cancelled once the group is founded.
    founding: CancellationToken,
    /// A description of the node that founding is waiting for.
    missing: Mutex<String>,
    /// Notified when a node of another cluster is refused.
    foreign_node: Notify,
}

impl Identity {
    /// Creates the identity of a client.
    #[must_use]
    pub fn client() -> Self {
        Self::caller(None)
    }

    /// Like [`client`](Self::client), but may name a node id in the handshake.
    #[must_use]
    pub fn caller(node: Option<NodeId>) -> Self {
        Self(Arc::new(Shared { node, ..Shared::default() }))
    }

    /// Creates the identity of a node with a given cluster id, without founding or a stored roster.
    #[must_use]
    pub fn fixed(cluster: ClusterId, node: NodeId) -> Self {
        let roster = Roster { node, parent: Some(cluster), is_founded: true, ..Roster::default() };
        Self::new(NodeInfo { roster, addrs: BTreeMap::new() })
    }

    pub(crate) fn new(info: NodeInfo) -> Self {
        let roster = info.roster.clone();
        let (node, info) = (Some(roster.node), Some(Mutex::new(info)));
        let identity = Self(Arc::new(Shared {
            node,
            info,
            missing: Mutex::new("its peers".to_owned()),
            ..Shared::default()
        }));
        identity.publish(roster);
        identity
    }

    /// Returns the node id, or `None` for a client.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        self.0.node
    }

    /// Returns the cluster id, once a node is founded or a client has connected.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.0.cluster.get().copied()
    }

    /// Waits until this node has refused a node of another cluster.
    pub async fn wait_for_foreign_node(&self) {
        self.0.foreign_node.notified().await;
    }

    /// Returns the first message of a connection to `service`.
    #[must_use]
    pub fn hello(&self, service: &str) -> Hello {
        let disk = self.0.info.is_some().then(|| self.info().roster.disk);
        Hello { cluster: self.cluster(), node: self.0.node, disk, service: service.to_owned() }
    }

    pub(crate) fn info(&self) -> MutexGuard<'_, NodeInfo> {
        let info = self.0.info.as_ref().expect("a server has the identity of a node");
        info.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the description of a node that founding waits for.
    pub(crate) fn missing(&self) -> MutexGuard<'_, String> {
        self.0.missing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes `roster` the one that handshakes use and send. The roster must be durable.
    pub(crate) fn publish(&self, roster: Roster) {
        let cluster = roster.cluster();
        self.info().roster = roster;
        if let Some(cluster) = cluster {
            self.0.cluster.get_or_init(|| cluster);
            self.0.founding.cancel();
        }
    }

    /// Waits until this node's group is founded. Returns immediately for a client.
    pub(crate) async fn wait_until_founded(&self) {
        if self.0.info.is_some() {
            self.0.founding.cancelled().await;
        }
    }

    /// Runs the caller's side of the handshake with `service` on `node`.
    pub(crate) async fn handshake(
        &self,
        stream: &mut Connection,
        node: NodeId,
        service: &str,
    ) -> Result<(), HandshakeError> {
        let remote = handshake::client_handshake(stream, &self.hello(service)).await?.roster;
        // Another node may have taken over the address.
        if remote.node != node {
            return Err(HandshakeError::WrongNode { expected: node, found: remote.node });
        }
        let expected = remote.cluster().ok_or(HandshakeError::Malformed)?;
        // Another connection may have learned the cluster since the `Hello` was sent.
        if *self.0.cluster.get_or_init(|| expected) == expected {
            return Ok(());
        }
        Err(HandshakeError::Refused(ConnectionRefusal::WrongCluster { expected }))
    }

    /// Checks that this node's group is founded, and that the caller is not from another cluster.
    pub(crate) async fn check_caller(&self, hello: &Hello) -> Result<(), ConnectionRefusal> {
        let _ = timeout(FOUNDING_WAIT, self.wait_until_founded()).await;
        let expected = self
            .cluster()
            .ok_or_else(|| ConnectionRefusal::NotFounded { missing: self.missing().clone() })?;
        if hello.cluster.is_none_or(|cluster| cluster == expected) {
            return Ok(());
        }
        if hello.node.is_some() {
            self.0.foreign_node.notify_one();
        }
        Err(ConnectionRefusal::WrongCluster { expected })
    }
}
