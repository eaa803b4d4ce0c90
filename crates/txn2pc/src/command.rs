//! The commands and queries of a participant, and their results.
//!
//! Each enum also holds that of `shardkv`, which the participant [passes down](shardkv::layer).

use std::time::Duration;

use bytes::Bytes;
use lockmgr::StartTimestamp;
use paxosrsm::SeqNum;
use serde::{Deserialize, Serialize};
use shardkv::{MigratorCommand, ShardId, WrongGroup, impl_layer_codec};
use table::{Timestamp, Version};

use crate::{
    commit::{
        statuses::{DecisionKind, Outcome},
        votes::{TxnStatus, Vote},
    },
    txn::{MAX_PARTICIPANTS, MiniTransaction, ReadResult, TxnId},
};

/// The number of this [layer](shardkv::layer).
pub const LAYER: u8 = shardkv::layer::LAYER + 1;

/// The maximum number of decisions in one [`Command::Decide`].
pub const MAX_DECISIONS: usize = 256;

/// A change to a group's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Command {
    /// Executes a transaction whose keys are all in this group.
    Exec {
        /// The leader's time, if the body sets a deadline; see [`MiniTransaction::time_placeholder`].
        leader_time: Option<Timestamp>,
        /// The request id, the same in every retry.
        id: TxnId,
        /// The client's lowest unfinished sequence number. Earlier requests can be forgotten.
        first_incomplete: SeqNum,
        /// The compares and operations.
        body: MiniTransaction,
        /// The start timestamp, the same in every retry. Older requests get contended keys first.
        start: TxnStart,
    },
    /// Phase 1: each shard that `body` touches votes on the transaction.
    Prepare {
        /// As in [`Command::Exec`].
        leader_time: Option<Timestamp>,
        /// The transaction.
        id: TxnId,
        /// The client's lowest unfinished sequence number. Earlier requests can be forgotten.
        first_incomplete: SeqNum,
        /// This group's part of the transaction.
        body: MiniTransaction,
        /// All shards of the transaction, sorted.
        participants: Vec<ShardId>,
        /// The start timestamp, for wound-wait.
        start: TxnStart,
    },
    /// Phase 2: applies commit or abort decisions and releases the locks.
    Decide {
        /// At most [`MAX_DECISIONS`] decisions, of any transactions.
        decisions: Vec<Decision>,
        /// Whether the transactions' outcomes are reported already. The command may then be
        /// delayed to share a batch with others.
        can_wait: bool,
    },
    /// Records a no vote if the shard has not voted yet, so that a late `Prepare` cannot succeed.
    ForceVote {
        /// The transaction.
        id: TxnId,
        /// As in [`Command::Prepare`] if the transaction's own client sends this, and otherwise 0.
        first_incomplete: SeqNum,
        /// The shard that must vote.
        shard: ShardId,
        /// All shards of the transaction, sorted.
        participants: Vec<ShardId>,
    },
    /// Discards the statuses of expired clients' transactions. Sent after every participant has
    /// applied the decision.
    Forget(Vec<(TxnId, ShardId)>),
    /// Shrinks the bulky results that are kept for retried requests to this many bytes. Only the leader
    /// proposes it.
    Shrink(u64),
    /// A write of one key, or a step of a migration.
    // Serde skips this variant because it keeps the encoding of `shardkv`; see `impl_layer_codec`.
    #[serde(skip)]
    Shardkv(shardkv::Command),
}

/// A transaction's commit or abort decision, addressed to one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// The transaction.
    pub id: TxnId,
    /// The shard that applies the decision.
    pub shard: ShardId,
    /// `true` to commit, `false` to abort.
    pub commit: bool,
    /// All shards of the transaction, sorted.
    pub participants: Vec<ShardId>,
}

impl Decision {
    /// Returns whether this is a commit or an abort.
    #[must_use]
    pub fn kind(&self) -> DecisionKind {
        if self.commit { DecisionKind::Commit } else { DecisionKind::Abort }
    }
}

/// A transaction's start timestamp, as sent to a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnStart {
    /// The transaction's priority in conflicts. The older one wins.
    pub timestamp: StartTimestamp,
    /// Whether the leader compares the timestamp with its clock. False in retries, which keep the
    /// timestamp of the first attempt, for a corrected timestamp, and for large transactions.
    pub should_check: bool,
}

/// Wraps a timestamp that no leader checks.
impl From<StartTimestamp> for TxnStart {
    fn from(timestamp: StartTimestamp) -> Self {
        Self { timestamp, should_check: false }
    }
}

/// A notification that a prepared transaction blocks other requests or seems abandoned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StuckTxn {
    /// The transaction.
    pub id: TxnId,
    /// All shards of the transaction, sorted.
    pub participants: Vec<ShardId>,
    /// Whether to abort it on shards that have not voted yet. Set if it seems abandoned or blocks
    /// an older request.
    pub should_force_vote: bool,
}

impl Command {
    /// Returns the key of a plain write.
    #[must_use]
    pub fn written_key(&self) -> Option<&Bytes> {
        let Self::Shardkv(shardkv::Command::Write(write)) = self else { return None };
        write.op.key()
    }

    /// Returns the incoming shard that the group may serve after this command.
    ///
    /// The command adds a chunk to that shard, or starts it without keys.
    #[must_use]
    pub fn incoming_shard(&self) -> Option<ShardId> {
        let Self::Shardkv(shardkv::Command::Migrator(command)) = self else { return None };
        match command {
            MigratorCommand::Install { shard, .. } | MigratorCommand::StartEmpty { shard, .. } => {
                Some(*shard)
            }
            _ => None,
        }
    }

    /// Returns whether the command's ids, participant list and sizes are valid.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        let is_valid_set = |shards: &[ShardId]| {
            (1..=MAX_PARTICIPANTS).contains(&shards.len()) && shards.is_sorted_by(|a, b| a < b)
        };
        let is_valid_body = |body: &MiniTransaction, leader_time: &Option<_>| {
            body.is_within_limits() && leader_time.is_some() == body.time_placeholder().is_some()
        };

        match self {
            Self::Exec { leader_time, id, first_incomplete, body, .. } => {
                id.is_valid() && *first_incomplete <= id.seq && is_valid_body(body, leader_time)
            }
            Self::Prepare { leader_time, id, first_incomplete, body, participants, .. } => {
                id.is_valid()
                    && *first_incomplete <= id.seq
                    && is_valid_body(body, leader_time)
                    && is_valid_set(participants)
            }
            Self::Decide { decisions, .. } => {
                let is_valid = |decision: &Decision| {
                    decision.id.is_valid() && is_valid_set(&decision.participants)
                };
                decisions.len() <= MAX_DECISIONS && decisions.iter().all(is_valid)
            }
            Self::ForceVote { id, first_incomplete, participants, .. } => {
                id.is_valid() && *first_incomplete <= id.seq && is_valid_set(participants)
            }
            // The first two create no status from a client's input, and `shardkv` checks its own.
            Self::Forget(_) | Self::Shrink(_) | Self::Shardkv(_) => true,
        }
    }
}

/// The result of a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Response {
    /// The outcome of an `Exec`, from this attempt or an earlier one.
    Outcome(Outcome),
    /// Not applied: this group does not serve a shard that the command needs.
    WrongGroup(WrongGroup),
    /// Not applied: this prepared transaction holds a conflicting lock.
    Blocked(TxnId),
    /// The client id has expired. This attempt was not applied, but an earlier one may have been.
    ClientExpired,
    /// The client has declared the request finished. This attempt was not applied.
    Closed,
    /// The same id was prepared for two-phase commit and is not yet decided in all its shards.
    Undecided,
    /// Not applied: a shard already stores the maximum number of outcomes for this client.
    SessionFull,
    /// Each shard's vote on a `Prepare`.
    Votes(Vec<(ShardId, Vote)>),
    /// The transaction's status in each shard after a `Decide` or `ForceVote`.
    TxnStatus(Vec<TxnStatus>),
    /// The command was applied, or had nothing left to do.
    Ok,
    /// Not applied: the command is invalid.
    Refused,
    /// This attempt was not applied: the start timestamp of the new transaction is too old.
    /// Carries the leader's time.
    ClockBehind(StartTimestamp),
    /// The response to a command of `shardkv`.
    #[serde(skip)]
    Shardkv(shardkv::Response),
}

/// A read-only request to a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Query {
    /// Reads these keys atomically.
    Read(Vec<Bytes>),
    /// Returns a transaction's status in a shard.
    TxnStatus(TxnId, ShardId),
    /// Reads these keys and locks them at the leader. An empty list releases the transaction's
    /// locks.
    ///
    /// The locks are not replicated, and the leader does not confirm its leadership first. The
    /// values may therefore be outdated, and the transaction must validate them. A value that is
    /// committed but not yet applied [has no version](ReadResult::lacks_version).
    ReadForUpdate {
        /// The transaction that gets the locks.
        id: TxnId,
        /// The transaction's start timestamp, for wound-wait.
        start: TxnStart,
        /// The keys to lock and read.
        keys: Vec<Bytes>,
    },
    /// Checks that each of these reads is still current.
    Validate(Vec<EarlierRead>),
    /// Returns a transaction's participants, if any shard of this group stores a status for it.
    Participants(TxnId),
    /// Lists decided transactions of expired clients whose statuses are still stored, starting after
    /// the given status. Only nodes may send this.
    OrphanedTxns(Option<(ShardId, TxnId)>),
    /// Lists the prepared transactions, for operators.
    PreparedTxns,
    /// Returns the transaction that has been prepared longest. The replica that is asked answers by
    /// itself, and only a leader knows of any.
    OldestPrepared,
    /// Returns the time of the group that serves this shard.
    Time(ShardId),
    /// A read of one key, or a query about shards.
    #[serde(skip)]
    Shardkv(shardkv::Query),
}

/// What a client has read under one key, for [`Query::Validate`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierRead {
    /// The key.
    pub key: Bytes,
    /// Whether the key had a value.
    pub exists: bool,
    /// The [version](ReadResult::version) that the read returned.
    pub version: Version,
}

/// The result of a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum QueryResult {
    /// The values, in the order of the requested keys.
    Read(Vec<ReadResult>),
    /// This group does not serve a shard that the query needs.
    WrongGroup(WrongGroup),
    /// This prepared transaction holds a write lock on a requested key.
    Blocked(TxnId),
    /// The result exceeds the size limit. Request fewer keys.
    TooLarge,
    /// The transaction's status in the shard.
    TxnStatus(TxnStatus),
    /// Validation succeeded. A failed validation returns the current values as
    /// [`Read`](Self::Read).
    Unchanged,
    /// The transaction's shards, sorted, or `None` if it is unknown here.
    Participants(Option<Vec<ShardId>>),
    /// The decisions to deliver again before the statuses can be discarded.
    OrphanedTxns(Vec<Decision>),
    /// The prepared transactions.
    PreparedTxns(Vec<PreparedTxn>),
    /// No key was locked. See [`Response::ClockBehind`].
    ClockBehind(StartTimestamp),
    /// The transaction that has been prepared longest, if the replica knows of any.
    OldestPrepared(Option<OldestTxn>),
    /// The group's time, if it has one. The leader's scheduler fills it in.
    Time(Option<Timestamp>),
    /// The result of a query of `shardkv`.
    #[serde(skip)]
    Shardkv(shardkv::QueryResult),
}

/// A summary of a prepared transaction, for operators. The key and waiter lists may be truncated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreparedTxn {
    /// The transaction.
    pub id: TxnId,
    /// The start timestamp.
    pub start_ts: StartTimestamp,
    /// All shards of the transaction.
    pub participants: Vec<ShardId>,
    /// The keys that it has write-locked in this group.
    pub writes: Vec<Bytes>,
    /// The keys that it has read-locked in this group.
    pub reads: Vec<Bytes>,
    /// The requests that wait for it at the leader. A read appears as [`TxnId::NONE`].
    pub waiters: Vec<TxnId>,
}

/// The transaction that has been prepared longest in a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldestTxn {
    /// The transaction.
    pub id: TxnId,
    /// All shards of the transaction.
    pub participants: Vec<ShardId>,
    /// For how long it has been prepared under this leader.
    pub age: Duration,
}

impl Query {
    /// Returns the keys that the query reads.
    #[must_use]
    pub fn keys(&self) -> Vec<&Bytes> {
        match self {
            Self::Read(keys) | Self::ReadForUpdate { keys, .. } => keys.iter().collect(),
            Self::Validate(reads) => reads.iter().map(|read| &read.key).collect(),
            Self::Shardkv(shardkv::Query::Get(key)) => vec![key],
            _ => Vec::new(),
        }
    }

    /// Returns whether the query reads several keys, which overlapping transactions could keep
    /// locked indefinitely.
    pub(crate) fn can_starve(&self) -> bool {
        matches!(self, Self::Read(_) | Self::Validate(_)) && self.keys().len() > 1
    }
}

impl_layer_codec!(LAYER, Command, Shardkv(shardkv::Command));
impl_layer_codec!(LAYER, Response, Shardkv(shardkv::Response));
impl_layer_codec!(LAYER, Query, Shardkv(shardkv::Query));
impl_layer_codec!(LAYER, QueryResult, Shardkv(shardkv::QueryResult));
