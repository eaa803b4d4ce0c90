//! What a replica can be asked, what it answers, what it announces.

use bytes::Bytes;
use protocol::{Immediate, NodeId};
use serde::{Deserialize, Serialize};
pub use wal::Stats as LogStatus;

use crate::{
    agreement::{Index, RequestError, Status},
    state_machine::LazySnapshot,
};

/// The largest piece of a snapshot in one message, in bytes.
pub const MAX_CHUNK_BYTES: usize = 512 << 10;

/// What a replica can be asked. `Q` is what its agreement can be asked. What has no form on the wire
/// cannot be asked from outside; it comes last, since the wire counts the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request<Q> {
    /// For the agreement below, from peers.
    Consensus(Q),
    /// A command or a query of a client, directly or forwarded by a follower.
    Client(ClientRequest),
    /// A piece of a snapshot.
    Chunk(ChunkRequest),
    /// A durable snapshot of at least this much, please.
    Snapshot {
        /// Everything below must be in it.
        covering: Index,
    },
    /// How are you?
    Status,
    /// A fingerprint of the whole state.
    Digest,
    /// Own process: this snapshot is durable, or could not be written.
    #[serde(skip)]
    SnapshotSaved {
        /// What it covers: everything below.
        upto: Index,
        /// Whether it was written.
        is_durable: bool,
    },
    /// Own process: the piece that [`Output::LoadChunk`] asked for.
    #[serde(skip)]
    ChunkLoaded {
        /// Which question.
        load_id: u64,
        /// The size of the whole, and the piece; `None` if that snapshot is gone.
        chunk: Option<(u64, Bytes)>,
    },
}

/// No request and no reply: what a client has to say to an agreement, and hears from it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Never {}

/// An encoded command or query. It has this form from the client to the leader's core.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientRequest {
    /// Whether it is a command, which goes through the log.
    pub is_command: bool,
    /// The command or query in the state machine's encoding.
    pub bytes: Bytes,
}
impl Immediate for ClientRequest {
    const SAFE_BECAUSE: &'static str = "it hands on what a client said";
}

impl<Q> Request<Q> {
    /// A request to apply this encoded command.
    pub fn command(bytes: Bytes) -> Self {
        Self::Client(ClientRequest { is_command: true, bytes })
    }

    /// A request to answer this encoded query from a state with every acknowledged command.
    pub fn query(bytes: Bytes) -> Self {
        Self::Client(ClientRequest { is_command: false, bytes })
    }
}

/// A piece of a snapshot is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkRequest {
    /// Which snapshot.
    pub upto: Index,
    /// From which byte on.
    pub offset: u64,
}
impl Immediate for ChunkRequest {
    const SAFE_BECAUSE: &'static str = "it only asks";
}

/// What a replica answers. `R` is what its agreement answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply<R> {
    /// The agreement's answer.
    Consensus(R),
    /// The machine's response or answer, encoded.
    Done(ClientReply),
    /// Not done, and why.
    Error(RequestError),
    /// A piece of a snapshot.
    Chunk(SnapshotChunk),
    /// The snapshot that was asked for.
    Snapshot(SnapshotReply),
    /// How this replica is doing.
    Status(Box<NodeStatus>),
    /// The fingerprint of the state, and what it covers.
    Digest(Digest),
}

/// The machine's response or answer, encoded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientReply {
    /// What it says.
    pub bytes: Bytes,
    /// Who leads, if the request was handed on to him: to ask him next time saves the way.
    pub leader_hint: Option<NodeId>,
}

impl ClientReply {
    /// Done by the replica that was asked.
    #[must_use]
    pub fn local(bytes: Bytes) -> Self {
        Self { bytes, leader_hint: None }
    }
}
impl Immediate for ClientReply {
    const SAFE_BECAUSE: &'static str =
        "it rests on decisions, and those on a quorum of durable votes";
}

/// A piece of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotChunk {
    /// Of which snapshot.
    pub upto: Index,
    /// From which byte on.
    pub offset: u64,
    /// The size of the whole, in bytes; 0 if that snapshot is not there any more.
    pub total: u64,
    /// The bytes.
    pub bytes: Bytes,
}
impl Immediate for SnapshotChunk {
    const SAFE_BECAUSE: &'static str = "a snapshot is durable before anybody hears of it";
}

/// The newest durable snapshot, if it covers what was asked for; otherwise one is being written,
/// or what it must cover is not applied here yet: ask again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotReply(pub Option<Index>);
impl Immediate for SnapshotReply {
    const SAFE_BECAUSE: &'static str = "a snapshot is durable before anybody hears of it";
}

/// How a replica is doing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// Which.
    pub me: NodeId,
    /// How its agreement is doing.
    pub consensus: Status,
    /// Everything below was applied.
    pub applied: Index,
    /// A fingerprint of everything applied, in order.
    pub applied_hash: u64,
    /// The latest durable snapshot covers everything below.
    pub snapshot: Index,
    /// Commands applied in this life.
    pub commands: u64,
}

/// How one node is doing. A replica knows only of itself; its service adds the rest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Its replica.
    pub replica: ReplicaStatus,
    /// Its log; absent if it has none on disk.
    pub log: Option<LogStatus>,
    /// Connections it took, and requests refused before they reached the log.
    pub connections: (u64, u64),
}
impl Immediate for Box<NodeStatus> {
    const SAFE_BECAUSE: &'static str = "a look at memory, for people";
}

/// The fingerprint of a state, and what it covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// Everything below was applied.
    pub applied: Index,
    /// The fingerprint of the whole state, sessions included.
    pub state_hash: u64,
}
impl Immediate for Digest {
    const SAFE_BECAUSE: &'static str = "a look at memory, for people";
}

/// What a replica announces to its own process.
#[derive(Debug)]
pub enum Output {
    /// Write this snapshot down durably, then say [`Request::SnapshotSaved`].
    SaveSnapshot {
        /// What it covers: everything below.
        upto: Index,
        /// What to write.
        snapshot: LazySnapshot,
    },
    /// Read a piece of a snapshot, then say [`Request::ChunkLoaded`].
    LoadChunk {
        /// The number to give back.
        load_id: u64,
        /// Which piece; at most [`MAX_CHUNK_BYTES`] bytes.
        request: ChunkRequest,
    },
    /// Commands were applied: what, and how many in all. For tests and narration.
    Applied {
        /// Where.
        index: Index,
        /// The fingerprint of everything applied so far.
        applied_hash: u64,
    },
    /// A snapshot of somebody else took the place of what this replica had.
    SnapshotInstalled(Index),
    /// The usher at the leader wants somebody to see to something, in words of his machine. It may be
    /// lost; he says it again.
    Notification(Bytes),
}
impl Immediate for Output {
    const SAFE_BECAUSE: &'static str =
        "what is applied is chosen; the rest are wishes to the own process";
}

macro_rules! impl_from {
    ($($into:ident :: $variant:ident($word:ty)),* $(,)?) => {
        $(impl<T> From<$word> for $into<T> {
            fn from(word: $word) -> Self {
                Self::$variant(word)
            }
        })*
    };
}
impl_from!(
    Request::Client(ClientRequest),
    Request::Chunk(ChunkRequest),
    Reply::Done(ClientReply),
    Reply::Error(RequestError),
    Reply::Chunk(SnapshotChunk),
    Reply::Snapshot(SnapshotReply),
    Reply::Status(Box<NodeStatus>),
    Reply::Digest(Digest),
);
