//! Atomic transactions across the groups of a `shardkv` store, using two-phase commit.
//!
//! ```
//! # async fn example(connections: txn2pc::Connections) -> Result<(), txn2pc::Error> {
//! let seed = 1; // Different for each client.
//! let client = txn2pc::Client::new(connections, seed);
//! let transfer = |txn: txn2pc::Txn| async move {
//!     txn.add("ada", -30, (0, i64::MAX)); // Aborts if the balance would fall below 0.
//!     txn.add("bob", 30, (0, i64::MAX));
//!     Ok(())
//! };
//! client.run(transfer).await
//! # }
//! ```
//!
//! A transaction is committed exactly when all its shards have logged a yes vote (Gray and Lamport,
//! *Consensus on Transaction Commit*, 2004). The coordinator needs no log, and the client gets its
//! reply after one round of consensus.
//!
//! # Guarantees
//!
//! - **Strictly serializable.** Everything that a transaction read is locked or unchanged when it
//!   commits.
//! - **Final outcomes.** *Committed* and *aborted* never change. After a timeout the client gets a
//!   [`TxnHandle`] to query the outcome.
//! - **Non-blocking.** If the coordinator fails, the participants resolve the transaction and
//!   release its locks.
//! - **Fault tolerant.** A transaction survives shard migrations and the loss of a minority of each
//!   group.
//!
//! # Assumptions
//!
//! - A shard votes once, and its votes migrate with it ([`shardkv::Vote`]).
//! - Every node is started with [`RecoveryRunner`], which runs a [`RecoveryManager`] for each replica.
//! - Clocks only set priorities in conflicts. A wrong clock affects waiting times, not safety.
//!
//! # Limits
//!
//! Each key has one version, so there are no historical reads. There are no range operations.
//! Interactive transactions are optimistic and can fail validation at commit.
//!
//! # Where to start reading
//!
//! `coordinator.rs` for the normal case, `recovery.rs` for coordinator failures, then
//! `snapshot_read.rs` and `interactive.rs`. `client.rs` and `server.rs` add the I/O. The participant
//! and its locks are in `shardkv/src/participant/`. `docs/txn2pc.md` explains the design.

mod client;
mod coordinator;
mod interactive;
mod message;
mod recovery;
mod server;
mod snapshot_read;

pub use client::{Client, Error, FINISH_TIMEOUT, MAX_BYTES, MAX_UNKNOWN};
pub use coordinator::Coordinator;
pub use interactive::{OpenTxn, Txn};
pub use message::{
    AckAt, GlobalTxnStatus, GroupByOwner, Outcome, OutgoingRequest, RequestDriver, RequestResult,
    TxnHandle, TxnRequestId,
};
pub use recovery::{RecoveryManager, Resolver};
pub use server::RecoveryRunner;
pub use shardkv::{
    AbortReason, Compare, Connections, Expiry, MiniTransaction, Op, OpResult, ReadResult, ShardId,
    StartTimestamp, Token, TxnId, Version,
};
pub use snapshot_read::{SnapshotRead, SnapshotReadResult};
