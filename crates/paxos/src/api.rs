//! The requests, replies and outputs of a Paxos node.

use bytes::Bytes;
use protocol::{Immediate, NodeId, Responder};
use serde::{Deserialize, Serialize};

use crate::{
    Accept, Accepted, Ballot, Fetch, FetchReply, Forward, ForwardReply, Heartbeat, HeartbeatReply,
    Nack, Prepare, Probe, ProbeReply, Promise, Slot, Value,
};

/// The reason a local request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RequestError {
    /// Not applied: this node is not the leader. Contains a leader hint, if there is one.
    #[error("not applied: this node is not the leader; retry at the leader")]
    NotLeader(Option<NodeId>),
    /// Not applied: the request queue is full.
    #[error("not applied: too many requests are pending; retry later")]
    Busy,
    /// Outcome unknown: the leader changed after the command was proposed, so it may still be
    /// committed.
    #[error("outcome unknown: the leader changed while the request was in progress")]
    Unknown,
    /// Not applied: the value or the slot number exceeds its limit.
    #[error("not applied: the value is too large")]
    TooLarge,
    /// Not applied: the request cannot be decoded, or does not fit the mode of this group.
    #[error("not applied: the request is not valid for this group")]
    Malformed,
}
impl Immediate for RequestError {
    const SAFE_BECAUSE: &'static str = "an error makes no claim about durable state";
}

/// The state of an instance on one node, in `Explicit` mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// This value was chosen.
    Decided(Value),
    /// This node knows of no chosen value.
    Pending,
    /// All members are done with the slot, and its value was discarded.
    Forgotten,
}

/// A summary of a node's state, for monitoring.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The id of this node.
    pub me: NodeId,
    /// `leader`, `candidate` or `follower`.
    pub role: String,
    /// The ballot of this leader or candidate, or the ballot that this follower follows.
    pub ballot: Ballot,
    /// The last known leader.
    pub leader: Option<NodeId>,
    /// The highest ballot promised.
    pub promised: Ballot,
    /// The end (exclusive) of the committed prefix.
    pub committed: Slot,
    /// The first slot not yet delivered to the application.
    pub delivered: Slot,
    /// The first slot that has not been truncated.
    pub floor: Slot,
    /// The number of slots proposed and not yet chosen.
    pub undecided: u64,
    /// The number of commands waiting for a slot.
    pub queued: u64,
    /// On a leader, the end of each peer's committed prefix.
    pub peers: Vec<(NodeId, Slot)>,
    /// The number of campaigns since startup.
    pub campaigns: u64,
    /// The numbers of batches and commands proposed since startup.
    pub batches: (u64, u64),
}

/// A request to a node, from a peer or from the local application.
///
/// Local requests cannot be serialized, so a peer cannot send them. They must stay last, because
/// the wire format numbers variants by position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Phase 1a, from a candidate.
    Prepare(Prepare),
    /// Phase 2a, from a leader.
    Accept(Accept),
    /// A heartbeat from a leader.
    Heartbeat(Heartbeat),
    /// A health check or pre-vote from a follower.
    Probe(Probe),
    /// A request for chosen values from a lagging peer.
    Fetch(Fetch),
    /// A value that was started on a follower.
    Forward(Forward),
    /// Appends a command to the log. The reply is [`LocalReply::Appended`].
    #[serde(skip)]
    Append(Bytes),
    /// Appends a command to the log. The application gets the responder in [`Output::Decided`] and
    /// replies itself.
    #[serde(skip)]
    Propose(Bytes),
    /// Waits until every command acknowledged before this request has been delivered on this node.
    /// The reply is [`LocalReply::ReadReady`].
    #[serde(skip)]
    ReadBarrier,
    /// Waits like `ReadBarrier`. The application gets the responder and this query in
    /// [`Output::ReadReady`] and replies itself.
    #[serde(skip)]
    ReadIndex(Bytes),
    /// Starts agreement on a value in a slot (`Explicit` mode). The reply is
    /// [`LocalReply::Started`].
    #[serde(skip)]
    Start(Slot, Bytes),
    /// Looks up the local state of a slot (`Explicit` mode). The reply is [`LocalReply::Fate`].
    #[serde(skip)]
    Fate(Slot),
    /// Declares that the application no longer needs this slot or earlier ones (`Explicit` mode).
    #[serde(skip)]
    Done(Slot),
    /// Looks up Min and Max (`Explicit` mode). The reply is [`LocalReply::Bounds`].
    #[serde(skip)]
    Bounds,
    /// Reports that the application has a durable snapshot of all slots below this one.
    #[serde(skip)]
    Compact(Slot),
    /// Reports that the application has durably installed a peer's snapshot of all slots below this
    /// one.
    #[serde(skip)]
    Install(Slot),
    /// Looks up the node's state. The reply is [`LocalReply::Status`].
    #[serde(skip)]
    Status,
}

/// The reply to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Phase 1b: the reply to `Prepare`.
    Promise(Promise),
    /// The rejection of a `Prepare`, `Accept` or `Heartbeat`.
    Nack(Nack),
    /// Phase 2b: the reply to `Accept`.
    Accepted(Accepted),
    /// The reply to `Heartbeat`.
    HeartbeatReply(HeartbeatReply),
    /// The reply to `Probe`.
    ProbeReply(ProbeReply),
    /// The reply to `Fetch`.
    FetchReply(FetchReply),
    /// The reply to `Forward`.
    ForwardReply(ForwardReply),
    /// The reply to a local request.
    #[serde(skip)]
    LocalReply(LocalReply),
}

/// The reply to a request from the local application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LocalReply {
    /// The command was committed in this slot.
    Appended(Slot),
    /// The read may proceed. All slots below this one have been delivered.
    ReadReady(Slot),
    /// The request failed.
    Error(RequestError),
    /// Agreement on the slot has started, or was already in progress or complete.
    Started,
    /// The local state of the slot.
    Fate(Fate),
    /// The range of slots that this node knows.
    Bounds {
        /// The lowest slot that is not forgotten.
        min: Slot,
        /// The highest slot this node has seen.
        max: Option<Slot>,
    },
    /// The node's state.
    Status(Box<Status>),
    /// A `Done`, `Compact` or `Install` request was processed.
    Ack,
}
impl Immediate for LocalReply {
    const SAFE_BECAUSE: &'static str =
        "chosen values are durable on a quorum; other replies claim no durability";
}

/// A notification from a node to the application.
#[derive(Debug)]
pub enum Output {
    /// A value was chosen. In `Append` mode, each incarnation outputs slots once, in order and
    /// without gaps.
    Decided {
        /// The slot.
        slot: Slot,
        /// The chosen value.
        value: Value,
        /// The responders of this node's `Propose` requests, indexed by position in the batch.
        /// Trailing `None`s are omitted.
        responders: Vec<Option<Responder>>,
    },
    /// A `ReadIndex` request can now be answered from the values delivered so far.
    ReadReady {
        /// The responder of the request.
        responder: Responder,
        /// The query, unchanged.
        query: Bytes,
    },
    /// A peer has truncated slots that this node lacks. The application should install that peer's
    /// snapshot.
    NeedSnapshot {
        /// The peer that has the snapshot.
        from: NodeId,
        /// The snapshot covers all slots below this one.
        upto: Slot,
    },
    /// This node changed its role or follows a different ballot.
    RoleChanged {
        /// The new ballot, or [`Ballot::NONE`] if no leader is known.
        ballot: Ballot,
        /// Whether this node is now the leader.
        is_leader: bool,
        /// The cause of the change.
        reason: RoleChangeReason,
    },
    /// A message was ignored. For diagnostics only.
    Ignored(Ignored),
}
impl Immediate for Output {
    const SAFE_BECAUSE: &'static str =
        "chosen values are durable on a quorum; other outputs claim no durability";
}

/// The cause of a role change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleChangeReason {
    /// A quorum promised this node's ballot.
    Elected,
    /// The node became a candidate.
    CampaignStarted,
    /// A leader or candidate saw a higher ballot.
    HigherBallot,
    /// A follower learned of a new leader or candidate.
    LeaderDiscovered,
    /// The campaign timed out, or there were too many slots to recover.
    CampaignFailed,
    /// A new leader could not fetch the slots committed before its election.
    CatchUpStalled,
}

/// The reason a message was ignored. Each variant has a golden script.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Ignored {
    /// The reply is for a ballot that this node no longer uses.
    StaleBallot,
    /// The reply was already counted.
    Duplicate,
    /// The vote is for a slot that is already chosen.
    AlreadyChosen,
    /// The reply matches no pending call, or the `Forward` is not valid for this group.
    Unsolicited,
    /// The value conflicts with a chosen value or a vote at the same ballot. The sender is faulty.
    Contradiction,
    /// The sender is not a member of the group.
    NotAMember,
    /// A number or size is out of range, or the ballot does not belong to the sender.
    Invalid,
}

impl Ignored {
    /// All variants, so that a test can check that each has a golden script.
    pub const ALL: [Self; 7] = [
        Self::StaleBallot,
        Self::Duplicate,
        Self::AlreadyChosen,
        Self::Unsolicited,
        Self::Contradiction,
        Self::NotAMember,
        Self::Invalid,
    ];
}

macro_rules! worded {
    ($($into:ident :: $word:ident),* $(,)?) => {
        $(impl From<$word> for $into {
            fn from(word: $word) -> Self {
                Self::$word(word)
            }
        })*
    };
}
worded!(
    Request::Prepare,
    Request::Accept,
    Request::Heartbeat,
    Request::Probe,
    Request::Fetch,
    Request::Forward,
    Reply::Promise,
    Reply::Nack,
    Reply::Accepted,
    Reply::HeartbeatReply,
    Reply::ProbeReply,
    Reply::FetchReply,
    Reply::ForwardReply,
    Reply::LocalReply,
);
