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
//!
//! # Assumptions
//!
//! - The shardmaster provides one sequence of immutable configurations. While it is down, no
//!   migration starts and the groups keep serving.
//! - All replicas of a group apply the same commands in the same order (`paxosrsm`).
//!
//! # Limits
//!
//! This crate is only the participant in cross-group transactions; `txn2pc` coordinates them. Scans
//! are unordered. A migrating shard is unavailable between its freeze and its last chunk.
//!
//! # Where to start reading
//!
//! - A request: [`txn`], [`command`], [`clerk`], [`state_machine`], [`shard`], [`session`].
//! - A migration: [`migrator`], `state_machine/migration.rs`, [`transfer`].
//! - A cross-group transaction: [`votes`], [`txn_scheduler`], [`clock`].
//!
//! [`client`] and [`server`] add the I/O. `docs/shardkv.md` explains the design.

pub mod clerk;
pub mod client;
pub mod clock;
pub mod command;
pub mod migrator;
pub mod server;
pub mod session;
pub mod shard;
pub mod state_machine;
pub mod transfer;
pub mod txn;
pub mod txn_scheduler;
pub mod votes;

pub use clerk::Clerk;
pub use client::{Client, Connections, Error};
pub use clock::TxnStart;
pub use command::{Command, Query, QueryResult, Response};
pub use kvpaxos::Version;
pub use lockmgr::StartTimestamp;
pub use paxosrsm::{ClientId, SeqNum};
pub use server::{IntentResolver, NoResolver};
pub use shardmaster::{ConfigNum, Gid, ShardId, ShardMap};
pub use state_machine::Group;
pub use txn::{
    AbortReason, Compare, MAX_BYTES_PER_GROUP, MAX_OPERATIONS, MAX_PARTICIPANTS, MiniTransaction,
    Op, OpResult, ReadResult, TxnId,
};

/// A hash map whose order depends only on its insertions and removals. It generates much less
/// machine code than a `BTreeMap`.
type Map<K, V> = indexmap::IndexMap<K, V, std::hash::BuildHasherDefault<std::hash::DefaultHasher>>;
