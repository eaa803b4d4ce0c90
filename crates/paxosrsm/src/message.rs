//! The requests, replies and outputs of a replica.
//!
//! A message that implements [`Immediate`] may be sent before pending log records are durable.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use net::{Caller, Denied};
use paxos::agreement::GroupIdentity;
use protocol::{ClusterVersion, DiskHealth, Histogram, Immediate, NodeId};
use serde::{Deserialize, Serialize};

use crate::{
    consensus::{Level, Membership, MembershipChange, RequestError, Slot, Status, Stop},
    memory::{MemoryUse, Overhead, Priority},
    snapshot::{ChunkRequest, Digest, Job, JobResult},
    state_machine::InvalidRequest,
};

pub use paxos::snapshot::MAX_CHUNK_BYTES;

/// A request to a replica. `Q` is the request type of its consensus core.
///
/// Local variants are not serialized, so they cannot arrive from the network. They must come last,
/// because the encoding numbers variants by position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request<Q> {
    /// A peer's message to the consensus core.
    Consensus(Q),
    /// A client's command or query, sent directly or forwarded by a follower.
    Client(ClientRequest),
    /// Asks for a chunk of a snapshot.
    Chunk(ChunkRequest),
    /// Asks for a durable snapshot, and starts one if necessary.
    Snapshot {
        /// The snapshot must include all entries below this index.
        covering: Slot,
    },
    /// Asks for the replica's status.
    Status,
    /// Asks for a hash of the entire state.
    Digest,
    /// Reports that the downloaded snapshot with this index was corrupt. The replica replaces it.
    SnapshotDamaged(Slot),
    /// Tells the leader how much space a follower has left.
    PeerHeadroom(PeerHeadroom),
    /// Asks for the members that the replica knows.
    Members,
    /// Asks for a change of the membership. A follower forwards it to the leader.
    ChangeMembership {
        /// The number of the present membership, so that a repeated request cannot act twice.
        expected: u64,
        /// The change.
        change: MembershipChange,
    },
    /// Tells a member the sender's time.
    PeerClock(PeerClock),
    /// Asks the leader to hand its leadership to this voter. The reply does not say whether it will.
    TransferLeadership(NodeId),
    /// Tells a member the hashes of the sender's latest entries.
    PeerHashes(PeerHashes),
    /// Asks the leader for the index up to which a replica must apply before a linearizable read.
    GetReadIndex(GetReadIndex),
    /// Local: a [`Client`](Self::Client) request that has arrived from this caller, and has yet to be
    /// [validated](crate::StateMachine::validate_command).
    #[serde(skip)]
    Unvalidated(Caller, ClientRequest),
    /// Local: asks for the result of this encoded query on the replica's own state.
    #[serde(skip)]
    LocalRead(Bytes, Consistency),
    /// Local: asks for an [`Output::Executed`] for each command from now on.
    #[serde(skip)]
    Subscribe,
    /// Local: it is time to send [`PeerHashes`].
    #[serde(skip)]
    SendHashes,
    /// Local: the node is about to stop, so the replica should hand over its leadership.
    #[serde(skip)]
    Resign,
    /// Local: how much disk space and memory are left. Sent once per
    /// [`SPACE_INTERVAL`](wal::space::SPACE_INTERVAL).
    #[serde(skip)]
    Headroom {
        /// The bytes that are left before the replica's disk reserve or quota.
        disk: u64,
        /// The node's memory, if it has a limit.
        memory: Option<MemoryUse>,
    },
    /// Local: asks the leader to admit this many bytes of data, as it would a write. They will come in commands
    /// that need [no space](crate::memory::Space::None). A refusal is that of a write.
    #[serde(skip)]
    AskForSpace(u64),
    /// Local: this machine's clock shows this time since 1970.
    #[serde(skip)]
    WallClock(Duration),
    /// Local: the snapshot worker has finished an [`Output::Job`].
    #[serde(skip)]
    JobDone(JobResult),
}

/// An uninhabited type that stands in for consensus messages, where none is sent or received.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Never {}

/// An encoded command or query, which passes unchanged from the client to the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientRequest {
    /// True for a command, false for a query.
    pub is_command: bool,
    /// The command or query in the state machine's encoding.
    pub bytes: Bytes,
    /// The number of the membership that the client knows. A replica that has a newer one does not
    /// serve the request, and answers [`Reply::Members`]. `None` skips this check.
    pub membership: Option<u64>,
}
impl Immediate for ClientRequest {
    const SAFE_BECAUSE: &'static str = "it only forwards a client's request";
}

impl<Q> Request<Q> {
    /// Creates a request to apply an encoded command.
    pub fn command(bytes: Bytes) -> Self {
        Self::Client(ClientRequest { is_command: true, bytes, membership: None })
    }

    /// Creates a request to run an encoded query.
    pub fn query(bytes: Bytes) -> Self {
        Self::Client(ClientRequest { is_command: false, bytes, membership: None })
    }
}

/// How recent the state of a [`Request::LocalRead`] must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// It may be arbitrarily old.
    Stale,
    /// It has every command that was acknowledged before the read.
    Linearizable,
}

/// The body of [`Request::GetReadIndex`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetReadIndex;
impl Immediate for GetReadIndex {
    const SAFE_BECAUSE: &'static str = "it depends on no record";
}

/// A linearizable read must see all entries below this index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadIndex(pub Slot);
impl Immediate for ReadIndex {
    const SAFE_BECAUSE: &'static str = "committed entries are already durable on a quorum";
}

/// The result of a [`Request::LocalRead`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalResult {
    /// The encoded result of the query.
    pub bytes: Bytes,
    /// The index of the first entry that the query has not seen.
    pub applied: Slot,
}
impl Immediate for LocalResult {
    const SAFE_BECAUSE: &'static str = "committed entries are already durable on a quorum";
}

/// The bytes that a replica has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHeadroom {
    /// The bytes before its disk reserve or its quota.
    pub disk: u64,
    /// The bytes before its memory limit.
    pub memory: u64,
    /// For each [`Priority`], the bytes before the end of its share of the reserve of memory.
    pub reserve: [u64; Priority::ALL.len()],
}
impl Immediate for PeerHeadroom {
    const SAFE_BECAUSE: &'static str = "it only limits which commands the leader admits";
}

/// A reading of a replica's wall clock: the time since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerClock(pub Duration);
impl Immediate for PeerClock {
    const SAFE_BECAUSE: &'static str = "it depends on no record";
}

/// The hashes of a replica's latest entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHashes {
    /// The next index that the replica applies.
    pub applied: Slot,
    /// The hashes of the entries before that index, the latest first.
    pub recent: Vec<EntryHashes>,
}
impl Immediate for PeerHashes {
    const SAFE_BECAUSE: &'static str = "it is diagnostic and promises nothing";
}

/// The hashes of a replica after it has applied an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryHashes {
    /// The hash chain over all commands and their responses.
    pub responses: u64,
    /// The [checksum](crate::Metered::checksum) of the state, if one was taken.
    pub state: Option<u64>,
}

/// A reply of a replica. `R` is the reply type of its consensus core.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply<R> {
    /// The consensus core's reply to a peer.
    Consensus(R),
    /// The command was applied, or the query was evaluated.
    Done(ClientReply),
    /// The request failed. The error tells whether it may have been applied.
    Error(RequestError),
    /// The reply to [`Request::Chunk`].
    Chunk(SnapshotFileChunk),
    /// The reply to [`Request::Snapshot`].
    Snapshot(SnapshotReply),
    /// The reply to [`Request::Status`].
    Status(Box<NodeStatus>),
    /// The reply to [`Request::Digest`].
    Digest(Digest),
    /// The reply to [`Request::Members`], and to a client that knows only earlier members.
    Members(Members),
    /// The reply to [`Request::ChangeMembership`], once the change is complete.
    Membership(Arc<Membership>),
    /// The reply to [`Request::GetReadIndex`].
    ReadIndex(ReadIndex),
    /// Not applied, and a prompt retry will not help. Since cluster version 2.
    Unavailable(Unavailable),
    /// Local: the reply to [`Request::LocalRead`].
    #[serde(skip)]
    LocalResult(LocalResult),
    /// Local: the caller of a [`Request::Unvalidated`] lacks a role.
    #[serde(skip)]
    Denied(Denied),
}

impl<R> Reply<R> {
    /// Returns this reply as a caller of `version` can decode it.
    pub(crate) fn for_version(self, version: ClusterVersion) -> Self {
        match self {
            Self::Unavailable(_) if version < ClusterVersion::V2 => Self::Error(RequestError::Busy),
            reply => reply,
        }
    }
}

impl Immediate for InvalidRequest {
    const SAFE_BECAUSE: &'static str = "an error makes no claim about durable state";
}

impl<R> From<InvalidRequest> for Reply<R> {
    fn from(invalid: InvalidRequest) -> Self {
        match invalid {
            InvalidRequest::Denied(denied) => Self::Denied(denied),
            InvalidRequest::Refused(error) => Self::Error(error),
        }
    }
}

/// The cause for which a scheduler has [refused](crate::scheduler::Action::RejectForGood) a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unavailable(pub String);
impl Immediate for Unavailable {
    const SAFE_BECAUSE: &'static str = "an error makes no claim about durable state";
}

/// The result of a successful [`ClientRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientReply {
    /// The encoded response or query result.
    pub bytes: Bytes,
    /// The leader, if the request was forwarded. The client can save a hop by calling it directly.
    pub leader_hint: Option<NodeId>,
}

impl ClientReply {
    /// Creates the reply to a request that this replica did not forward.
    #[must_use]
    pub fn local(bytes: Bytes) -> Self {
        Self { bytes, leader_hint: None }
    }
}
impl Immediate for ClientReply {
    const SAFE_BECAUSE: &'static str = "committed entries are already durable on a quorum";
}

/// A byte range of the snapshot file whose index is the tag. Its `total` is 0 if the replica does
/// not have that snapshot.
pub type SnapshotFileChunk = paxos::snapshot::Chunk<Slot>;

/// The index of the latest durable snapshot, if it covers the requested entries.
///
/// `None` means that the snapshot is being written or the entries are not yet applied: ask again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotReply(pub Option<Slot>);
impl Immediate for SnapshotReply {
    const SAFE_BECAUSE: &'static str = "only durable snapshots are reported";
}

/// The status of a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// The id of the replica's node.
    pub me: NodeId,
    /// The status of the consensus core.
    pub consensus: Status,
    /// The next index to apply.
    pub applied: Slot,
    /// The hash chain over all applied entries and their responses.
    pub applied_hash: u64,
    /// The members whose responses or states differ from this replica's, with the first index at which
    /// that was seen. Empty, if the state machine is deterministic.
    pub differences: BTreeMap<NodeId, Slot>,
    /// The index of the latest durable snapshot, which includes all lower entries.
    pub snapshot: Slot,
    /// The number of entries applied since the process started.
    pub entries: u64,
    /// The number of commands applied since the process started.
    pub commands: u64,
    /// The estimated size of the state, which counts toward the quota.
    pub state_bytes: u64,
    /// The state machine's [estimate](crate::Metered::usage) of its memory.
    pub state_memory_bytes: u64,
    /// The parts of that memory that are not data.
    pub state_overhead: Overhead,
    /// The latest measurement of the node's memory, if that has a limit.
    pub memory: Option<MemoryUse>,
    /// How well the disk keeps up with this replica's log.
    pub disk: DiskHealth,
    /// Whether this replica has reached its disk reserve, its quota or its memory limit.
    pub is_full: bool,
    /// The number of times since the process started that this replica took up another leader.
    pub leader_changes: u64,
    /// The members' clocks, if the state machine [needs the time](crate::StateMachine::NEEDS_GROUP_TIME).
    pub clocks: Option<ClockStatus>,
}

/// What one replica knows of its group's clocks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockStatus {
    /// Whether enough clocks have agreed on the [group's time](crate::core::GroupClock).
    pub has_time: bool,
    /// How far each recently heard clock is ahead of the group's time or, without one, of this
    /// replica's clock. A peer's figure is too low by the delay of its message.
    pub offset_millis: BTreeMap<NodeId, i64>,
}

impl ReplicaStatus {
    /// Returns an index at which this replica differs from another one of its group, if one is known.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Option<Slot> {
        if let Some(index) = self.differences.get(&other.me) {
            return Some(*index);
        }
        let differs_now = self.applied == other.applied && self.applied_hash != other.applied_hash;
        differs_now.then_some(Slot(self.applied.0.saturating_sub(1)))
    }
}

/// The requests that clients have sent to one replica since the process started. A request that it
/// has forwarded does not count again at the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestStats {
    /// The time since counting began, from which a reader computes rates.
    pub period: Duration,
    /// The number of queries that were answered with a result.
    pub queries: u64,
    /// The times from arrival to reply of the commands that were answered with a result.
    pub command_times: Histogram,
    /// The number of commands that were answered with an error, or whose client stopped waiting.
    pub failed_commands: u64,
    /// The number of commands that wait for their reply.
    pub pending_commands: u64,
}

/// The status of a node. The replica fills in `replica`, and the client service adds the rest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The status of the addressed replica.
    pub replica: ReplicaStatus,
    /// Statistics of the write-ahead log, or `None` if the log is in memory.
    pub log: Option<wal::Stats>,
    /// The counters of the node's client connections.
    pub connections: ConnectionStats,
    /// The requests of clients to the addressed replica.
    pub requests: RequestStats,
}
impl Immediate for Box<NodeStatus> {
    const SAFE_BECAUSE: &'static str = "it is diagnostic and promises nothing";
}

/// The counters of a node's client connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionStats {
    /// The number of accepted connections.
    pub accepted: u64,
    /// The number of requests that failed validation.
    pub invalid_requests: u64,
}

/// The replicas of a group and their addresses, as one of them knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// Tells the group from any other, also from one with the same node ids.
    pub identity: GroupIdentity,
    /// The number of the membership. The founders have 0, and every change raises it.
    pub number: u64,
    /// The voters and learners, with their addresses as `HOST:PORT`.
    pub addrs: BTreeMap<NodeId, String>,
}
impl Immediate for Members {
    const SAFE_BECAUSE: &'static str = "a replica knows only chosen memberships";
}

impl Members {
    /// Lists the members of `membership`. An entry of `addresses` overrides a member's own.
    #[must_use]
    pub fn new(membership: &Membership, addresses: &BTreeMap<NodeId, String>) -> Self {
        let addrs = membership
            .members()
            .map(|(node, member)| (node, addresses.get(&node).unwrap_or(&member.address).clone()));
        Self { identity: membership.group, number: membership.number, addrs: addrs.collect() }
    }

    /// Returns whether these members replace those of membership `number`.
    #[must_use]
    pub fn is_newer_than(&self, number: u64) -> bool {
        self.number > number && !self.addrs.is_empty()
    }
}

/// A job or event that a replica outputs to its own process.
#[derive(Debug)]
pub enum Output {
    /// Asks the process to run a job, and to report its result with [`Request::JobDone`].
    Job(Job),
    /// A log entry was applied. Tests use this to compare replicas.
    Applied {
        /// The index of the entry.
        index: Slot,
        /// The commands of the entry.
        commands: Vec<Bytes>,
        /// The hash chain up to and including the entry.
        applied_hash: u64,
    },
    /// A command was applied, and was no retry with a [cached](crate::StateMachine::cached_response)
    /// response. Output only after a [`Request::Subscribe`].
    Executed {
        /// The index of the command's entry.
        index: Slot,
        /// The encoded command.
        command: Bytes,
        /// Its encoded response.
        response: Bytes,
    },
    /// This replica now follows this leader, is the leader itself, or is in contact with none.
    Leader(Option<NodeId>),
    /// A snapshot downloaded from a peer has replaced this replica's state.
    SnapshotInstalled(Slot),
    /// See [`consensus::Output::Membership`](crate::consensus::Output::Membership).
    Membership {
        /// The membership.
        membership: Arc<Membership>,
        /// Where to reach the members.
        addresses: BTreeMap<NodeId, String>,
    },
    /// The replica takes no further part in its group.
    Stopped(Stop),
    /// An encoded message from the leader's scheduler to another task in this process. It may be
    /// dropped, so the scheduler must repeat it.
    Notification(Bytes),
    /// A line for the operator's log, such as a change of the leader.
    Notice(Level, String),
}
impl Immediate for Output {
    const SAFE_BECAUSE: &'static str = "outputs report committed entries or start local work";
}

macro_rules! impl_from {
    ($($target:ident :: $variant:ident($type:ty)),* $(,)?) => {
        $(impl<T> From<$type> for $target<T> {
            fn from(value: $type) -> Self {
                Self::$variant(value)
            }
        })*
    };
}
impl_from!(
    Request::Client(ClientRequest),
    Request::Chunk(ChunkRequest),
    Request::PeerHeadroom(PeerHeadroom),
    Request::PeerClock(PeerClock),
    Request::PeerHashes(PeerHashes),
    Request::GetReadIndex(GetReadIndex),
    Reply::ReadIndex(ReadIndex),
    Reply::Unavailable(Unavailable),
    Reply::LocalResult(LocalResult),
    Reply::Done(ClientReply),
    Reply::Error(RequestError),
    Reply::Chunk(SnapshotFileChunk),
    Reply::Snapshot(SnapshotReply),
    Reply::Status(Box<NodeStatus>),
    Reply::Digest(Digest),
    Reply::Members(Members),
    Reply::Membership(Arc<Membership>),
);
