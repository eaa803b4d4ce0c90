//! What the client of a restore and the groups say to each other. `store/restore.rs` has the protocol.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use shardkv::ShardId;
use table::{MAX_KEY, MAX_VALUE, Timestamp};

/// The maximum number of keys in one [`RestoreStep::Write`].
pub const MAX_KEYS_PER_WRITE: usize = 1024;

/// A key with what is stored under it, as a backup has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    /// The key.
    pub key: Bytes,
    /// The key's value.
    pub value: Bytes,
    /// The time at which the key expires, or `None` if it never does.
    pub deadline: Option<Timestamp>,
}

/// Identifies one attempt at a restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RestoreId {
    /// One more than the highest number that the client has found in the shards.
    pub number: u64,
    /// A random number, which tells concurrent clients apart.
    pub nonce: u64,
}

/// A step of a restore, for those of `shards` that the group serves. Repeating it does no harm.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreCommand {
    /// The restore.
    pub id: RestoreId,
    /// The shards.
    pub shards: Vec<ShardId>,
    /// The step.
    pub step: RestoreStep,
}

/// What a [`RestoreCommand`] does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreStep {
    /// Gives the shards the restore's id, and closes them. An open shard that is not empty stays open.
    Begin,
    /// Deletes keys that an earlier restore has left.
    Clear,
    /// Sets keys.
    Write(Vec<Put>),
    /// Opens the shards.
    End,
}

/// The latest restore that has reached a shard, and how far it has come there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreMark {
    /// The restore.
    pub id: RestoreId,
    /// How far it has come.
    pub phase: RestorePhase,
    /// The latest restore that has cleared the shard, and whose keys it may have.
    pub keys_of: RestoreId,
}

/// Whether a shard serves its clients, and what it waits for otherwise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestorePhase {
    /// It serves its clients.
    #[default]
    Open,
    /// It is closed, and may have keys of an earlier restore.
    Clearing,
    /// It is closed, and has only keys of this restore.
    Writing,
}

impl RestoreMark {
    pub(crate) fn is_at(self, id: RestoreId, phase: RestorePhase) -> bool {
        self.id == id && self.phase == phase
    }
}

impl RestoreCommand {
    /// Returns the keys that the command writes.
    pub(crate) fn puts(&self) -> &[Put] {
        if let RestoreStep::Write(puts) = &self.step { puts } else { &[] }
    }

    pub(crate) fn has_valid_puts(&self) -> bool {
        let is_valid = |put: &Put| put.key.len() <= MAX_KEY && put.value.len() <= MAX_VALUE;
        self.puts().len() <= MAX_KEYS_PER_WRITE && self.puts().iter().all(is_valid)
    }
}
