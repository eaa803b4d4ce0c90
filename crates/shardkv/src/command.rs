//! The commands and queries of a group, and their results.

use bytes::Bytes;
use kvpaxos::VersionedValue;
use paxosrsm::{
    ClientId, Codec, SeqNum,
    state_machine::{Reader, decode, encode},
};
use serde::{Deserialize, Serialize};
use shardmaster::{ConfigNum, ExpiredClients, Gid, GroupMembers, ShardId, ShardMap};

use crate::{
    impl_layer_codec,
    session::{ClosedRequests, RequestId},
    transfer::{TransferChunk, TransferCursor},
};

/// The number of this layer. A wrapper takes the next one.
pub const LAYER: u8 = 0;

/// A change to a group's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// A client's write of one key.
    Write(WriteRequest),
    /// A change of the configuration or of a shard's ownership.
    Migrator(MigratorCommand),
    /// A client's answer to [`Response::SessionFull`], or its notice that it is idle or about to exit.
    Close(CloseRequest),
}

/// A put, append, delete or compare-and-set, which is applied at most once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteRequest {
    /// The request id, the same in every retry.
    pub id: RequestId,
    /// The client's lowest unfinished sequence number. Earlier requests can be forgotten.
    pub first_incomplete: SeqNum,
    /// The operation, which must have [one key](kvpaxos::Command::key).
    pub op: kvpaxos::Command,
}

impl WriteRequest {
    /// Creates a request for a [`Clerk`](crate::clerk::Clerk), which fills in the other fields.
    #[must_use]
    pub fn new(op: kvpaxos::Command) -> Self {
        Self { id: RequestId::NONE, first_incomplete: SeqNum(0), op }
    }

    /// Returns the key, or `None` if the request is invalid or too large.
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        let has_valid_id = self.id.is_valid() && self.first_incomplete <= self.id.seq;
        if !has_valid_id || !self.op.is_within_limits() {
            return None;
        }
        self.op.key()
    }
}

/// Tells shards exactly which requests of a client are finished, so that they discard those stored
/// responses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloseRequest {
    /// The client id of the requests.
    pub client: ClientId,
    /// The finished requests.
    pub closed: ClosedRequests,
    /// The shards that may have their stored responses, sorted.
    pub shards: Vec<ShardId>,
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
    /// [`QueryResult::Skipped`].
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
    /// Sets memory aside for the rest of an incoming shard, until the shard has arrived or is given up. A
    /// larger reservation stays. Since cluster version 2.
    Reserve {
        /// The incoming shard.
        shard: ShardId,
        /// The configuration that assigned the shard to this group.
        config: ConfigNum,
        /// The size of the reservation.
        bytes: u64,
    },
    /// A [`Freeze`](Self::Freeze) that is refused unless the [rest](Query::Rest) of the shard fits into what the
    /// new owner has reserved. Since cluster version 2.
    FreezeWithin {
        /// The migrating shard.
        shard: ShardId,
        /// The configuration that reassigned the shard.
        config: ConfigNum,
        /// How far the copy has come.
        from: TransferCursor,
        /// The size of the reservation.
        bytes: u64,
    },
}

/// The result of a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Response {
    /// The result of a write, from this attempt or an earlier one.
    Done(kvpaxos::Response),
    /// Not applied: this group does not serve the key's shard.
    WrongGroup(WrongGroup),
    /// The client id has expired. This attempt was not applied, but an earlier one may have been.
    ClientExpired,
    /// The client has declared the request finished. This attempt was not applied.
    Closed,
    /// Not applied: a shard already stores the maximum number of outcomes for this client. The
    /// client sends a [`Command::Close`], and then repeats the request.
    SessionFull,
    /// The command was applied, or had nothing left to do.
    Ok,
    /// Not applied: the group has not reached the command's configuration yet.
    ConfigNotReached,
    /// Not applied: the command is invalid or outdated.
    Refused,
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Query {
    /// Reads one key.
    Get(Bytes),
    /// Reads the next chunk of an outgoing shard. Only nodes may send this.
    Chunk {
        /// The migrating shard.
        shard: ShardId,
        /// The configuration that reassigned the shard.
        config: ConfigNum,
        /// How far the copy has come.
        from: TransferCursor,
    },
    /// Returns the work that the group's migrator has to do.
    PendingMigrations,
    /// Lists the served shards, for operators and tests.
    Overview,
    /// Returns the configuration at the replica that is asked, which needs no leader.
    LocalMap,
    /// Returns figures of the replica that is asked, which needs no leader.
    LocalStats,
    /// Returns the number of the highest [layer](crate::layer) that the group runs.
    TopLayer,
    /// Measures what the copy of an outgoing shard lacks once it has the keys. Only nodes may send this.
    Rest {
        /// The migrating shard.
        shard: ShardId,
        /// The configuration that reassigned the shard.
        config: ConfigNum,
        /// How far the copy has come.
        from: TransferCursor,
    },
    /// Returns the reservation for an incoming shard to the group's migrator.
    Reserved(ShardId),
}

/// The result of a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum QueryResult {
    /// The key's value and version, if it exists.
    Value(Option<VersionedValue>),
    /// This group does not serve the key's shard.
    WrongGroup(WrongGroup),
    /// The requested chunk.
    Chunk(TransferChunk),
    /// The group has not reached the query's configuration yet.
    ConfigNotReached,
    /// The group has no copy of the shard to offer: it has dropped it, or has not received it.
    NoSuchShard,
    /// This group had the shard's current copy when a configuration after the requested one
    /// reassigned it. A group that still waits for the shard under the requested configuration will
    /// never receive it.
    Skipped,
    /// The migrator's outstanding work.
    PendingMigrations(Box<PendingMigrations>),
    /// The served shards.
    Overview(GroupOverview),
    /// The replica's configuration.
    Map(Box<ShardMap>),
    /// The replica's figures.
    Stats(GroupStats),
    /// The number of the highest layer.
    TopLayer(u8),
    /// The bytes to reserve for the rest of a shard, or `None` if the copy cannot go on from its cursor.
    Rest(Option<u64>),
    /// The reserved bytes.
    Reserved(u64),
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
    /// Frozen shards that await dropping. A copy that is kept for lack of an owner is not listed, and
    /// never gets a `Drop`.
    pub frozen: Vec<FrozenCopy>,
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
    /// How far the copy has come.
    pub cursor: TransferCursor,
}

/// A shard that this group keeps frozen until its new owner has installed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FrozenCopy {
    /// The shard.
    pub shard: ShardId,
    /// The configuration that reassigned the shard.
    pub config: ConfigNum,
    /// The new owner.
    pub to: Gid,
}

/// A group's configuration and served shards, for operators and tests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupOverview {
    /// The group's current configuration.
    pub config: ConfigNum,
    /// The served shards with their key counts.
    pub serving: Vec<(ShardId, u64)>,
}

impl_layer_codec!(LAYER, Response);
impl_layer_codec!(LAYER, Query);
impl_layer_codec!(LAYER, QueryResult);

// The tags of an encoded `Command`. A write is encoded by hand, so that decoding copies nothing.
const WRITE: u8 = 0;
const MIGRATOR: u8 = 1;
const CLOSE: u8 = 2;

impl Codec for Command {
    fn encode(&self, buf: &mut Vec<u8>) {
        match self {
            Self::Write(request) => request.encode(buf),
            Self::Migrator(command) => encode(&(LAYER, MIGRATOR, command), buf),
            Self::Close(request) => encode(&(LAYER, CLOSE, request), buf),
        }
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        match &bytes[..] {
            [LAYER, MIGRATOR, command @ ..] => decode(command).map(Self::Migrator),
            [LAYER, CLOSE, request @ ..] => decode(request).map(Self::Close),
            _ => WriteRequest::decode(bytes).map(Self::Write),
        }
    }
}

/// The encoding of a [`Command::Write`].
impl Codec for WriteRequest {
    fn encode(&self, buf: &mut Vec<u8>) {
        let RequestId { client, seq } = self.id;
        buf.extend([LAYER, WRITE]);
        for number in [client.number, client.nonce, seq.0, self.first_incomplete.0] {
            buf.extend(number.to_le_bytes());
        }
        self.op.encode(buf);
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        if [reader.u8()?, reader.u8()?] != [LAYER, WRITE] {
            return None;
        }

        let client = ClientId { number: reader.u64()?, nonce: reader.u64()? };
        let id = RequestId { client, seq: SeqNum(reader.u64()?) };
        let first_incomplete = SeqNum(reader.u64()?);
        Some(Self { id, first_incomplete, op: Codec::decode(&reader.remaining())? })
    }
}
