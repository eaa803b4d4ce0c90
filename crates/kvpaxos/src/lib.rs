//! A linearizable key/value store, replicated by one Paxos group.
//!
//! Keys and values are byte strings. Start each replica as a [`paxosrsm::Server`] of a [`Store`], then
//! use a [`Client`]; `examples/quickstart.rs` does both in one process.
//!
//! ```
//! use kvpaxos::{Client, Connections, Error};
//!
//! async fn greet(connections: Connections) -> Result<(), Error> {
//!     let seed = 1;
//!     let mut client = Client::new(connections, seed);
//!     let version = client.put("greeting".into(), "hello".into()).await?;
//!     assert_eq!(client.get("greeting".into()).await?, Some(("hello".into(), version)));
//!     Ok(())
//! }
//! ```
//!
//! # Guarantees
//!
//! - **Linearizable and durable.** An acknowledged write is on the disks of a majority, and every
//!   later read sees it.
//! - **At most once.** Retries never apply a write twice. An [`Error`] means either *not applied*
//!   or *outcome unknown*.
//! - **Atomic batches.** [`Client::put_many`] and [`Client::get_many`] are atomic.
//! - **Unique versions.** Each write gets a higher [`Version`] than all earlier writes, so a
//!   compare-and-set by version has no ABA problem.
//! - **Ordered listing.** [`Client::scan`] returns keys in byte order, at a cost that depends on the
//!   result.
//!
//! # Assumptions
//!
//! - `paxosrsm` applies the same commands in the same order on all replicas.
//! - A client that the network admits may use every key.
//!
//! # Limits
//!
//! The data must fit in memory. Keys, values and commands are limited by [`MAX_KEY`], [`MAX_VALUE`]
//! and [`MAX_COMMAND`]. A listing of several pages is not atomic. There are no multi-key conditions.
//!
//! # Where to start reading
//!
//! `state_machine.rs` for the operations and `command.rs` for their encodings, then
//! [`Client`]. The map itself is the crate `table`.
//! The chapter *kvpaxos* of Synod's book explains the design.

mod client;
mod command;
mod state_machine;

pub use client::{Client, Connections, Error};
pub use command::{
    Command, Expect, MAX_COMMAND, MAX_KEYS_PER_CALL, MAX_RESULT_BYTES, Query, QueryResult,
    Response, VersionedValue,
};
pub use state_machine::Store;
pub use table::{Entry, KeyRange, MAX_KEY, MAX_VALUE, Page, Projection, Scan, Version};
