//! A key/value store replicated on a primary and a backup.
//!
//! The [`viewservice`] assigns the roles. The primary applies each operation, forwards it, and
//! replies once the backup has confirmed it. A new backup receives the state in chunks between
//! the operations, so the primary keeps serving.
//!
//! ```no_run
//! use std::sync::Arc;
//! use pbservice::{Client, Connections};
//!
//! # async fn example(network: Arc<dyn net::Network>) -> Result<(), pbservice::Error> {
//! let seed = 42;
//! let connections = Connections::new(network, "127.0.0.1:4000".into(), seed);
//! let mut client = Client::new(connections, seed);
//! client.put("greeting".into(), "hello".into()).await?;
//! assert_eq!(client.get("greeting".into()).await?, Some("hello".into()));
//! # Ok(())
//! # }
//! ```
//!
//! `examples/quickstart.rs` also starts the servers.
//!
//! # Guarantees
//!
//! - **Linearizable.** A get sees every write acknowledged before it. A backup is promoted only if
//!   it has all of them.
//! - **No split brain.** Gets also wait for the backup, so a deposed primary cannot serve under any
//!   network partition.
//! - **At most once.** A retried command takes effect once, also across failovers. Sessions are
//!   replicated with the data.
//! - **Durable,** unless the storage is in memory: acknowledged writes survive simultaneous power
//!   loss on both servers.
//! - **Bounded.** Queues, batches, chunks and the session table have limits.
//!
//! # Assumptions
//!
//! - The view service keeps its guarantees, and a restarted server joins as a new incarnation.
//! - Without disks, at least one server with the complete state stays alive.
//!
//! # Limits
//!
//! The state must fit in memory. There is one backup, and it serves no reads. If the only complete
//! copy is lost, the store stays unavailable.
//!
//! # Where to start reading
//!
//! An application needs only [`Client`] and [`server::open`]. The protocol is in types without I/O:
//!
//! - [`Request`], [`Reply`] and [`StreamItem`] are its messages (`message.rs`).
//! - [`Replica`] is a server, with its two roles in `core/primary.rs` and `core/backup.rs`.
//! - [`State`] holds the keys and the [`SessionTable`], and is transferred in chunks (`state.rs`).
//! - [`Clerk`] decides on the client's retries (`clerk.rs`).
//!
//! `docs/layers/pbservice.md` explains each rule.

mod clerk;
mod client;
mod config;
mod core;
mod message;
pub mod server;
mod sessions;
mod state;
#[cfg(test)]
mod tests;

pub use clerk::{Attempt, AttemptResult, Clerk, NextStep, Target};
pub use client::{Client, Connections, Error};
pub use config::Config;
pub use core::Replica;
pub use message::{
    ClientReply, Command, Digest, EarlyRejection, ForwardAck, ForwardBatch, ForwardError, Get,
    Ignored, MAX_KEY, MAX_VALUE, NodeStatus, OpNum, OpenSession, Output, Record, Reply, Request,
    RequestError, Response, ServerRole, SessionId, SessionRow, Status, StreamItem, Submit,
};
pub use sessions::{RequestStatus, SessionTable};
pub use state::{ApplyOutcome, State, TransferProgress};
pub use wal::{NodeStorage, OpenError};

/// What only tests and tools need: the limits and timeouts of replication.
pub mod internals {
    pub use crate::{
        config::{
            BACKUP_TIMEOUT, CHECKPOINT_BYTES, FORWARD_BACKOFF, MAX_BATCH_BYTES, MAX_BATCH_ITEMS,
            MAX_PENDING_BYTES, MAX_PENDING_REPLIES, MAX_QUEUE_BYTES, MAX_QUEUE_ITEMS,
            MIN_BANDWIDTH, forward_timeout,
        },
        message::{MAX_CHUNK_BYTES, MAX_CHUNK_ROWS, PAIR_OVERHEAD},
    };
}
