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
//! - One group at a time serves a shard, and its [`ShardTxns`](layer::ShardTxns) migrate with it
//!   (`shardkv`).
//! - Every group is started by [`server::open`], or by a layer above it.
//! - Clocks only set priorities in conflicts. A wrong clock affects waiting times, not safety.
//!
//! # Limits
//!
//! Each key has one version, so there are no historical reads. There are no range operations.
//! Interactive transactions are optimistic and can fail validation at commit. Setting a deadline
//! aborts with [`AbortReason::NoTime`] unless there is a higher layer, which deletes expired keys.
//!
//! # Where to start reading
//!
//! 1. [`commit`] is two-phase commit: coordinator, votes, locks and recovery. Safety rests on it.
//!    `state_machine.rs` wraps it around a group of `shardkv`.
//! 2. `waiting/` decides at the leader who waits for whom, and notices deadlocks and failed coordinators.
//! 3. `client/` builds consistent reads and interactive transactions on it.
//!
//! `txn.rs` says what a transaction is, and `command.rs` lists the messages. A first reading can
//! skip `waiting/production/`, `production/` and `limits.rs`, which only a real store needs.
//! The chapter *txn2pc* of Synod's book explains the design.

mod client;
mod command;
pub mod commit;
mod limits;
mod production;
mod request;
pub mod server;
mod state_machine;
mod txn;
mod waiting;

pub use client::{
    Client, Connections, Error, MAX_BYTES,
    interactive::{OpenTxn, Txn},
};
pub use command::{
    Command, Decision, EarlierRead, OldestTxn, PreparedTxn, Query, QueryResult, Response, StuckTxn,
};
pub use commit::{
    driver::{AckAt, GlobalTxnStatus, TxnHandle},
    participant::Participant,
};
pub use limits::Limits;
pub use lockmgr::{StartTimestamp, Token};
pub use shardkv::ShardId;
pub use table::{Expiry, Version};
pub use txn::{
    AbortReason, Compare, MAX_BYTES_PER_GROUP, MAX_OPERATIONS, MAX_PARTICIPANTS, MiniTransaction,
    Op, OpResult, ReadResult, TxnId,
};

/// What a higher layer needs, beside the [`Participant`] that it wraps.
pub mod layer {
    pub use crate::command::{LAYER, TxnStart};
    pub use crate::commit::locks::{Intent, KeyLocks};
    pub use crate::commit::statuses::Outcome;
    pub use crate::commit::votes::{ShardTxns, TxnStatus};
    pub use crate::request::{ShardReply, ShardRequest};
    pub use crate::waiting::TxnScheduler;
}

/// What only tests and tools need.
pub mod internals {
    pub use crate::client::clock::wall_clock;
    pub use crate::client::snapshot_read::{SnapshotRead, SnapshotReadResult};
    pub use crate::command::MAX_DECISIONS;
    pub use crate::commit::migration::ShardTxnsItem;
    pub use crate::txn::{Plan, plan};
    pub use crate::waiting::QUEUE_TIMEOUT;
}
