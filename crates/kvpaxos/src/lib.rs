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
//! - **Ordered listing.** [`Client::scan`] returns keys in byte order, at a cost that depends on the
//!   result.
//! - **Expiry by the log.** All replicas delete an expired key at the same position, and never before
//!   its deadline by the clocks of a majority.
//! - **Complete watches.** A [`Watch`](watch::Watch) returns each change once and in order, or says
//!   that it has fallen behind.
//! - **Consistent backups.** A [`Backup`] is the store at one moment, and stops no write.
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
//! `table.rs` for the map, `state_machine.rs` and `command.rs` for the operations, then [`server`]
//! and [`Client`]. `scan.rs`, `expiry.rs`, [`watch`] and `backup.rs` each add one feature, and can
//! be skipped. `docs/kvpaxos.md` explains the design.

mod backup;
mod client;
mod command;
mod expiry;
mod scan;
pub mod server;
mod state_machine;
mod table;
pub mod watch;

pub use backup::{BackupError, BackupFailed, BackupSummary, IMAGE_IDLE_TIMEOUT};
pub use client::{Backup, Client, Connections, Error};
pub use command::{
    Command, Expect, ExpiringCommand, MAX_COMMAND, MAX_KEYS_PER_CALL, MAX_RESULT_BYTES, Query,
    QueryResult, Response, VersionedValue,
};
pub use expiry::{Expiry, ExpiryTimer, MAX_KEYS_PER_TICK, Timestamp};
pub use scan::{KeyRange, MAX_PAGE_BYTES, MAX_PAGE_KEYS, Page, Projection, Scan};
pub use state_machine::{Store, StoreScheduler};
pub use table::{
    Change, Entry, History, MAX_HISTORY_BYTES, MAX_KEY, MAX_VALUE, Table, Version, Write, append,
    read_collection,
};
