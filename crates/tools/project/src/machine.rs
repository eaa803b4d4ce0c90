//! The hardware below a [`Host`](crate::Host). A design needs nothing from this module.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use net::{Addr, Network};
use protocol::{Gid, NodeId};
use serde::{Deserialize, Serialize};
use wal::{Disk, NodeStorage, OpenError, directory::DiskIdentity};

/// The target of the `tracing` events that tell of calls. Their field `request` describes the request.
pub const CALL_EVENTS: &str = "calls";
/// The start of the name of each storage that [`Host::open_log`](crate::Host::open_log) opens.
pub const OWN_LOG_PREFIX: &str = "log-";

/// The id of the first client. Servers have lower ones.
pub const FIRST_CLIENT: NodeId = NodeId(101);

/// Returns the name of a machine in traces: `n2` for a server, and `c1` for the first client.
#[must_use]
pub fn name(node: NodeId) -> String {
    match node.0.checked_sub(FIRST_CLIENT.0) {
        Some(index) => format!("c{}", index + 1),
        None => format!("n{}", node.0),
    }
}

/// A network and a disk. The simulation supplies one, and so does a real process.
pub trait Machine: Send + Sync + 'static {
    /// Returns the network, as this machine sees it.
    fn network(&self) -> Arc<dyn Network>;

    /// Returns the address of a port of the server `node`.
    fn addr(&self, node: NodeId, port: Port) -> Addr;

    /// Opens the directory `name` for a replica of `group`, and creates it if it is missing.
    ///
    /// # Errors
    ///
    /// If the machine has no disk, or the directory is damaged or already open.
    fn open_storage(&self, name: &str, group: Gid) -> anyhow::Result<NodeStorage>;

    /// Returns the transport of [`Host::call`](crate::Host::call). A simulation adds its faults here.
    fn wrap_transport(&self, direct: Transport) -> Transport {
        direct
    }
}

/// A port of a server. Each service that listens needs one of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Port {
    /// The port of [`Host::serve`](crate::Host::serve).
    Calls,
    /// The port of the layer that a project gives, or of the layer that an adapter starts.
    Layer,
    /// A port for a second layer on the same machine.
    Spare,
}

impl Port {
    /// All ports.
    pub const ALL: [Self; 3] = [Self::Calls, Self::Layer, Self::Spare];
}

/// A function that sends a request to a server once, and waits for the encoded reply.
pub type Transport =
    Arc<dyn Fn(NodeId, Envelope) -> BoxFuture<'static, Result<Bytes, NoReply>> + Send + Sync>;

/// The error of a call. The server may or may not have got the request, and may still get it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no reply has come")]
pub struct NoReply;

/// An encoded request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Envelope {
    /// The name of the request's type, which selects its queue at the server.
    pub(crate) type_name: String,
    pub(crate) body: Bytes,
    /// The beginning of the request's `Debug` form. It stays on the caller's machine.
    #[serde(skip)]
    pub summary: String,
}

/// Opens a log and its snapshots on `disk`, and initializes the disk if it is empty.
///
/// # Errors
///
/// If the disk is damaged, is already open, or belongs to another node or group.
pub fn open_or_init(
    disk: Arc<dyn Disk>,
    node: NodeId,
    group: Gid,
    config: wal::Config,
) -> Result<NodeStorage, OpenError> {
    if let Err(OpenError::Empty { .. }) = DiskIdentity::peek(&*disk) {
        wal::init(&*disk, wal::random_disk_id(), node, &config)?;
    }
    NodeStorage::open_group(disk, node, group, config)
}
