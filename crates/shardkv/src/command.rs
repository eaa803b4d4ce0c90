//! What a group can be told and asked, and what it says to that.

use bytes::Bytes;
use kvpaxos::Version;
use lockmgr::StartTimestamp;
use paxosrsm::{SeqNum, impl_codec};
use serde::{Deserialize, Serialize};
use shardmaster::{ConfigNum, ExpiredClients, Gid, Members, ShardId, ShardMap};

use crate::{
    MiniTransaction, ReadResult, TxnId,
    session::RequestOutcome,
    transfer::{Cursor, TransferChunk},
    txn::MAX_PARTICIPANTS,
    votes::{TxnStatus, Vote},
};

/// What changes a group. The first is from clients; the next four are about transactions over several
/// groups; the rest move shards, and come from the groups themselves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Do this, all of it within this group.
    Exec {
        /// Which request of which client.
        id: TxnId,
        /// The client will not ask about anything below again.
        first_incomplete: SeqNum,
        /// What.
        body: MiniTransaction,
        /// When the client began it, the same in every retry. Older requests get contended keys first.
        start_ts: StartTimestamp,
    },
    /// Vote about the part of a transaction that is here.
    Prepare {
        /// Which.
        id: TxnId,
        /// The client will not ask about anything below again.
        first_incomplete: SeqNum,
        /// What is here of it.
        body: MiniTransaction,
        /// Every shard that it touches anywhere, in order.
        participants: Vec<ShardId>,
        /// How old it is.
        start_ts: StartTimestamp,
    },
    /// These are decided.
    Decide(Vec<Decision>),
    /// If this shard knows nothing of it, it will never be prepared there.
    Fence {
        /// Which.
        id: TxnId,
        /// Where.
        shard: ShardId,
        /// Every shard that it touches anywhere, in order.
        participants: Vec<ShardId>,
    },
    /// These are settled everywhere, and their clients are gone for ever.
    Forget(Vec<(TxnId, ShardId)>),
    /// The next configuration.
    Reconfigure(Box<ShardMap>),
    /// These client ids have expired: the group refuses them and forgets their responses.
    ExpireClients(ExpiredClients),
    /// Stop serving this shard: its new owner has nearly all of it.
    Freeze {
        /// Which.
        shard: ShardId,
        /// Which configuration gave it away.
        config: ConfigNum,
    },
    /// A piece of a shard that comes here.
    Install {
        /// Which.
        shard: ShardId,
        /// Which configuration gave it to this group.
        config: ConfigNum,
        /// How far the copy must be for this piece to fit.
        from: Cursor,
        /// What.
        chunk: TransferChunk,
    },
    /// The new owner has all of it: the shardmaster says so.
    Drop {
        /// Which.
        shard: ShardId,
        /// Which configuration gave it away.
        config: ConfigNum,
    },
    /// Free a part of what was dropped.
    FreeDropped {
        /// Which.
        shard: ShardId,
        /// Which configuration gave it away.
        config: ConfigNum,
    },
}

/// A transaction is over in one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// Which.
    pub id: TxnId,
    /// Where.
    pub shard: ShardId,
    /// Whether it is done.
    pub commit: bool,
    /// Every shard that it touches anywhere, in order.
    pub participants: Vec<ShardId>,
}

impl Command {
    /// Whether these bytes are a request for one group: most are, and need not be looked into.
    #[must_use]
    pub fn is_exec(bytes: &Bytes) -> bool {
        bytes.first() == Some(&0)
    }

    /// Whether these bytes are about keys that somebody may keep. Pieces of shards are not, and are large.
    #[must_use]
    pub fn affects_locks(bytes: &Bytes) -> bool {
        bytes.first().is_some_and(|variant| *variant <= 3)
    }

    /// Whether its parts are within the limits.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        let is_valid_set = |shards: &[ShardId]| {
            (1..=MAX_PARTICIPANTS).contains(&shards.len()) && shards.is_sorted_by(|a, b| a < b)
        };
        // Clients are named from 1 on, and count from 1 on.
        let is_valid_id = |id: &TxnId| id.client.0 > 0 && id.seq.0 > 0;
        match self {
            Self::Exec { id, first_incomplete, body, .. } => {
                is_valid_id(id) && *first_incomplete <= id.seq && body.is_within_limits()
            }
            Self::Prepare { id, first_incomplete, body, participants, .. } => {
                is_valid_id(id)
                    && *first_incomplete <= id.seq
                    && body.is_within_limits()
                    && is_valid_set(participants)
            }
            Self::Decide(decisions) => decisions
                .iter()
                .all(|decision| is_valid_id(&decision.id) && is_valid_set(&decision.participants)),
            Self::Fence { id, participants, .. } => is_valid_id(id) && is_valid_set(participants),
            _ => true,
        }
    }
}

/// What a command answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// How a request ended, now or at an earlier try.
    Outcome(RequestOutcome),
    /// Nothing was done: this group does not serve all of that.
    WrongGroup(WrongGroup),
    /// Nothing was done: a transaction that is prepared is in the way.
    Blocked(TxnId),
    /// Nothing was done now: the client is gone for ever. An earlier try may have been.
    ClientExpired,
    /// Nothing was done now: the client has said that it will not ask this again.
    Closed,
    /// It was prepared as a part of something larger, and that is not decided yet.
    Undecided,
    /// Nothing was done: too many answers to this client are remembered already.
    SessionFull,
    /// Each shard's vote.
    Votes(Vec<(ShardId, Vote)>),
    /// What each shard knows of a transaction now.
    TxnStatus(Vec<TxnStatus>),
    /// It is so.
    Ok,
    /// Not yet: this group has not come to that configuration.
    ConfigNotReached,
    /// It makes no sense, or comes too late. Nothing was done.
    Refused,
}

/// Why a shard is not served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrongGroup {
    /// The configuration that the group has come to.
    pub config: ConfigNum,
    /// If it is on its way here, who has it still and may serve it.
    pub previous_owner: Gid,
}

/// What a group can be asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// These keys, all as of one moment.
    Read(Vec<Bytes>),
    /// A page of a shard's keys that begin so, from this place in its row down; `None`: from its end.
    Scan(ShardId, Bytes, Option<u64>),
    /// What is known of a transaction in a shard?
    TxnStatus(TxnId, ShardId),
    /// A piece of a shard that was given away, please.
    Chunk {
        /// Which.
        shard: ShardId,
        /// Which configuration gave it away.
        config: ConfigNum,
        /// How far the copy is.
        from: Cursor,
    },
    /// What is to be done about shards on their way?
    PendingMigrations,
    /// Who serves what, for people and tests.
    Overview,
    /// These keys, as for [`Read`](Self::Read), and nobody else should write them for a while: this
    /// transaction will. It may be lost, and then costs a second try. Of no key: it lets go of all.
    ReadForUpdate(TxnId, StartTimestamp, Vec<Bytes>),
    /// Are these keys still as they were seen: there or not, and of this version?
    Validate(Vec<(Bytes, bool, Version)>),
    /// Which shards does this transaction touch, if any here knows it?
    Participants(TxnId),
    /// How did transactions end whose clients are gone for ever? For its own process.
    OrphanedTxns,
    /// What is prepared here? For people.
    PreparedTxns,
}

/// What it answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueryResult {
    /// The keys.
    Read(Vec<ReadResult>),
    /// A page: keys, values and versions, and the place to go on from, if that was not all.
    Page(Vec<(Bytes, ReadResult)>, Option<u64>),
    /// It cannot be said here: this group does not serve all of that.
    WrongGroup(WrongGroup),
    /// It cannot be said now: a transaction that is prepared will write one of them.
    Blocked(TxnId),
    /// More than one answer may hold: ask for fewer keys at a time.
    TooLarge,
    /// What is known of the transaction.
    TxnStatus(TxnStatus),
    /// The piece.
    Chunk(TransferChunk),
    /// Not yet: this group has not come to that configuration.
    ConfigNotReached,
    /// That shard is not here, any more or at all.
    NoSuchShard,
    /// What is to be done.
    PendingMigrations(Box<PendingMigrations>),
    /// Who serves what.
    Overview(Overview),
    /// All of them are. If not, the answer is as to [`Query::Read`].
    Unchanged,
    /// Its shards, in order.
    Participants(Option<Vec<ShardId>>),
    /// As it would be settled once more.
    OrphanedTxns(Vec<Decision>),
    /// What is prepared.
    PreparedTxns(Vec<PreparedTxn>),
}

/// A transaction that is prepared, for people.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreparedTxn {
    /// Which.
    pub id: TxnId,
    /// How old it is.
    pub start_ts: StartTimestamp,
    /// Every shard that it touches anywhere.
    pub participants: Vec<ShardId>,
    /// What it will write here.
    pub writes: Vec<Bytes>,
    /// What else it keeps others from writing.
    pub reads: Vec<Bytes>,
    /// Who waits for it at the leader.
    pub waiters: Vec<TxnId>,
}

/// What is to be done about shards on their way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingMigrations {
    /// The configuration that the group has come to.
    pub config: ConfigNum,
    /// The client ids that the group knows to have expired.
    pub expired: ExpiredClients,
    /// It may go on to the next configuration.
    pub can_reconfigure: bool,
    /// Shards that come here.
    pub incoming: Vec<IncomingShard>,
    /// Shards that others have now, by which configuration. What is here may go when all of it is there.
    pub frozen: Vec<(ShardId, ConfigNum, Gid)>,
    /// Shards that were dropped and take up room.
    pub dropped: Vec<(ShardId, ConfigNum)>,
    /// Operations on each shard that is served, in this life of the replica.
    pub op_counts: Vec<(ShardId, u64)>,
}

/// A shard that comes here.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncomingShard {
    /// Which.
    pub shard: ShardId,
    /// Which configuration gave it to this group.
    pub config: ConfigNum,
    /// From whom.
    pub from: Gid,
    /// Where they are, even if they have left since.
    pub members: Members,
    /// How much of it is there.
    pub cursor: Cursor,
}

/// Who serves what, for people and tests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overview {
    /// The configuration that the group has come to.
    pub config: ConfigNum,
    /// Shards that it serves, and how many keys each has.
    pub serving: Vec<(ShardId, u64)>,
}

impl Query {
    /// Whether it reads several keys, which transactions can keep locked in turns for ever.
    pub(crate) fn can_starve(&self) -> bool {
        match self {
            Self::Read(keys) => keys.len() > 1,
            Self::Validate(expected) => expected.len() > 1,
            _ => false,
        }
    }

    /// Whether these bytes are a [`ReadForUpdate`](Self::ReadForUpdate): only those wait before they are asked.
    #[must_use]
    pub fn is_read_for_update(bytes: &Bytes) -> bool {
        bytes.first() == Some(&6)
    }
}

impl_codec!(Command, Response, Query, QueryResult);
