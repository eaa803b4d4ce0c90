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
//! - **Complete migration.** Keys, versions and sessions move with their shard. Other shards stay
//!   available meanwhile.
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
//! An operation has one key. A migrating shard is unavailable between its freeze and its last chunk.
//!
//! # Where to start reading
//!
//! - A write: `group/write.rs` applies it at most once, with the stored responses of `session.rs`.
//!   The [`clerk`] repeats the write until a group answers.
//! - A migration: `group/migration.rs` has the rules; its `freeze_shard` is where a group stops
//!   serving a shard. [`transfer`] cuts a shard into chunks, and the [`migrator`] decides when to
//!   take each step.
//! - `production/` has what only a real store needs, such as its limit of memory.
//! - [`layer`] is for code that builds on this crate. Until then, read `Group<A>` as `Group`.
//!
//! [`Client`] and [`server`] add the I/O. A simulation runs the same client in its own
//! [`Environment`](layer::Environment).
//! The chapter *shardkv* of Synod's book explains the design.

mod attachment;
pub mod clerk;
mod client;
mod command;
mod group;
mod hash_map;
pub mod layer;
mod limits;
pub mod migrator;
mod production;
pub mod server;
mod session;
mod shard;
mod state_machine;
pub mod task;
pub mod transfer;

pub use clerk::request::{Get, GroupQuery};
pub use client::{Client, Connections, Error};
pub use command::{
    CloseRequest, Command, FrozenCopy, GroupOverview, GroupStats, IncomingShard, MigratorCommand,
    PendingMigrations, Query, QueryResult, Response, WriteRequest, WrongGroup,
};
pub use group::Group;
pub use kvpaxos::{Expect, Version};
pub use limits::Limits;
pub use paxosrsm::{ClientId, SeqNum};
pub use shardmaster::{ConfigNum, Gid, ShardId, ShardMap};
