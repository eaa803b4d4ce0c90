//! The commands and queries of a group, and their results.
//!
//! The scheduler, the limits, the space check and the access check have no default case. A new
//! command gets the answer of its nested enum, or does not compile until it has its own.

use bytes::Bytes;
use kvpaxos::{
    Page, Scan, Timestamp, Version,
    watch::{Changes, ChangesQuery},
};
use lockmgr::StartTimestamp;
use paxosrsm::{Codec, SeqNum, impl_codec};
use protocol::codec;
use serde::{Deserialize, Serialize};
use shardmaster::{ConfigNum, ExpiredClients, Gid, GroupMembers, MAX_SHARDS, ShardId, ShardMap};
use strum::EnumDiscriminants;

use crate::{
    BackupCommand, BackupQuery, BackupReply, MiniTransaction, ReadResult, TxnId, TxnStart,
    participant::{TxnStatus, Vote},
    session::RequestOutcome,
    transfer::{TransferChunk, TransferCursor},
    txn::MAX_PARTICIPANTS,
};

/// The maximum number of decisions in one [`ParticipantCommand::Decide`].
pub const MAX_DECISIONS: usize = 256;

/// A change to a group's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, EnumDiscriminants)]
#[strum_discriminants(name(CommandKind), vis(pub(crate)), derive(Deserialize))]
pub enum Command {
    /// Executes a transaction whose keys are all in this group.
    Exec {
        /// The leader's time, if the body sets a deadline; see [`MiniTransaction::time_placeholder`].
        /// It comes first, so that the leader need not decode other commands.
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
    /// A step of two-phase commit.
    Participant(ParticipantCommand),
    /// Discards the records of expired clients' transactions. Sent after every participant has
    /// applied the decision.
    Forget(Vec<(TxnId, ShardId)>),
    /// A change of the configuration or of a shard's ownership.
    Migrator(MigratorCommand),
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
}

/// A step of two-phase commit, sent by a coordinator or a resolver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, EnumDiscriminants)]
#[strum_discriminants(name(ParticipantKind), vis(), derive(Deserialize))]
pub enum ParticipantCommand {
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
    Fence {
        /// The transaction.
        id: TxnId,
        /// The shard to fence.
        shard: ShardId,
        /// All shards of the transaction, sorted.
        participants: Vec<ShardId>,
    },
}

/// A command that a [`Migrator`](crate::migrator::Migrator) sends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MigratorCommand {
    /// Advances the group to the next configuration.
    Reconfigure(Box<ShardMap>),
    /// These client ids have expired: the group refuses them and forgets their responses.
    ExpireClients(ExpiredClients),
    /// Stops serving an outgoing shard. The new owner sends this when its copy is nearly complete.
    /// It is refused once the group has adopted a later configuration that reassigns the shard.
    Freeze {
        /// The migrating shard.
        shard: ShardId,
        /// The configuration that reassigned the shard.
        config: ConfigNum,
    },
    /// Adds a chunk to an incoming shard. After the last chunk the shard is served.
    Install {
        /// The migrating shard.
        shard: ShardId,
        /// The configuration that reassigned the shard.
        config: ConfigNum,
        /// The start of the chunk, which must equal the copy's current cursor.
        from: TransferCursor,
        /// The data to add.
        chunk: TransferChunk,
    },
    /// Marks a frozen shard for deletion. Sent after the shardmaster confirms that the new owner
    /// has installed it.
    Drop {
        /// The migrated shard.
        shard: ShardId,
        /// The configuration that reassigned the shard.
        config: ConfigNum,
    },
    /// Frees one batch of keys of a dropped shard.
    FreeDropped {
        /// The dropped shard.
        shard: ShardId,
        /// The configuration that reassigned the shard.
        config: ConfigNum,
    },
    /// Stops waiting for an incoming shard and drops the partial copy. Sent after
    /// [`QueryResult::Superseded`].
    Abandon {
        /// The incoming shard.
        shard: ShardId,
        /// The configuration that assigned the shard to this group.
        config: ConfigNum,
    },
    /// Drops the partial copy of an incoming shard, and serves the shard without keys. Sent if only a
    /// [lost](ShardMap::is_lost) group can have it.
    StartEmpty {
        /// The incoming shard.
        shard: ShardId,
        /// The configuration that assigned the shard to this group.
        config: ConfigNum,
    },
    /// Stops serving all shards, unless the group has adopted this configuration. Sent after
    /// [`Outdated`](shardmaster::QueryResult::Outdated).
    StopIfBehind(ConfigNum),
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

impl Command {
    /// Returns the variant that `bytes` encode, without decoding its fields.
    pub(crate) fn peek(mut bytes: &[u8]) -> Option<CommandKind> {
        codec::decode_prefix(&mut bytes).ok()
    }

    /// Decodes `bytes` only if they are a transaction that waits for the leader's time.
    pub(crate) fn decode_if_needs_time(bytes: &Bytes) -> Option<Self> {
        let rest = &mut &bytes[..];
        let has_time_field = match codec::decode_prefix(rest).ok()? {
            CommandKind::Participant => {
                codec::decode_prefix(rest).ok() == Some(ParticipantKind::Prepare)
            }
            kind => kind == CommandKind::Exec,
        };
        let leader_time: Option<Timestamp> =
            has_time_field.then(|| codec::decode_prefix(rest).ok())??;
        leader_time.and_then(|_| Self::decode(bytes))
    }

    /// Sets the leader's time in a transaction.
    #[must_use]
    pub fn with_leader_time(mut self, time: Timestamp) -> Self {
        if let Self::Exec { leader_time, .. }
        | Self::Participant(ParticipantCommand::Prepare { leader_time, .. }) = &mut self
        {
            *leader_time = Some(time);
        }
        self
    }

    /// Returns whether the command's ids, participant list and sizes are valid.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        let is_valid_set = |shards: &[ShardId]| {
            (1..=MAX_PARTICIPANTS).contains(&shards.len()) && shards.is_sorted_by(|a, b| a < b)
        };
        // Client ids and sequence numbers start at 1.
        let is_valid_id = |id: &TxnId| id.client.number > 0 && id.seq.0 > 0;
        let is_valid_body = |body: &MiniTransaction, leader_time: &Option<_>| {
            body.is_within_limits() && leader_time.is_some() == body.time_placeholder().is_some()
        };
        match self {
            Self::Exec { leader_time, id, first_incomplete, body, .. } => {
                is_valid_id(id) && *first_incomplete <= id.seq && is_valid_body(body, leader_time)
            }
            Self::Participant(ParticipantCommand::Prepare {
                leader_time,
                id,
                first_incomplete,
                body,
                participants,
                ..
            }) => {
                is_valid_id(id)
                    && *first_incomplete <= id.seq
                    && is_valid_body(body, leader_time)
                    && is_valid_set(participants)
            }
            Self::Participant(ParticipantCommand::Decide { decisions, .. }) => {
                let is_valid = |decision: &Decision| {
                    is_valid_id(&decision.id) && is_valid_set(&decision.participants)
                };
                decisions.len() <= MAX_DECISIONS && decisions.iter().all(is_valid)
            }
            Self::Participant(ParticipantCommand::Fence { id, participants, .. }) => {
                is_valid_id(id) && is_valid_set(participants)
            }
            Self::StartWatch(shards) => is_shard_list(shards),
            Self::SkipVersions(shards, to) => is_shard_list(shards) && *to < Version::SKIP_LIMIT,
            // These create no record from a client's input. `Install` checks its own chunk.
            Self::Forget(_) | Self::Migrator(_) | Self::Tick(_) | Self::Backup(_) => true,
            Self::Shrink(_) => true,
        }
    }
}

/// Returns whether `shards` is not empty, and no longer than a store's list of shards can be.
pub(crate) fn is_shard_list<T>(shards: &[T]) -> bool {
    (1..=usize::from(MAX_SHARDS)).contains(&shards.len())
}

/// The result of a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The outcome of an `Exec`, from this attempt or an earlier one.
    Outcome(RequestOutcome),
    /// Not applied: this group does not serve a shard that the command needs.
    WrongGroup(WrongGroup),
    /// Not applied: this prepared transaction holds a conflicting lock.
    Blocked(TxnId),
    /// The client id has expired. This attempt was not applied, but an earlier one may have been.
    ClientExpired,
    /// The client has declared the request finished: its sequence number is below
    /// `first_incomplete`. This attempt was not applied.
    Closed,
    /// The same id was prepared for two-phase commit and is not yet decided in all its shards.
    Undecided,
    /// Not applied: a shard already stores the maximum number of outcomes for this client.
    SessionFull,
    /// Each shard's vote on a `Prepare`.
    Votes(Vec<(ShardId, Vote)>),
    /// The transaction's status in each shard after a `Decide` or `Fence`.
    TxnStatus(Vec<TxnStatus>),
    /// The command was applied, or had nothing left to do.
    Ok,
    /// Not applied: the group has not reached the command's configuration yet.
    ConfigNotReached,
    /// Not applied: the command is invalid or outdated.
    Refused,
    /// This attempt was not applied: the start timestamp of the new transaction is too old.
    /// Carries the leader's time.
    ClockBehind(StartTimestamp),
    /// The latest versions of those of the command's shards that this group serves.
    Clocks(Vec<(ShardId, Version)>),
    /// The reply to a step of a backup.
    Backup(BackupReply),
    /// Not applied: the group is paused for a backup. The leader passes this on as `Busy`.
    Paused,
}

/// Routing hints from a group that does not serve a requested shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrongGroup {
    /// The group's current configuration.
    pub config: ConfigNum,
    /// For an incoming shard, the old owner, which may still serve it. Otherwise [`Gid::NONE`].
    pub previous_owner: Gid,
}

/// A read-only request to a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, EnumDiscriminants)]
#[strum_discriminants(name(QueryKind), vis(pub(crate)), derive(Deserialize))]
pub enum Query {
    /// Reads these keys atomically.
    Read(Vec<Bytes>),
    /// Reads one page from those of these shards that the group serves.
    Scan(Vec<ShardId>, Scan),
    /// Returns a transaction's status in a shard.
    TxnStatus(TxnId, ShardId),
    /// Reads the next chunk of an outgoing shard. Only nodes may send this.
    Chunk {
        /// The migrating shard.
        shard: ShardId,
        /// The configuration that reassigned the shard.
        config: ConfigNum,
        /// The position that the copy has reached.
        from: TransferCursor,
    },
    /// Returns the work that the group's migrator has to do.
    PendingMigrations,
    /// Lists the served shards, for operators and tests.
    Overview,
    /// Reads these keys and locks them at the leader. An empty list releases the transaction's
    /// locks.
    ///
    /// The locks are not replicated, and the leader does not confirm its leadership first. The
    /// values may therefore be outdated, and the transaction must validate them. A value that is
    /// committed but not yet applied [has no version](ReadResult::lacks_version).
    ReadForUpdate(TxnId, TxnStart, Vec<Bytes>),
    /// Checks that each `(key, exists, version)` is still current.
    Validate(Vec<(Bytes, bool, Version)>),
    /// Returns a transaction's participants, if any shard of this group has a record of it.
    Participants(TxnId),
    /// Lists decided transactions of expired clients whose records are still stored, starting after
    /// the given record. Only nodes may send this.
    OrphanedTxns(Option<(ShardId, TxnId)>),
    /// Lists the prepared transactions, for operators.
    PreparedTxns,
    /// Returns the configuration at the replica that is asked, which needs no leader.
    LocalMap,
    /// Reads the changes for a watch.
    Changes(ChangesQuery),
    /// A read for a backup.
    Backup(BackupQuery),
    /// Returns figures of the replica that is asked, which needs no leader.
    LocalStats,
    /// Returns the time of the group that serves this shard.
    Time(ShardId),
}

/// The result of a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueryResult {
    /// The values, in the order of the requested keys.
    Read(Vec<ReadResult>),
    /// One page of a scan, and the shards that it lacks because this group does not serve them.
    Page(Page, Vec<ShardId>),
    /// This group does not serve a shard that the query needs.
    WrongGroup(WrongGroup),
    /// This prepared transaction holds a write lock on a requested key.
    Blocked(TxnId),
    /// The result exceeds the size limit. Request fewer keys.
    TooLarge,
    /// The transaction's status in the shard.
    TxnStatus(TxnStatus),
    /// The requested chunk.
    Chunk(TransferChunk),
    /// The group has not reached the query's configuration yet.
    ConfigNotReached,
    /// The group has no copy of the shard to offer: it has dropped it, or has not received it.
    NoSuchShard,
    /// This group held the shard, unfrozen, when a configuration after the requested one reassigned
    /// it. A group that still waits for the shard under the requested configuration will never
    /// receive it.
    Superseded,
    /// The migrator's outstanding work.
    PendingMigrations(Box<PendingMigrations>),
    /// The served shards.
    Overview(GroupOverview),
    /// Validation succeeded. A failed validation returns the current values as
    /// [`Read`](Self::Read).
    Unchanged,
    /// The transaction's shards, sorted, or `None` if it is unknown here.
    Participants(Option<Vec<ShardId>>),
    /// The decisions to deliver again before the records can be discarded.
    OrphanedTxns(Vec<Decision>),
    /// The prepared transactions.
    PreparedTxns(Vec<PreparedTxn>),
    /// No key was locked. See [`Response::ClockBehind`].
    ClockBehind(StartTimestamp),
    /// The replica's configuration.
    Map(Box<ShardMap>),
    /// The changes for a watch.
    Changes(Changes),
    /// The result of a read for a backup.
    Backup(BackupReply),
    /// The replica's figures.
    Stats(GroupStats),
    /// The group's time, if it has one. The leader fills it in.
    Time(Option<Timestamp>),
}

/// The figures of one replica, for monitoring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupStats {
    /// The number of keys in the served shards.
    pub keys: u64,
    /// The number of shards that are served and not migrating.
    pub serving: u64,
    /// The number of shards that are served while their new owners copy them.
    pub outgoing: u64,
    /// The number of shards that are being copied from their old owners.
    pub incoming: u64,
    /// The number of shards that are kept until their new owners have installed them.
    pub frozen: u64,
    /// The number of shards received since the replica last started from a snapshot.
    pub received: u64,
    /// The start of the oldest prepared transaction, by its client's clock.
    pub oldest_prepared: Option<StartTimestamp>,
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

/// A group's migration state, as polled by its migrator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingMigrations {
    /// The group's current configuration.
    pub config: ConfigNum,
    /// The client ids that the group knows to have expired.
    pub expired: ExpiredClients,
    /// Whether no shard is incoming, so that the group may advance to the next configuration.
    pub can_reconfigure: bool,
    /// The shards to pull. A shard has one entry for each old owner that may have it.
    pub incoming: Vec<IncomingShard>,
    /// Frozen shards that await dropping, each with the configuration that reassigned it and its
    /// new owner.
    pub frozen: Vec<(ShardId, ConfigNum, Gid)>,
    /// Dropped shards whose memory has not been freed yet.
    pub dropped: Vec<(ShardId, ConfigNum)>,
    /// The number of operations on each served shard since this replica started.
    pub op_counts: Vec<(ShardId, u64)>,
}

/// A shard that is migrating to this group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncomingShard {
    /// The shard.
    pub shard: ShardId,
    /// The configuration that reassigned the shard.
    pub config: ConfigNum,
    /// An old owner that may have the shard.
    pub from: Gid,
    /// The old owner's replicas, known even if it has left the cluster.
    pub members: GroupMembers,
    /// The position that the copy has reached.
    pub cursor: TransferCursor,
}

/// A group's configuration and served shards, for operators and tests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupOverview {
    /// The group's current configuration.
    pub config: ConfigNum,
    /// The served shards with their key counts.
    pub serving: Vec<(ShardId, u64)>,
}

impl Query {
    /// Returns the variant that `bytes` encode, without decoding its fields.
    pub(crate) fn peek(mut bytes: &[u8]) -> Option<QueryKind> {
        codec::decode_prefix(&mut bytes).ok()
    }

    /// Returns whether the query reads several keys, which overlapping transactions could keep
    /// locked indefinitely.
    pub(crate) fn can_starve(&self) -> bool {
        match self {
            Self::Read(keys) => keys.len() > 1,
            Self::Validate(expected) => expected.len() > 1,
            _ => false,
        }
    }
}

impl_codec!(Command, Response, Query, QueryResult);
