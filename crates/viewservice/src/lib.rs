//! Decides which server is the primary and which is the backup.
//!
//! A [`View`] is a numbered primary/backup assignment. Servers ping the service every 100 ms and
//! receive the current view. A server that misses five pings is suspected dead and replaced, if
//! that is safe.
//!
//! ```
//! use std::sync::Arc;
//! use viewservice::{SERVICE_NODE, ViewClient, server::{self, NodeOptions, NodeStorage}};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let network = Arc::new(net::MemoryNetwork::new());
//! let service = server::open(NodeOptions {
//!     network: network.clone(),
//!     me: SERVICE_NODE,
//!     addr: net::Addr::any(),
//!     storage: NodeStorage::in_memory(0),
//! })
//! .await?;
//! let client = ViewClient::new(network, service.addr.clone());
//! assert_eq!(client.get().await?.primary, None); // No server has pinged yet.
//! # Ok(())
//! # }
//! ```
//!
//! # Guarantees
//!
//! - **One sequence of views.** Views are numbered from 1 without gaps, and consecutive views have
//!   different members.
//! - **The primary has the data.** Each primary after the first was primary or backup of the
//!   previous view, possibly restarted with its disk.
//! - **No early promotion.** A backup is promoted only after the primary has *acknowledged* the
//!   view by reporting that the backup is initialized.
//! - **Restarts are detected.** Each server process gets a unique [`Incarnation`], which supersedes
//!   older ones of the same node.
//! - **Durable.** Replies wait for the log, so no view number or incarnation is reused after a
//!   crash.
//!
//! # Assumptions
//!
//! - A primary sets [`Ping::is_backup_initialized`] only when its backup has every acknowledged
//!   write. From then on it waits for the backup before each reply.
//! - A server's disk holds the state of every incarnation in [`Ping::inherited`].
//! - The node id in a connection's handshake is genuine.
//!
//! # Limits
//!
//! The service is not replicated. While it is down, servers continue in their current view and
//! there is no failover. If the only server with the data loses its disk, no new primary is
//! appointed; [`Status`] reports this. A view has at most one backup.
//!
//! # Where to start reading
//!
//! `view.rs` and `message.rs` have the types. `core/succession.rs` has the safety rules, as methods
//! of [`ViewState`], and `core.rs` has the [`ViewService`] that applies them to each request.
//! `pinger.rs` has the [`Pinger`], which runs in each server. `docs/layers/viewservice.md` explains
//! each rule.

mod client;
mod core;
mod message;
mod pinger;
pub mod server;
mod view;

pub use client::{CALL_TIMEOUT, ViewClient, connect};
pub use core::{
    BACKUP_COOLDOWN, CHECKPOINT_INTERVAL, DEAD_PINGS, Record, ReplayError, Suspicions, ViewService,
    ViewState,
};
pub use message::{
    Join, JoinReply, MAX_SERVERS, Outage, Ping, PingReply, Reply, Request, RequestError,
    ServerStatus, Status,
};
pub use pinger::{BackupReport, PING_INTERVAL, Pinger, PingerEvent};
pub use view::{
    Incarnation, MAX_ADDR_LEN, MAX_INHERITED, Member, MemberAddr, SERVICE_NODE, View, ViewNum,
    ViewRole,
};
