//! Which group serves which shard, configuration by configuration.
//!
//! # What it promises
//!
//! There is one row of configurations, numbered without a gap, and everybody who asks for one of
//! them by its number is told the same, for ever or until all groups have passed it. Shards are
//! spread as evenly as can be, with as few moves as can be, by a function that gives the same on
//! every replica. A change that is asked twice happens once. A client id is issued once, and
//! expires for all groups after 30 minutes.
//!
//! # What it assumes
//!
//! That `paxosrsm` applies the same commands in the same order everywhere. Of the groups: they go
//! from one configuration to the next, and say so when they have everything that one gives them.
//! Nothing here moves a key, and nothing that moves keys waits for this: while a shardmaster is
//! away, everything stays where it is and is served.
//!
//! # The idea in one picture
//!
//! ```text
//!   join, leave, move ──▶ log ──▶ Master ──▶ 0: nobody
//!     (people)                      ▲  │      1: a a a a a a a a
//!                                   │  │      2: a a a a b b b b     join b: four shards move
//!   reached 2, work ────────────────┘  │      3: a a b a b b b b     move shard 2 to b
//!     (groups)                         └────▶ 4: ...
//!                                             what comes behind 2? ◀── groups, one by one
//! ```
//!
//! A [`ShardAssignment`] says of a shard not only who serves it but since when, and who had it before: that is
//! whose image the new owner must have first. A group that left stays on the map as long as somebody
//! may need what only it has.
//!
//! # Invariants
//!
//! * No group has two shards more than another after a join or a leave.
//! * Each command that changes something makes exactly one configuration; one that is refused makes
//!   none.
//! * A configuration is forgotten only when every group, gone ones that are still needed among them,
//!   has everything that the next one gives it.
//! * A client's name is never given twice, and who is gone stays gone.
//! * Every table is bounded: configurations, groups, members, clients.
//!
//! # What was left out
//!
//! Splitting and merging shards: their number is fixed when a shardmaster begins, and load is
//! relieved by moving them. A shard that is pinned to a group. Whether a group that joins can be
//! reached is for whoever lets it join to find out.
//!
//! # Reading order
//!
//! [`noun`], [`partition`], [`shard_map`], [`mod@balance`], [`command`], [`rebalance`], [`client_registry`],
//! [`state_machine`](mod@state_machine); then the shell: [`service`], [`server`], [`client`].

pub mod noun;

pub mod partition;

pub mod shard_map;

pub mod balance;

pub mod command;

pub mod rebalance;

pub mod client_registry;

pub mod state_machine;

pub mod service;

pub mod server;

pub mod client;

pub use balance::balance;
pub use client::{Client, Connections, Error};
pub use client_registry::ExpiredClients;
pub use command::{
    Change, Command, NoRebalance, Overview, Query, QueryResult, Refusal, Report, Response,
};
pub use noun::{
    ConfigNum, DEFAULT_SHARDS, MAX_ADDRESS_LEN, MAX_GROUPS, MAX_GROUPS_PER_CHANGE, MAX_MEMBERS,
    MAX_SHARDS, Members, ShardId,
};
pub use partition::{Partitioner, Scheme};
pub use protocol::Gid;
pub use server::TICK_INTERVAL;
pub use shard_map::{GroupInfo, RemovedGroup, ShardAssignment, ShardMap};
pub use state_machine::ShardMaster;
