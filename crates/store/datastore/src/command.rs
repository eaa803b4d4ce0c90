//! The commands and queries of the store, and their results.
//!
//! Each enum also holds that of `txn2pc`, which the store [passes down](shardkv::layer).

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use shardkv::{ShardId, WrongGroup, impl_layer_codec};
use shardmaster::limits::MAX_SHARDS;
use table::{MAX_KEY, Page, Scan, Timestamp, Version};
use txn2pc::TxnId;

use crate::{
    restore::{RestoreCommand, RestoreMark},
    store::backup::{BackupCommand, BackupQuery, BackupReply},
    watch::{Changes, ChangesQuery},
};

/// The number of this [layer](shardkv::layer).
pub const LAYER: u8 = txn2pc::layer::LAYER + 1;

/// A change to a group's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Command {
    /// Deletes keys whose deadline is not after this time. Only the leader proposes it.
    Tick(Timestamp),
    /// Makes these shards record their changes from now on.
    StartWatch(Vec<ShardId>),
    /// Makes these shards leave the versions up to this one unused.
    SkipVersions(Vec<ShardId>, Version),
    /// A step of a backup.
    Backup(BackupCommand),
    /// Shrinks the change histories to this many bytes, and also the values that are kept for retried
    /// requests. Only the leader proposes it.
    Shrink(u64),
    /// Deletes those of these keys that have expired, because reads wait for them. Only the leader
    /// proposes it, after a tick.
    DeleteExpired(Vec<Bytes>),
    /// A step of a restore. Since cluster version 2.
    Restore(RestoreCommand),
    /// Deletes keys that have not changed since they were listed. Since cluster version 2.
    DeleteListed(DeleteListed),
    /// A command of a lower layer.
    #[serde(skip)]
    Txn2pc(txn2pc::Command),
}

/// The most keys in one [`DeleteListed`].
pub const MAX_LISTED_KEYS: usize = 1024;

/// Deletes those of some keys that still have the listed version, and are not locked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteListed {
    /// The keys and their versions.
    pub keys: Vec<(Bytes, Version)>,
    /// Whether the copies of outgoing shards start over, so that the deletions need not be noted for them.
    pub restarts_copies: bool,
}

impl DeleteListed {
    fn is_within_limits(&self) -> bool {
        self.keys.len() <= MAX_LISTED_KEYS && self.keys.iter().all(|(key, _)| key.len() <= MAX_KEY)
    }
}

/// The result of a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Response {
    /// The command was applied.
    Ok,
    /// Not applied: the command is invalid.
    Refused,
    /// Not applied: this group serves none of the command's shards.
    WrongGroup(WrongGroup),
    /// The latest versions of those of the command's shards that this group serves.
    LastVersions(Vec<(ShardId, Version)>),
    /// The reply to a step of a backup.
    Backup(BackupReply),
    /// Not applied: the group is paused for a backup, or closed for a restore. The leader passes this on
    /// as `Busy`.
    Paused,
    /// The marks of those of a restore's shards that this group serves.
    Marks(Vec<(ShardId, RestoreMark)>),
    /// What a deletion of listed keys has left.
    Left {
        /// The keys that have changed or are locked.
        keys: Vec<Bytes>,
        /// The shards that this group does not serve.
        unserved: Vec<ShardId>,
    },
    /// The response to a command of a lower layer.
    #[serde(skip)]
    Txn2pc(txn2pc::Response),
}

/// A read-only request to a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Query {
    /// Reads one page from those of these shards that the group serves.
    Scan(Vec<ShardId>, Scan),
    /// Reads the changes for a watch.
    Changes(ChangesQuery),
    /// A read for a backup.
    Backup(BackupQuery),
    /// Reads how far a restore has come in these shards. Since cluster version 2.
    Marks(Vec<ShardId>),
    /// Asks whether the group is closed. Only the leader reads it, before it refuses a client for good.
    IsClosed,
    /// A query of a lower layer.
    #[serde(skip)]
    Txn2pc(txn2pc::Query),
}

/// The result of a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum QueryResult {
    /// One page of a scan, and the shards that it lacks because this group does not serve them.
    Page(Page, Vec<ShardId>),
    /// The changes for a watch.
    Changes(Changes),
    /// The result of a read for a backup.
    Backup(BackupReply),
    /// This group serves none of the query's shards.
    WrongGroup(WrongGroup),
    /// This prepared transaction holds a write lock on the start key of a scan. The leader waits for it.
    Blocked(TxnId),
    /// The marks of those of the query's shards that this group serves.
    Marks(Vec<(ShardId, RestoreMark)>),
    /// The group is closed for a restore. The leader refuses the query.
    Closed,
    /// The group is not closed.
    Open,
    /// The result of a query of a lower layer.
    #[serde(skip)]
    Txn2pc(txn2pc::QueryResult),
}

impl Command {
    /// Returns whether the command is valid. A lower layer checks its own.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        match self {
            Self::StartWatch(shards) => is_shard_list(shards),
            Self::SkipVersions(shards, to) => is_shard_list(shards) && *to < Version::SKIP_LIMIT,
            Self::Restore(command) => is_shard_list(&command.shards) && command.has_valid_puts(),
            Self::DeleteListed(command) => command.is_within_limits(),
            Self::Tick(_) | Self::DeleteExpired(_) | Self::Shrink(_) => true,
            Self::Backup(_) | Self::Txn2pc(_) => true,
        }
    }
}

impl Query {
    /// Returns whether the query is valid. A lower layer checks its own.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        match self {
            Self::Scan(shards, scan) => is_shard_list(shards) && scan.range.is_within_limits(),
            Self::Changes(query) => is_shard_list(&query.after) && query.range.is_within_limits(),
            Self::Marks(shards) => is_shard_list(shards),
            Self::Backup(_) | Self::IsClosed | Self::Txn2pc(_) => true,
        }
    }
}

/// Returns whether `shards` is not empty, and no longer than a store's list of shards can be.
fn is_shard_list<T>(shards: &[T]) -> bool {
    (1..=usize::from(MAX_SHARDS)).contains(&shards.len())
}

impl_layer_codec!(LAYER, Command, Txn2pc(txn2pc::Command));
impl_layer_codec!(LAYER, Response, Txn2pc(txn2pc::Response));
impl_layer_codec!(LAYER, Query, Txn2pc(txn2pc::Query));
impl_layer_codec!(LAYER, QueryResult, Txn2pc(txn2pc::QueryResult));
