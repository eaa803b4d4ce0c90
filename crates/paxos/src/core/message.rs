//! The messages between nodes: those of [`agreement`](crate::agreement), and those for progress.
//!
//! A message that implements [`Immediate`] may be sent before the node's records are durable.
//! [`Prepare`], [`Promise`], [`Accepted`] and [`Nack`] must never implement it: they report a promise
//! or vote that a crash could otherwise undo.

use std::{fmt, ops::Range, sync::Arc};

use protocol::{DiskHealth, Immediate, NodeId, Time};
use serde::{Deserialize, Serialize};

use super::{Ack, LocalRequest};
use crate::{
    Membership, Slot, Value,
    agreement::{Accepted, Ballot, GroupIdentity, Nack, Prepare, Promise},
    founding::{Answer, Roster},
};

/// A request to a node. A local one has no encoding, so it cannot cross the network.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// From a member of the group.
    Peer(Stamp, PeerRequest),
    /// From a node that wants to found the group.
    Founding(Box<Roster>),
    /// From the local application.
    #[serde(skip)]
    Local(LocalRequest),
}

/// The newest membership that the sender of a request knows to be chosen. A node with another one
/// does not serve the request, and replies with [`Reply::Membership`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stamp {
    /// A membership that the receiver is known to have.
    Known {
        /// See [`Membership::group`].
        group: GroupIdentity,
        /// See [`Membership::number`].
        number: u64,
    },
    /// A membership that the receiver may lack.
    Full {
        /// The membership.
        membership: Arc<Membership>,
        /// A hash of the group's [`origin`](crate::Config::origin). A new node joins only if it has
        /// the same one.
        origin: u64,
    },
}

impl Stamp {
    /// Returns the group of the membership.
    #[must_use]
    pub fn group(&self) -> GroupIdentity {
        match self {
            Self::Known { group, .. } => *group,
            Self::Full { membership, .. } => membership.group,
        }
    }

    /// Returns the number of the membership.
    #[must_use]
    pub fn number(&self) -> u64 {
        match self {
            Self::Known { number, .. } => *number,
            Self::Full { membership, .. } => membership.number,
        }
    }
}

/// A request of type `M` with its stamp. It is `Immediate` if `M` is, because a stamp names only a
/// membership that is already chosen.
pub(super) struct Stamped<M> {
    pub(super) stamp: Stamp,
    pub(super) request: M,
}
impl<M: Immediate> Immediate for Stamped<M> {
    const SAFE_BECAUSE: &'static str = M::SAFE_BECAUSE;
}

/// The content of [`Reply::Membership`].
pub(super) struct OtherMembership(pub(super) Option<Arc<Membership>>);
impl Immediate for OtherMembership {
    const SAFE_BECAUSE: &'static str = "a chosen membership is durable on a quorum";
}

/// A request from one member to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerRequest {
    /// Phase 1a, from a candidate.
    Prepare {
        /// The ballot that the acceptor is asked to promise, and the slots to report.
        prepare: Prepare,
        /// A ballot whose leader has given up its lease, if a [`TimeoutNow`] has told the candidate of one.
        released: Option<Ballot>,
    },
    /// Phase 2a, from a leader.
    Accept(Accept),
    /// A heartbeat from a leader.
    Heartbeat(Heartbeat),
    /// A question about the leader and the known votes.
    Probe(Probe),
    /// A request for chosen values from a lagging peer.
    Fetch(Fetch),
    /// The value of a `Start` request, passed from a follower to the leader.
    Forward(Forward),
    /// A transfer of leadership, from the former leader. The reply is a [`ProbeReply`].
    TimeoutNow(TimeoutNow),
}

/// The reply to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Phase 1b: the reply to `Prepare`.
    Promise(Promise),
    /// The refusal of a `Prepare`, `Accept` or `Heartbeat`.
    Nack(Nack),
    /// Phase 2b: the reply to `Accept`.
    Accepted(Accepted),
    /// The reply to `Heartbeat`.
    HeartbeatReply(HeartbeatReply),
    /// The reply to `Probe` or `TimeoutNow`.
    ProbeReply(ProbeReply),
    /// The reply to `Fetch`.
    FetchReply(FetchReply),
    /// The reply to `Forward`.
    ForwardReply(ForwardReply),
    /// The replying node's membership, sent if the request's [`Stamp`] names another membership. `None`
    /// if the replying node has no membership yet.
    Membership(Option<Arc<Membership>>),
    /// The reply to [`Request::Founding`].
    Founding(Answer),
    /// The reply to a local request.
    Ack,
    /// A node's notice to itself that the records it saved before are durable.
    Durable,
}

/// Phase 2a: a [`Proposal`](crate::agreement::Proposal), and what the leader sends along with it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accept {
    /// The leader's ballot.
    pub ballot: Ballot,
    /// The slot.
    pub slot: Slot,
    /// The only value that this ballot ever proposes for the slot.
    pub value: Value,
    /// The slots chosen so far, piggybacked to save a message.
    pub watermark: Watermark,
    /// The size of the leader's unanswered proposals to all peers, including this proposal. The
    /// field extends [`Request::timeout`] and is not sent.
    #[serde(skip)]
    pub in_flight_kib: usize,
}
impl Immediate for Accept {
    const SAFE_BECAUSE: &'static str =
        "a proposal is not a vote; the leader's own vote still waits for its log";
}

/// The slots in which a leader's proposals were [chosen](crate::agreement::Chosen).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watermark {
    /// Earlier slots are committed, but possibly at other ballots. A node that lacks them must
    /// fetch their values.
    pub start: Slot,
    /// All slots in `start..end` were chosen at this leader's ballot.
    pub end: Slot,
    /// Further ranges chosen at this ballot, in `Explicit` mode. At most [`MAX_RANGES`].
    pub ranges: Vec<Range<Slot>>,
}

/// The maximum number of ranges in one [`Watermark`].
pub const MAX_RANGES: usize = 128;

/// A leader's periodic message, which announces chosen slots and confirms its leadership for reads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The leader's ballot.
    pub ballot: Ballot,
    /// The slots chosen so far.
    pub watermark: Watermark,
    /// The read sequence number, which never decreases within a ballot. Replies confirm the reads
    /// of this leadership check and earlier ones.
    pub read_seq: u64,
    /// The leader's clock before it sent the heartbeat, if it asks for a lease.
    pub sent_at: Option<Time>,
    /// The first slot that each member still needs (`Explicit` mode).
    pub done: Vec<(NodeId, Slot)>,
}
impl Immediate for Heartbeat {
    const SAFE_BECAUSE: &'static str = "a watermark is based on votes that are already durable";
}

/// Confirms that the sender had promised no higher ballot when the [`Heartbeat`] arrived.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatReply {
    /// The ballot of the heartbeat. [`Ballot::NONE`] confirms nothing: the sender may not vote
    /// yet, or its stalled disk keeps it from sending a [`Nack`].
    pub ballot: Ballot,
    /// The read sequence number of the heartbeat.
    pub read_seq: u64,
    /// The time on the leader's clock until which the sender promises no higher ballot.
    pub lease_until: Option<Time>,
    /// Whether the sender could take over as the leader now.
    pub can_take_over: bool,
    /// Whether the sender's application is [behind](super::Paxos::set_behind).
    pub is_behind: bool,
    /// The end of the sender's committed prefix.
    pub committed: Slot,
    /// The number of the sender's newest durable membership.
    pub membership: u64,
    /// The health of the sender's disk. It is also `Hung` if the sender can take no further votes.
    pub disk: DiskHealth,
    /// The first slot that each member still needs, as far as the sender knows.
    pub done: Vec<(NodeId, Slot)>,
}
impl Immediate for HeartbeatReply {
    const SAFE_BECAUSE: &'static str =
        "it reports the absence of a higher promise, and a restarted node waits out its leases";
}

/// Asks a peer for its view of the leader and of the group's votes.
///
/// A follower probes its leader as a health check, and all peers as a pre-vote and after its start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// The latest votes that the sender knows of. The receiver checks that it still has its own.
    pub votes: Vec<KnownVote>,
}
impl Immediate for Probe {
    const SAFE_BECAUSE: &'static str = "it reports only votes that are already durable";
}

/// The reply to a [`Probe`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeReply {
    /// The highest ballot that the sender has promised.
    pub ballot: Ballot,
    /// The leader's ballot, if the sender is a healthy leader or has recently probed one.
    pub healthy_leader: Option<Ballot>,
    /// The end of the sender's committed prefix.
    pub committed: Slot,
    /// The first slot that the sender has not truncated.
    pub floor: Slot,
    /// The number of the sender's newest durable membership.
    pub membership: u64,
    /// Whether the sender is a candidate.
    pub is_campaigning: bool,
    /// The health of the sender's disk.
    pub disk: DiskHealth,
    /// The latest votes that the sender knows of. The receiver checks that it still has its own.
    pub votes: Vec<KnownVote>,
}
impl Immediate for ProbeReply {
    const SAFE_BECAUSE: &'static str =
        "its votes are already durable, and the rest only affects when elections start";
}

/// A vote that a member is known to have cast.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownVote {
    /// The member.
    pub voter: NodeId,
    /// The ballot of the proposal.
    pub ballot: Ballot,
    /// The slot of the proposal.
    pub slot: Slot,
}

/// Requests one page of chosen values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fetch {
    /// The first slot requested.
    pub from: Slot,
    /// The number of failed fetches since the sender fell behind. The field extends
    /// [`Request::timeout`] and is not sent.
    #[serde(skip)]
    pub failures: u32,
}
impl Immediate for Fetch {
    const SAFE_BECAUSE: &'static str = "the request carries no state";
}

/// The reply to a [`Fetch`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchReply {
    /// One page of chosen values, in slot order. Empty if the requested slot is below `floor`.
    pub chosen: Vec<(Slot, Value)>,
    /// The end of the sender's committed prefix.
    pub committed: Slot,
    /// The first slot that the sender has not truncated.
    pub floor: Slot,
    /// The end (exclusive) of the sender's snapshot, if it has one.
    pub snapshot: Option<Slot>,
}
impl Immediate for FetchReply {
    const SAFE_BECAUSE: &'static str = "chosen values are durable on a quorum";
}

/// Asks the leader to propose a value that was started on a follower (`Explicit` mode).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forward {
    /// The slot.
    pub slot: Slot,
    /// The value to propose if the slot is still free.
    pub value: Value,
}
impl Immediate for Forward {
    const SAFE_BECAUSE: &'static str = "it only relays a caller's request";
}

/// The reply to a [`Forward`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwardReply {
    /// This value was chosen in the slot. It may differ from the forwarded one.
    Chosen(Slot, Value),
    /// All members are done with the slots below this one, including the requested slot.
    Forgotten(Slot),
    /// The sender is not the leader or has no capacity, so the follower must retry. May contain a
    /// leader hint.
    NotLeader(Option<NodeId>),
}
impl Immediate for ForwardReply {
    const SAFE_BECAUSE: &'static str =
        "chosen values are durable on a quorum; a redirect is only a hint";
}

/// Tells a follower to campaign at once. The sender has stepped down and given up its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeoutNow {
    /// The ballot with which the sender led.
    pub ballot: Ballot,
}
impl Immediate for TimeoutNow {
    const SAFE_BECAUSE: &'static str =
        "a node never leads with the same ballot again, even after a crash";
}

/// Prints the request without its wrapper, and its stamp only after the first change, to keep traces
/// short.
impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Peer(stamp, request) => match stamp.number() {
                0 => request.fmt(f),
                number => write!(f, "{request:?} in membership {number}"),
            },
            Self::Founding(roster) => roster.fmt(f),
            Self::Local(request) => request.fmt(f),
        }
    }
}

impl From<LocalRequest> for Request {
    fn from(request: LocalRequest) -> Self {
        Self::Local(request)
    }
}

impl<M: Into<PeerRequest>> From<Stamped<M>> for Request {
    fn from(Stamped { stamp, request }: Stamped<M>) -> Self {
        Self::Peer(stamp, request.into())
    }
}

impl From<Roster> for Request {
    fn from(roster: Roster) -> Self {
        Self::Founding(Box::new(roster))
    }
}

impl From<Answer> for Reply {
    fn from(answer: Answer) -> Self {
        Self::Founding(answer)
    }
}

impl From<OtherMembership> for Reply {
    fn from(OtherMembership(membership): OtherMembership) -> Self {
        Self::Membership(membership)
    }
}

/// Implements `From` for each message that has a variant of its own name.
macro_rules! impl_from {
    (requests: $($request:ident),*; replies: $($reply:ident),*) => {
        $(impl From<$request> for PeerRequest {
            fn from(request: $request) -> Self {
                Self::$request(request)
            }
        })*
        $(impl From<$reply> for Reply {
            fn from(reply: $reply) -> Self {
                Self::$reply(reply)
            }
        })*
    };
}
impl_from!(
    requests: Accept, Heartbeat, Probe, Fetch, Forward, TimeoutNow;
    replies: Promise, Nack, Accepted, HeartbeatReply, ProbeReply, FetchReply, ForwardReply
);

impl From<Ack> for Reply {
    fn from(Ack: Ack) -> Self {
        Self::Ack
    }
}
