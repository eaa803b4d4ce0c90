//! Assigns shards to replica groups in a replicated, numbered sequence of configurations.
//!
//! Each join, leave or move creates the next [`ShardMap`]. The groups poll for it and migrate the
//! data themselves. Start each replica with [`server::open`], then use a [`Client`];
//! `examples/quickstart.rs` does both in one process.
//!
//! ```
//! use shardmaster::{Client, Error, Gid, JoiningGroup};
//!
//! async fn add_group(client: &mut Client, group: JoiningGroup) -> Result<(), Error> {
//!     let num = client.join(Gid(1), group).await?;
//!     let map = client.map(Some(num)).await?;
//!     println!("{} serves the key", map.owner(map.shard_of(b"greeting")));
//!     Ok(())
//! }
//! ```
//!
//! # Guarantees
//!
//! - **Immutable history.** Configurations are numbered without gaps and never change. One is
//!   discarded only after all current and draining groups have passed it.
//! - **At most once.** An accepted change creates exactly one configuration, even if it is retried.
//!   A refused change creates none.
//! - **Balanced.** After a group is added or removed, shard counts differ by at most one, and as few
//!   shards as possible have moved.
//! - **Current addresses.** When a group reports new members, the next configuration lists them.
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

pub use client::{Client, Connections, Error};
pub use client_registry::{ExpiredClients, LIFETIME_TICKS};
pub use command::{
    Change, Command, GroupReport, JoiningGroup, NoRebalance, Overview, Query, QueryResult, Refusal,
    Response,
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
