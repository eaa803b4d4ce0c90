//! A linearizable key/value store, replicated by one Paxos group.
//!
//! Keys and values are byte strings. Start each replica with [`server::open`], then use a
//! [`Client`]; `examples/quickstart.rs` does both in one process.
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
//! - **Complete scans.** A scan returns every key that exists throughout it, even if the leader
//!   changes.
//!
//! # Assumptions
//!
//! - `paxosrsm` applies the same commands in the same order on all replicas.
//! - Clients are trusted: there is no authentication or encryption.
//!
//! # Limits
//!
//! The data must fit in memory. Keys, values and commands are limited by [`MAX_KEY`], [`MAX_VALUE`]
//! and [`MAX_COMMAND`]. Scans are unordered, are not atomic, and may repeat keys. There are no
//! watches, key expiry or multi-key conditions.
//!
//! # Where to start reading
//!
//! `state_machine.rs` for the map, `command.rs` for the operations, then [`server`] and [`Client`].
//! `docs/kvpaxos.md` explains the design.

mod client;
mod command;
pub mod server;
mod state_machine;

pub use client::{Client, Connections, Error};
pub use command::{
    Command, Cursor, Expect, MAX_COMMAND, MAX_KEY, MAX_KEYS_PER_CALL, MAX_RESULT_BYTES,
    MAX_SCAN_BYTES, MAX_SCAN_KEYS, MAX_VALUE, Page, Projection, Query, QueryResult, Response,
    ScanEntry, Version, VersionedValue,
};
pub use state_machine::Store;
