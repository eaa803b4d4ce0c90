//! What a design of one's own gets from its machine, and what it has to supply.
//!
//! In a *project*, you design a layer: its messages, its records and its timers. Each project has a
//! module here with a trait `Design`, which asks for a server and a [`Client`]. Both get a [`Host`],
//! their only way to reach the network and the disk. So the same code runs in a simulation, which judges
//! it, and as real processes. The book's page *Projects* says how to begin.
//!
//! This server counts calls, and does not forget a count that it has reported:
//!
//! ```
//! use project::{Host, NodeId, Request};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Debug, Serialize, Deserialize)]
//! struct Increment;
//!
//! impl Request for Increment {
//!     type Reply = u64;
//! }
//!
//! async fn run_server(host: Host) -> anyhow::Result<()> {
//!     let (mut log, records) = host.open_log::<u64>("count")?;
//!     let mut count = records.last().copied().unwrap_or(0);
//!
//!     let mut requests = host.serve::<Increment>();
//!     loop {
//!         let (Increment, responder) = requests.next().await;
//!         count += 1;
//!         log.replace(&count);
//!         log.sync().await;
//!         responder.reply(count);
//!     }
//! }
//!
//! // If only the reply is lost, this counts twice. Each project has to solve that problem.
//! async fn increment(host: &Host) -> u64 {
//!     loop {
//!         if let Ok(count) = host.call(NodeId(1), &Increment).await {
//!             return count;
//!         }
//!     }
//! }
//! ```
//!
//! # Where to start reading
//!
//! To write a design: [`Host`], and the module of your project. To see how a host is made: [`Machine`].

// No single project uses all of this crate.
#![cfg_attr(
    not(all(
        feature = "primary-backup",
        feature = "replicated-store",
        feature = "sharded-store",
        feature = "transactions"
    )),
    allow(dead_code, unused_imports)
)]

mod calls;
#[cfg(feature = "groups")]
mod groups;
mod host;
mod key_value;
mod log;
pub mod machine;
#[cfg(feature = "primary-backup")]
pub mod primary_backup;
mod processes;
mod program;
#[cfg(feature = "replicated-store")]
pub mod replicated_store;
#[cfg(feature = "sharded-store")]
pub mod sharded_store;
#[cfg(feature = "transactions")]
pub mod transactions;

pub use calls::{CALL_TIMEOUT, Request, Requests, Responder, decode, encode};
pub use host::Host;
pub use key_value::Operation;
pub use log::Log;
#[doc(inline)]
pub use machine::{Machine, NoReply};
pub use program::{BoxedClient, Client, Program};
pub use protocol::NodeId;

/// Returns options with which Paxos keeps little of a compacted log. So a replica that was down for a
/// few seconds needs a snapshot, and a small disk is enough.
#[cfg(any(feature = "replicated-store", feature = "groups"))]
fn short_log() -> paxos::Tuning {
    paxos::Tuning { trailing_slots: 16, trailing_bytes: 32 << 10, ..paxos::Tuning::default() }
}
