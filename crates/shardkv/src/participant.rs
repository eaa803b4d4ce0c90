//! The participant of two-phase commit. The coordinator is in `txn2pc`.
//!
//! Safety depends on the replicated part:
//!
//! - `votes.rs`: a shard votes once and never changes its vote.
//! - `locks.rs`: a yes vote locks the transaction's keys until the decision.
//! - `commands.rs`, `queries.rs`: a group applies these rules to the shards that it serves.
//!
//! The rest is in the leader's memory, and decides only who waits for whom:
//!
//! - `scheduler.rs`: queues conflicting requests, oldest first, and reports stuck transactions.
//! - `clock.rs`: the timestamps that say which transaction is older.

mod clock;
mod commands;
mod locks;
mod queries;
mod scheduler;
mod votes;

pub(crate) use clock::Correction;
pub use clock::{TxnStart, wall_clock};
pub use locks::Intent;
pub(crate) use locks::KeyLocks;
pub use scheduler::{QUEUE_TIMEOUT, StuckTxn, TxnScheduler};
pub use votes::{TxnStatus, Vote};
