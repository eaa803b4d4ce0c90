//! RPC between nodes and clients, and the driver that runs a [`Core`](protocol::Core) on tokio.
//!
//! This is the only crate that opens sockets. A [`Network`] provides plain byte streams, so tests
//! use the real handshake and codec, and inject faults below them.
//!
//! ```
//! use std::{sync::Arc, time::Duration};
//!
//! use net::{
//!     Addr, ConnectionLimits, Identity, MemoryNetwork, Network, PeerTransport, Peers, PeersConfig,
//!     RpcService, Server,
//! };
//! use protocol::{ClusterId, NodeId};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let network = Arc::new(MemoryNetwork::new());
//! let limits = ConnectionLimits::CLIENT;
//!
//! // Node 1 of cluster 7 serves a function that doubles a number.
//! let service = RpcService::from_fn(limits, |_peer, n: u32| async move { Ok(2 * n) });
//! let listener = network.listen(&Addr::any()).await?;
//! let identity = Identity::fixed(ClusterId(7), NodeId(1));
//! let server = Server::new(identity).mount("double", service).start(listener);
//!
//! // The client connects when it makes its first call.
//! let client = Peers::<u32, u32>::new(network, PeersConfig {
//!     identity: Identity::client(),
//!     service: "double".into(),
//!     addrs: [(NodeId(1), server.addr.clone())].into(),
//!     limits,
//!     call_timeout: |_| Duration::from_secs(10),
//!     seed: 0,
//! });
//! assert_eq!(client.call(NodeId(1), 21).await?, 42);
//!
//! server.shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Guarantees
//!
//! - **Every call completes** by its deadline with a reply or an error, even if the peer has
//!   stopped reading. A request gets at most one reply, and only its caller receives it.
//! - **Connections are reopened** on demand, with backoff. A [`Peers`] has at most one connection
//!   or connection attempt per node.
//! - **A name works while one of its addresses does,** and while the name server is down, if it has
//!   answered before.
//! - **Bad input affects only its own connection.** It cannot crash a node or make it exceed its
//!   [`limits`]. [`Counters`] records why each connection was closed. An oversized outgoing message
//!   fails only its call.
//! - **Only the driver accesses a core.** Handlers use an [`Inbox`] and can be dropped at any
//!   await.
//! - **Shutdown is complete:** no task or socket remains.
//!
//! # Assumptions
//!
//! - The network may break connections and delay bytes indefinitely, but does not corrupt or
//!   reorder the bytes of a connection.
//! - The network is trusted, unless `Tls` (feature `tls`) wraps it. Then each caller has the [`Role`]
//!   of its certificate. One with the role of a node may name any node id.
//!
//! # Limits
//!
//! A server closes idle client connections. At its connection limit, it closes an old connection to
//! admit a new one; see `admission.rs`. Requests and unread replies are bounded only per connection,
//! unless the service counts them in a [`budget`]. Calls may be reordered, and there are no one-way
//! messages. Performance is measured with one current-thread runtime per node.
//!
//! # Where to start reading
//!
//! Follow a request: `peers.rs` sends it, `server.rs` receives it, and `driver.rs` passes it to the
//! core. [`handshake`] and [`codec`] define the wire format. `identity.rs` decides whom the
//! handshake admits, and `cluster.rs` gives a new node its cluster id. `names.rs` and `dial.rs` lead
//! from a name to a connection.
//!
//! ```text
//! driver ─▶ Peers ─▶ Network ─▶ Server ─▶ RpcService ─▶ Inbox ─▶ driver ─▶ DurableCore ─▶ Log
//! ```

mod addresses;
mod admission;
pub mod budget;
mod cluster;
pub mod codec;
#[cfg(feature = "testing")]
pub mod conformance;
mod counters;
mod dial;
mod driver;
#[cfg(feature = "testing")]
mod fault_injection;
pub mod handshake;
mod identity;
mod keepalive;
pub mod limits;
mod names;
mod network;
mod peers;
mod role;
mod rpc;
mod server;
mod shutdown;
#[cfg(feature = "tls")]
pub mod tls;

pub use addresses::{Addr, DEFAULT_PORT, HostPort, NodeAddrs, OptionalPort, ParseAddrsError};
pub use admission::{raise_open_file_limit, set_open_file_limit};
pub use cluster::{IdentityError, Parent, check_addresses, learn_cluster};
pub use counters::Counters;
pub use dial::fetch_info;
pub use driver::{
    DriverConfig, Inbox, InboxClosed, InboxReceiver, NoPeers, PeerTransport, drive, inbox,
};
#[cfg(feature = "testing")]
pub use fault_injection::{FaultInjector, FaultyNetwork, NameServer};
pub use identity::Identity;
pub use limits::ConnectionLimits;
pub use names::{Freshness, LookupError};
pub use network::{
    ByteStream, Connection, Listener, MemoryNetwork, Network, TcpNetwork, configure_accepted,
    listen_when_free, unread,
};
pub use peers::{
    ConnectionClass, ConnectionPool, PeerStatus, Peers, PeersConfig, PerClassTransport,
};
pub use role::{Caller, Denied, Role};
pub use rpc::{
    CallError, ClientError, ConnectError, Retries, attempt_timeout, context_until, deadline_after,
    no_such_group, random_nonce,
};
pub use server::{RpcService, Server};
pub use shutdown::{RunningNode, Tasks};
#[cfg(feature = "tls")]
pub use tls::Tls;
