//! Assigns shards to replica groups in a replicated, numbered sequence of configurations.
//!
//! Each join, leave or move creates the next [`ShardMap`]. The groups poll for it and migrate the
//! data themselves. Start each replica with [`server::open`], then use a [`Client`];
//! `examples/quickstart.rs` does both in one process.
//!
//! ```
//! use protocol::NodeId;
//! use shardmaster::{Client, Error, Gid, JoiningGroup};
//!
//! async fn add_group(client: &mut Client) -> Result<(), Error> {
//!     let group = JoiningGroup::new([(NodeId(11), "10.0.0.11:7001")]);
//!     let num = client.join(Gid(1), group).await?;
//!     let map = client.map(Some(num)).await?;
//!     println!("{} serves the key", map.owner(map.shard_of(b"greeting")));
//!     Ok(())
//! }
//! ```
//!
//! # What a group does
//!
//! A server of a group asks for the configurations one by one, and reports each when the group has
//! all its shards. Its client comes from [`Client::for_node`].
//!
//! ```
//! use shardmaster::{Client, ConfigNum, Error, Gid, NextMap, ShardMap};
//! # async fn adopt_and_fetch_shards(_: &ShardMap) {}
//!
//! /// Call this regularly. `current` is the latest configuration that the group has installed.
//! async fn poll(client: &mut Client, gid: Gid, current: ConfigNum) -> Result<(), Error> {
//!     // Reporting each time makes up for a report that was lost in a crash.
//!     client.report_installed(gid, current).await?;
//!     if let NextMap::Found(map) = client.next_map(gid, current).await? {
//!         adopt_and_fetch_shards(&map).await;
//!     }
//!     Ok(())
//! }
//! ```
//!
//! Reports are optional, and so is `next_map`: [`Client::map`] returns a configuration by its number.
//! No join, leave or move waits for a report. **If the groups never report:**
//!
//! - Every configuration from the first join on is kept. Once there are [`limits::MAX_CONFIGS`],
//!   joins and moves are refused with [`Refusal::HistoryFull`].
//! - A group that has left drains forever. Each later configuration has its addresses in
//!   [`ShardMap::members`], and its id can join again only with the same node ids.
//! - [`Client::wait_until_installed`] and [`Client::has_installed`] never confirm a migration, so
//!   the groups must find out among themselves when an old copy of a shard can go.
//!
//! If the groups do report, old configurations are discarded, and a new group can no longer count on
//! configuration 1. It begins with the one in which it has joined, as `next_map` does.
//!
//! # Guarantees
//!
//! - **Immutable history.** Configurations are numbered without gaps and never change. One is
//!   discarded only after all current and draining groups have passed it.
//! - **At most once.** An accepted change creates exactly one configuration, even if it is retried.
//!   A refused change creates none.
//! - **Balanced.** After a group is added or removed, shard counts differ by at most one, and as few
//!   shards as possible have moved.
//! - **Current addresses.** When a group reports new members in a [`GroupReport`], the next
//!   configuration lists them.
//! - **Unique client ids.** An id is issued once, and expires for all groups after 30 minutes.
//! - **Bounded.** Configurations, groups, members and client ids have [`limits`].
//!
//! # Assumptions
//!
//! - `paxosrsm` applies the same commands in the same order on all replicas.
//! - Groups adopt configurations in order, and report one as *installed* only when they have
//!   received all shards that it assigns to them.
//! - A group that has left keeps running while it is *draining*: until no other group needs its
//!   data.
//!
//! # Limits
//!
//! The number of shards is fixed once a group has joined. Shards cannot be split, merged or pinned
//! to a group. The shardmaster does not check that a joining group is reachable. While it is down,
//! groups keep serving their shards, but no new migration starts.
//!
//! # Where to start reading
//!
//! `state_machine.rs` for the rules, `shard_map.rs` for one configuration, `rebalance.rs` for the
//! choice of shards, `command.rs` for the operations.
//! The chapter *shardmaster* of Synod's book explains the design.

mod client;
mod client_registry;
mod command;
mod load_balancer;
mod partition;
mod rebalance;
pub mod server;
mod shard_map;
mod state_machine;

pub use client::{Client, Connections, Error, NextMap};
pub use client_registry::{ExpiredClients, LIFETIME_TICKS};
pub use command::{
    Change, Command, GroupReport, JoiningGroup, NO_IDENTITY, NoRebalance, Overview, Query,
    QueryResult, Refusal, Response,
};
pub use partition::{Scheme, ShardId};
pub use paxosrsm::{Members, paxos::agreement::GroupIdentity};
pub use protocol::Gid;
pub use rebalance::balance;
pub use shard_map::{
    ConfigNum, DEFAULT_SHARDS, GroupInfo, GroupMembers, RemovedGroup, ShardAssignment, ShardMap,
};
pub use state_machine::ShardMaster;

/// The limits of shards, groups, configurations and client ids.
pub mod limits {
    pub use crate::{
        client_registry::MAX_CLIENTS,
        shard_map::{MAX_ADDRESS_LEN, MAX_GROUPS_PER_CHANGE, MAX_MEMBERS, MAX_SHARDS},
        state_machine::{MAX_CONFIGS, MIN_RETAINED_CONFIGS},
    };
}
