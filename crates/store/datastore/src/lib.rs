//! The store that `synod start` runs: `txn2pc` with listing, expiry, watches and backups.
//!
//! ```
//! # async fn example(connections: datastore::Connections) -> Result<(), datastore::Error> {
//! use std::time::Duration;
//!
//! use datastore::{Client, Expiry, KeyRange, Scan};
//!
//! let seed = 1; // Different for each client.
//! let client = Client::new(connections, seed);
//! let expiry = Expiry::In(Duration::from_secs(60));
//! client.put_expiring("session/7".into(), "ada".into(), expiry).await?;
//! let page = client.scan(Scan::new(KeyRange::prefix("session/"))).await?;
//! assert_eq!(page.entries[0].0, "session/7");
//! # Ok(())
//! # }
//! ```
//!
//! # Guarantees
//!
//! All hold across failovers and shard moves.
//!
//! - **Ordered listing.** [`Client::scan`] returns keys in byte order, at a cost that depends on the
//!   result.
//! - **Expiry by the log.** All replicas delete an expired key in the same slot, and never before
//!   its deadline by the clocks of a majority.
//! - **Complete watches.** A [`Watch`] returns each change once and in order, or says
//!   that it has fallen behind. A transaction makes one change for each key that it writes.
//! - **Consistent backups.** A [`Backup`] is the whole store at one moment, with each transaction
//!   wholly or not at all.
//! - **No half of a restore.** From the start of a [`Restore`] until its end, the store refuses other clients.
//!
//! # Assumptions
//!
//! - Every group is started by [`server::open`].
//! - For keys to expire, the clocks of a majority of their group agree.
//!
//! # Limits
//!
//! A listing is not a snapshot. A watch has no order between shards. A backup stops writes for a moment.
//!
//! # Where to start reading
//!
//! `store.rs` wraps the participant of `txn2pc`, and `store/scheduler.rs` its scheduler. Each feature
//! has one file in `store/` and one in `client/`; [`watch`], `backup.rs` and `restore.rs` have what passes
//! between the two. The chapter on the data model in Synod's book explains the design.

mod backup;
mod client;
mod command;
mod request;
mod restore;
pub mod server;
mod store;
pub mod watch;

pub use backup::{BackupError, BackupSummary};
pub use client::{
    Backup, Client, Limits, Restore, RestoreError, RestoreRefusal, delete_refused_hint,
    watch::{Watch, WatchError},
};
pub use command::{Command, LAYER, Query, QueryResult, Response};
pub use restore::{Put, RestoreId, RestoreMark, RestorePhase};
pub use shardkv::{Error, Expect};
pub use store::{Store, backup::MAX_PAUSE, restore::RESTORE_UNFINISHED, watch::MAX_HISTORY_BYTES};
pub use table::{
    Change, Entry, Expiry, KeyRange, MAX_KEY, MAX_PAGE_BYTES, MAX_PAGE_KEYS, MAX_VALUE, Page,
    Projection, Scan, Timestamp, Version, Write, entry_bytes,
};
pub use txn2pc::Connections;

/// What only tests and tools need: the leader's scheduler, and the steps of a backup and of a restore.
pub mod internals {
    pub use crate::backup::{BackupDriver, BackupFailed, BackupRequest};
    pub use crate::command::{DeleteListed, MAX_LISTED_KEYS};
    pub use crate::request::{DeleteRequest, ShardCommand, ShardQuery};
    pub use crate::restore::{MAX_KEYS_PER_WRITE, RestoreCommand, RestoreStep};
    pub use crate::store::Lower;
    pub use crate::store::backup::{
        BackupCommand, BackupId, BackupQuery, BackupReply, ImageQuery, Inventory, ShardCopy,
    };
    pub use crate::store::expiry::MAX_KEYS_PER_TICK;
    pub use crate::store::restore::MAX_KEYS_PER_CLEAR;
    pub use crate::store::scheduler::{IMAGE_IDLE_TIMEOUT, StoreScheduler};
}
