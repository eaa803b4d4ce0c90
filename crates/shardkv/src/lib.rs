//! A key/value store sharded over many replica groups, with live shard migration.
//!
//! ```
//! # async fn example(connections: shardkv::Connections) -> Result<(), shardkv::Error> {
//! let seed = 1; // Different for each client.
//! let client = shardkv::Client::new(connections, seed);
//! let version = client.put("color".into(), "blue".into()).await?;
//! assert_eq!(client.get("color".into()).await?, Some(("blue".into(), version)));
//! # Ok(())
//! # }
//! ```
//!
//! `examples/quickstart.rs` also starts the servers.
//!
//! # Guarantees
//!
//! - **Linearizable**, including while a key's shard migrates.
//! - **At most once.** A retry takes effect once, even if it reaches a different group.
//! - **One owner.** At most one group serves a shard. The old owner keeps its copy until the new
//!   owner has durably installed it. A group that has left can be shut down once the new owners
//!   have installed all its shards.
//! - **Complete migration.** Sessions, locks and prepared transactions move with their shard. Other
//!   shards stay available meanwhile.
//! - **A dead new owner is skipped.** The old owner serves a shard until the new owner has nearly
//!   copied it and *freezes* it. Before that, a later configuration can give the shard to another
//!   group.
//! - **Listing, expiry and watches** as in `kvpaxos`, also while shards move. A [`Backup`] is the
//!   whole store at one moment, with each transaction wholly or not at all.
//!
//! # Assumptions
//!
//! - The shardmaster provides one sequence of immutable configurations. While it is down, no
//!   migration starts and the groups keep serving.
//! - All replicas of a group apply the same commands in the same order (`paxosrsm`).
//!
//! # Limits
//!
//! This crate is only the participant in cross-group transactions; `txn2pc` coordinates them. A
//! listing is not a snapshot. A migrating shard is unavailable between its freeze and its last chunk.
//!
//! # Where to start reading
//!
//! - A migration: `group/migration.rs` has the rules, `transfer.rs` copies, [`migrator`] drives.
//! - A request: `txn.rs`, `command.rs`, `group/execute.rs`, `session.rs`, `clerk.rs`.
//! - A cross-group transaction: `participant/`, beginning with `votes.rs`.
//! - Listing, expiry, watches and backups: one file each in `group/` and `client/`, and `backup.rs`.
//!   The rest can be read without them.
//!
//! [`Client`] and [`server`] add the I/O. `docs/shardkv.md` explains the design.

mod backup;
mod clerk;
mod client;
mod command;
mod group;
pub mod migrator;
mod participant;
mod scheduler;
pub mod server;
mod session;
mod shard;
mod state_machine;
mod transfer;
mod txn;

pub use backup::{BackupDriver, BackupRequest};
pub use clerk::{
    Attempt, Clerk, MAX_MAP_WAIT, PendingRequest, RefusalReason, ShardReply, ShardRequest, Step,
};
pub use client::{Backup, Client, Connections, Error, MAX_WAITING_CALLS, MultipleGroups};
pub use command::{
    Command, Decision, GroupOverview, GroupStats, IncomingShard, MAX_DECISIONS, MigratorCommand,
    ParticipantCommand, PendingMigrations, PreparedTxn, Query, QueryResult, Response, WrongGroup,
};
pub use group::{
    BackupCommand, BackupId, BackupQuery, BackupReply, Group, ImageQuery, Inventory, MAX_PAUSE,
    OwnedShard, Phase, RetiredShard, ShardCopy,
};
pub use kvpaxos::{Entry, Expiry, KeyRange, Page, Projection, Scan, Timestamp, Version, Write};
pub use lockmgr::{StartTimestamp, Token};
pub use net::deadline_after;
pub use participant::{
    Intent, QUEUE_TIMEOUT, StuckTxn, TxnScheduler, TxnStart, TxnStatus, Vote, wall_clock,
};
pub use paxosrsm::{ClientId, SeqNum};
pub use scheduler::GroupScheduler;
pub use session::{
    MAX_KEPT_READ_BYTES, MAX_RECORDS, RequestOutcome, RequestRecord, SessionState, ShardSessions,
};
pub use shard::Shard;
pub use shardmaster::{ConfigNum, Gid, ShardId, ShardMap};
pub use transfer::{MAX_CHUNK_BYTES, TransferChunk, TransferCursor, TransferItem};
pub use txn::{
    AbortReason, Compare, MAX_BYTES_PER_GROUP, MAX_OPERATIONS, MAX_PARTICIPANTS, MiniTransaction,
    Op, OpResult, Plan, ReadResult, StoredValue, TxnId, plan,
};

/// A hash map whose order depends only on its insertions and removals. It generates much less
/// machine code than a `BTreeMap`.
type Map<K, V> = indexmap::IndexMap<K, V, std::hash::BuildHasherDefault<std::hash::DefaultHasher>>;
