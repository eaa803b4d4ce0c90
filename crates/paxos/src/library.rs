//! The standalone library: what a program needs around the [`core`](crate::core) to run a group.
//!
//! No request of the datastore passes through this folder, because `paxosrsm` drives the core
//! itself. Each of these interfaces builds on the one before it:
//!
//! | file | adds |
//! |---|---|
//! | `raw_node.rs` | one-way messages, timeouts, single commands and snapshot transfer, without I/O |
//! | `node.rs` | a storage and a clock |
//! | `server.rs` | a thread, TCP, and a handle for async code |
//!
//! `instances.rs` wraps a node for agreements that the program numbers. `event.rs`, `error.rs` and
//! `message.rs` define what a node returns. `storage.rs` and `file_storage.rs` keep the log, and
//! `snapshot_file.rs` keeps the program's state, which `applied.rs` ties to that log.

pub(crate) mod applied;
pub(crate) mod error;
pub(crate) mod event;
#[cfg(feature = "files")]
pub(crate) mod file_storage;
pub(crate) mod instances;
pub(crate) mod message;
pub(crate) mod node;
pub mod raw_node;
#[cfg(feature = "net")]
pub mod server;
#[cfg(feature = "files")]
pub(crate) mod snapshot_file;
pub(crate) mod storage;
