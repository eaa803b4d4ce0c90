//! All groups commit, or none.
//!
//! # What it promises
//!
//! A transaction over any number of shards happens at one moment, or not at all, and everybody sees it
//! so: transactions are strictly serializable. Who is told *committed* or *aborted* is told the truth for
//! ever; who cannot be told is given a name under which to ask later. Whatever its client does, nothing
//! stays locked. A transaction survives its client, its coordinator, any minority of every group, and the
//! moves of its shards.
//!
//! # What it assumes
//!
//! Of `shardkv`: a shard votes about a transaction once, remembers it, and takes its votes along when it
//! moves. Clocks only say who is older when two are in each other's way; if they are wrong, somebody
//! waits longer.
//!
//! # The idea in one picture
//!
//! ```text
//!   client                  shard 3 (group 1)        shard 7 (group 2)
//!     │── prepare ────────────▶ yes: in its log
//!     │── prepare ───────────────────────────────────▶ yes: in its log
//!     │◀──────────── yes ───────────┴───────────────────────┘
//!   committed: all have voted yes, whoever knows it
//!     │── settle ─────────────▶ done ─────────────────▶ done        (in the background)
//!
//!   the client is silent:     who is in the way here? ──▶ ask all shards ──▶ the same end
//! ```
//!
//! The votes are the decision (Gray and Lamport, *Consensus on Transaction Commit*, 2004): no
//! coordinator's log, and one round of consensus until the client hears of it. The [`Coordinator`] only
//! asks and adds up, and any [`Resolver`] can do the same.
//!
//! # Invariants
//!
//! * Committed is exactly what every one of its shards has voted for.
//! * *Aborted* is said only if a shard has written down that it is so.
//! * A number is used for one attempt and never for another; it is closed when every shard has settled it.
//! * What a transaction has read is locked or unchanged at the moment when it is committed.
//! * Whoever waits for a transaction that is stuck brings it to its end.
//!
//! # What was left out
//!
//! Reading the past: there is one version of each key. Transactions that hold locks while people think:
//! what they have read is checked at the end. Ranges.
//!
//! # Reading order
//!
//! [`message`], [`coordinator`], [`resolver`], [`snapshot_read`], [`recovery`]; then the shell:
//! [`server`], [`client`], and [`interactive`] for transactions that go step by step.

pub mod message;

pub mod coordinator;

pub mod resolver;

pub mod snapshot_read;

pub mod recovery;

pub mod server;

pub mod client;

pub mod interactive;

pub use client::{Client, Error};
pub use coordinator::Coordinator;
pub use interactive::{OpenTxn, Txn};
pub use lockmgr::Token;
pub use message::{
    AckAt, GlobalTxnStatus, GroupByOwner, Outcome, OutgoingRequest, RequestDriver, RequestId,
    RequestResult, TxnHandle,
};
pub use recovery::RecoveryManager;
pub use resolver::Resolver;
pub use server::TxnRecovery;
pub use shardkv::{
    AbortReason, Compare, Connections, MiniTransaction, Op, OpResult, ReadResult, ShardId,
    StartTimestamp, TxnId, Version,
};
pub use snapshot_read::{SnapshotRead, SnapshotReadResult};
