//! One map over many groups, with shards that move while clients write.
//!
//! # What it promises
//!
//! Every key is linearizable, wherever it is and while it moves. Each request happens at most once,
//! also if it is sent again to another group than before. Exactly one group serves a shard, and only
//! what moves ever waits. A group that everything has left can be stopped for ever. The votes of
//! transactions over several groups are part of what moves.
//!
//! # What it assumes
//!
//! Of the shardmaster: one row of configurations that never change. It may be away for as long as it
//! likes; then nothing moves, and everything is served. Of `paxosrsm`: the same commands in the same
//! order on all replicas of a group.
//!
//! # The idea in one picture
//!
//! ```text
//!               group 1 (its log)                     group 2 (its log)
//!   configuration 5: shard 3 goes to group 2
//!                                          ┌───────── reaches 5: shard 3 is to arrive
//!      serves shard 3, asks and writes ◀───┤ asks for a copy, piece by piece, piece by piece
//!      and notes what changes meanwhile    │
//!   Freeze ◀────────────────────────────── │ and now stop
//!      "wrong group" from here on  ──────▶ │ what had changed since
//!                                          └───────▶ Install: serves shard 3, sessions and votes too
//!   Drop ◀────────────── the shardmaster heard from group 2 that it has all
//! ```
//!
//! Whoever moves something holds nothing: a [`migrator`] at the leader looks at what its group's own log
//! says and does what comes next. If it dies at any point another one goes on.
//!
//! # Invariants
//!
//! * A group serves a shard if its log says so, and never because of what a map says.
//! * At most one group serves a shard; what was served is somewhere until its successor has it durably.
//! * A shard is installed whole, with its sessions and votes, in one entry, or not at all.
//! * A group goes from one configuration to the next, and none is left out.
//! * Reads pass the same gate as writes.
//!
//! # What was left out
//!
//! Transactions over several groups are driven from above; here are only the votes. Ordered scans.
//! Serving reads from a shard that is still on its way.
//!
//! # Reading order
//!
//! [`txn`], [`command`], [`shard`], [`session`], [`votes`], [`plan`], [`state_machine`](mod@state_machine), [`transfer`],
//! [`txn_scheduler`], [`migrator`], [`clerk`]; then the shell: [`service`], [`server`], [`client`].

pub mod txn;

pub mod command;

pub mod shard;

pub mod session;

pub mod votes;

pub mod plan;

pub mod state_machine;

pub mod transfer;

pub mod txn_scheduler;

pub mod migrator;

pub mod clerk;

pub mod service;

pub mod server;

pub mod client;

pub use clerk::Clerk;
pub use client::{Client, Connections, Error};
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

/// A hash map whose order depends only on its insertions and removals. It compiles to a fraction of
/// the code of a `BTreeMap`.
type Map<K, V> = indexmap::IndexMap<K, V, std::hash::BuildHasherDefault<std::hash::DefaultHasher>>;
