//! Requests, replies, outputs and log records, and the validation of messages from peers.
//!
//! A message that implements [`Immediate`] may be sent before the node's records are durable.
//! [`Promise`], [`Accepted`] and [`Nack`] must never implement it: they report a promise or vote
//! that a crash could otherwise undo.
//!
//! The enums have `repr(u64)` because they are moved often, and aligned copies are faster.

#![deny(clippy::disallowed_methods)]

use std::time::Duration;

use bytes::Bytes;
use protocol::{Immediate, NodeId, Responder, Time};
use serde::{Deserialize, Serialize};

use super::KnownVote;
use crate::{Ballot, Slot, core::Value};

/// A request to a node, from a peer or from the local application.
///
/// Local requests cannot be serialized, so a peer cannot send them. They must stay last, because
/// the wire format numbers variants by position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[repr(u64)]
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
    /// The value of a `Start` request, passed from a follower to the leader.
    Forward(Forward),
    /// A transfer of leadership, from the former leader. The reply is a [`ProbeReply`].
    TimeoutNow(TimeoutNow),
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
    /// Declares that the application no longer needs this slot or earlier ones (`Explicit` mode).
    #[serde(skip)]
    Done(Slot),
    /// Reports that the application has a durable snapshot of all slots below this one, so the log
    /// may be truncated.
    #[serde(skip)]
    Compact(Slot),
    /// Reports that the application has no state until its next `Install`, because it is loading a
    /// snapshot. Until then the node votes, but does not deliver, fetch or lead.
    #[serde(skip)]
    PauseDelivery,
    /// Reports that the application has durably installed a peer's snapshot of all slots below this
    /// one.
    #[serde(skip)]
    Install(Slot),
    /// Asks the leader to transfer its leadership to this member. [`LocalReply::Ack`] means that the
    /// attempt has started, and [`Output::RoleChanged`] reports the new leader.
    #[serde(skip)]
    Transfer(NodeId),
    /// Looks up the node's state. The reply is [`LocalReply::Status`].
    #[serde(skip)]
    Status,
}

/// The reply to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[repr(u64)]
pub enum Reply {
    /// Phase 1b: the reply to `Prepare`.
    Promise(Promise),
    /// The rejection of a `Prepare`, `Accept` or `Heartbeat`.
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
    /// The reply to a local request.
    #[serde(skip)]
    LocalReply(LocalReply),
}

/// The reply to a request from the local application.
#[derive(Clone, Debug, PartialEq, Eq)]
#[repr(u64)]
pub enum LocalReply {
    /// The command was committed in this slot.
    Appended(Slot),
    /// The read may proceed. All slots below this one have been delivered.
    ReadReady(Slot),
    /// The request failed.
    Error(RequestError),
    /// Agreement on the slot has started, or was already in progress or complete.
    Started,
    /// The node's state.
    Status(Box<Status>),
    /// A `Done`, `Compact`, `PauseDelivery`, `Install` or `Transfer` request was processed.
    Ack,
}
impl Immediate for LocalReply {
    const SAFE_BECAUSE: &'static str =
        "chosen values are durable on a quorum; other replies claim no durability";
}

/// The reason a local request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RequestError {
    /// Not applied: this node is not the leader. Contains the leader, if it knows one.
    ///
    /// If `None` persists, the node reaches no majority, or the first start of its group still waits
    /// for the members in [`status().waiting_for`](crate::NodeStatus::waiting_for).
    #[error("not applied: {}", describe_leader(*.0))]
    NotLeader(Option<NodeId>),
    /// Not applied: the request queue is full.
    #[error("not applied: too many requests are pending; retry later")]
    Busy,
    /// Outcome unknown: the leader changed or the request timed out after the command was proposed,
    /// so it may still be committed.
    #[error("outcome unknown: the leader changed or timed out; the command may still be applied")]
    OutcomeUnknown,
    /// Not applied: the value or the slot number exceeds its limit.
    #[error("not applied: the value is too large")]
    TooLarge,
    /// Not applied: the request cannot be decoded, or does not fit the mode of this group.
    #[error("not applied: the request is not valid for this group")]
    Malformed,
    /// Not applied: the given node has no space to store the command.
    ///
    /// Only services that share this type, such as `paxosrsm`, report this. A [`Node`](crate::Node)
    /// whose disk is full stops with [`Error::Storage`](crate::Error::Storage).
    #[error("not applied: {0} is out of space")]
    NoSpace(NodeId),
}
impl Immediate for RequestError {
    const SAFE_BECAUSE: &'static str = "an error makes no claim about durable state";
}

fn describe_leader(leader: Option<NodeId>) -> String {
    match leader {
        Some(leader) => format!("this node is not the leader; retry at {leader}"),
        None => "no leader is known; retry, and check that the other nodes are up".to_owned(),
    }
}

/// The state of an instance on one node, in `Explicit` mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// This value was chosen.
    Decided(Bytes),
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
    /// The last known leader, unless calls between it and this node fail in either direction.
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
    /// The nodes that vote in this group, in ascending order.
    pub voters: Vec<NodeId>,
    /// On a leader, the end of each peer's committed prefix.
    pub peers: Vec<(NodeId, Slot)>,
    /// The number of campaigns since startup.
    pub campaigns: u64,
    /// The numbers of batches and commands proposed since startup.
    pub batches: (u64, u64),
    /// The number of reads since startup that a leader lease has confirmed.
    pub lease_reads: u64,
}

/// A notification from a node to the application.
#[derive(Debug)]
#[repr(u64)]
pub enum Output {
    /// A value was chosen. In `Append` mode, slots are output in order, without gaps. A slot is
    /// output again only after a restart.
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
    /// A peer knows of a vote that this node's log lacks, so the log is an older copy. The node takes
    /// no further part in its group, and outputs this again after each restart.
    VotesLost,
    /// A peer sent a value that conflicts with a chosen value, or with a vote at the same ballot. A
    /// node has lost votes unnoticed, and the replicas may have diverged. This node keeps its value.
    Contradiction {
        /// The slot with two values.
        slot: Slot,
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
    /// The campaign timed out, or there were too many gaps to fill.
    CampaignFailed,
    /// The node has stopped; see [`Output::VotesLost`].
    VotesLost,
    /// A leader could not fetch the slots committed before its election, or is loading a snapshot.
    CatchUpStalled,
    /// A leader had no replies from a majority for two election timeouts.
    QuorumLost,
    /// A leader stepped down to transfer its leadership.
    Transferred,
}

/// The reason a message was ignored. Each variant has an example in `tests/scripts`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Ignored {
    /// The reply is for a ballot that this node no longer uses.
    StaleBallot,
    /// The reply was already counted.
    Duplicate,
    /// The reply matches no pending call, or the `Forward` is not valid for this group.
    Unsolicited,
    /// The sender is not a member of the group.
    NotAMember,
    /// A number or size is out of range, or the ballot does not belong to the sender.
    Invalid,
}

impl Ignored {
    /// All variants, so that a test can check that each has an example.
    pub const ALL: [Self; 5] =
        [Self::StaleBallot, Self::Duplicate, Self::Unsolicited, Self::NotAMember, Self::Invalid];
}

macro_rules! impl_from_message {
    ($($enum_name:ident :: $variant:ident),* $(,)?) => {
        $(impl From<$variant> for $enum_name {
            fn from(message: $variant) -> Self {
                Self::$variant(message)
            }
        })*
    };
}
impl_from_message!(
    Request::Prepare,
    Request::Accept,
    Request::Heartbeat,
    Request::Probe,
    Request::Fetch,
    Request::Forward,
    Request::TimeoutNow,
    Reply::Promise,
    Reply::Nack,
    Reply::Accepted,
    Reply::HeartbeatReply,
    Reply::ProbeReply,
    Reply::FetchReply,
    Reply::ForwardReply,
    Reply::LocalReply,
);

/// Phase 1a: asks an acceptor to reject lower ballots in all slots and to report its votes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepare {
    /// The candidate's ballot. Its own promise is durable before this is sent.
    pub ballot: Ballot,
    /// The first slot to report. The promise still covers all slots.
    pub from: Slot,
    /// A ballot whose leader has given up its lease, as its [`TimeoutNow`] told the candidate.
    pub released: Option<Ballot>,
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

/// An acceptor's latest vote in one slot, as reported in a [`Promise`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedValue {
    /// The slot.
    pub slot: Slot,
    /// The ballot of the vote.
    pub ballot: Ballot,
    /// The value voted for, or the chosen value.
    pub value: Value,
    /// Whether the acceptor knows that this value is chosen.
    pub is_chosen: bool,
}

/// Phase 1b: a durable promise, with one page of the acceptor's votes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promise {
    /// The ballot promised.
    pub ballot: Ballot,
    /// The end of the acceptor's committed prefix. The candidate must not propose below it.
    pub committed: Slot,
    /// The votes in slot order, starting at the requested slot or at `committed`, whichever is
    /// higher.
    pub accepted: Vec<AcceptedValue>,
    /// The first slot of the next page, or `None` on the last page.
    pub next_page: Option<Slot>,
}

/// The slots that were chosen at a leader's own ballot. It plays the role of Raft's commit index.
///
/// In `Explicit` mode it also covers the slots that promises reported as chosen. The leader
/// proposes nothing in those slots, so no node has a vote there at the leader's ballot. A node that
/// does not know the chosen value fetches it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watermark {
    /// Earlier slots are committed, but possibly at other ballots. A node that lacks them must
    /// fetch their values.
    pub start: Slot,
    /// All slots in `start..end` were chosen at this leader's ballot.
    pub end: Slot,
    /// Further half-open ranges chosen at this ballot, in `Explicit` mode. At most [`MAX_RANGES`].
    pub ranges: Box<[(Slot, Slot)]>,
}

/// The maximum number of ranges in one [`Watermark`].
pub const MAX_RANGES: usize = 128;

/// Phase 2a: asks an acceptor to vote for `value` in `slot`.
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

/// Phase 2b: a durable vote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accepted {
    /// The ballot of the proposal.
    pub ballot: Ballot,
    /// The slot of the proposal.
    pub slot: Slot,
    /// The end of the acceptor's committed prefix.
    pub committed: Slot,
}

/// A rejection. The acceptor has promised a higher ballot, the slot is already decided, a lease
/// forbids a promise, or the acceptor must first catch up or hear from its peers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nack {
    /// The highest ballot promised.
    pub promised: Ballot,
    /// The end of the acceptor's committed prefix.
    pub committed: Slot,
    /// The requested slot and its chosen value, if known.
    pub chosen: Option<(Slot, Value)>,
}

/// A leader's periodic message, which announces chosen slots and confirms its leadership for reads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The leader's ballot.
    pub ballot: Ballot,
    /// The slots chosen so far.
    pub watermark: Watermark,
    /// The read sequence number, which never decreases within a ballot. Replies confirm the reads
    /// of this round and earlier ones.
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
    /// The sender's priority, or `None` if it could not take over as the leader now.
    pub priority: Option<u8>,
    /// The end of the sender's committed prefix.
    pub committed: Slot,
    /// Whether the sender's disk completes its syncs in time, and it can take further votes.
    pub is_disk_healthy: bool,
    /// The first slot that each member still needs, as far as the sender knows.
    pub done: Vec<(NodeId, Slot)>,
}
impl Immediate for HeartbeatReply {
    const SAFE_BECAUSE: &'static str =
        "it reports the absence of a higher promise, and a restarted node waits out its leases";
}

/// Asks a peer whether it knows a healthy leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// Whether this is a pre-vote rather than a follower's periodic check of its leader. The reply
    /// is the same; the flag only labels the probe in traces.
    pub is_pre_vote: bool,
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
    /// Whether the sender is a candidate with a healthy disk.
    pub is_campaigning: bool,
    /// The latest votes that the sender knows of. The receiver checks that it still has its own.
    pub votes: Vec<KnownVote>,
}
impl Immediate for ProbeReply {
    const SAFE_BECAUSE: &'static str =
        "its votes are already durable, and the rest only affects when elections start";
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

/// A record in an acceptor's log. Ballots never decrease along the log, so on replay the last
/// record of a slot wins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// A promise to reject lower ballots (phase 1b).
    Promised {
        /// The ballot promised.
        ballot: Ballot,
    },
    /// A vote (phase 2b). It also counts as a promise of its ballot.
    Accepted {
        /// The ballot of the proposal.
        ballot: Ballot,
        /// The slot of the proposal.
        slot: Slot,
        /// The value voted for.
        value: Value,
        /// The end of the committed prefix at the time of the vote. After a restart, the node need
        /// not fetch those slots.
        committed: Slot,
    },
    /// A chosen value that this node did not vote for. Losing this record in a crash is harmless.
    Learned {
        /// The slot.
        slot: Slot,
        /// The chosen value.
        value: Value,
    },
    /// Written before the log is truncated. Replaces all earlier records except those of slots from
    /// `floor` on.
    Checkpoint {
        /// The highest ballot promised.
        promised: Ballot,
        /// The first retained slot. Earlier ones are in a snapshot, or all members are done with
        /// them.
        floor: Slot,
        /// The end of the committed prefix.
        committed: Slot,
    },
    /// Written before the node grants its first leader lease, and after each `Checkpoint`.
    Lease {
        /// The longest time that a grant lasts. After a restart, the node promises nothing this long.
        length: Duration,
    },
    /// This log is an older copy and must not be used to vote; see [`Output::VotesLost`].
    VotesLost,
    /// The latest known vote of each member. Written once a second if it has changed, and after each
    /// `Checkpoint`.
    KnownVotes(Vec<KnownVote>),
}

/// The maximum size of an encoded record, in bytes.
pub const MAX_RECORD: u64 = 4 << 20;

/// The highest valid round. At one campaign per microsecond, it is reached after nine years.
pub(crate) const MAX_ROUND: u64 = 1 << 48;

/// The maximum number of bytes that a record adds to its value.
const MAX_RECORD_OVERHEAD: u64 = 4096;

fn is_valid_ballot(ballot: Ballot) -> bool {
    ballot.round <= MAX_ROUND
}

fn is_valid_slot(slot: Slot) -> bool {
    slot <= Slot::MAX
}

/// A range excludes its end, which can therefore be one past the highest slot.
fn is_valid_bound(bound: Slot) -> bool {
    bound <= Slot::MAX.next()
}

fn is_valid_value(value: &Value) -> bool {
    value.len() as u64 <= MAX_RECORD - MAX_RECORD_OVERHEAD
}

#[inline(always)]
fn is_valid_watermark(watermark: &Watermark) -> bool {
    let Watermark { start, end, ranges } = watermark;
    is_valid_bound(*start)
        && is_valid_bound(*end)
        && ranges.len() <= MAX_RANGES
        && ranges.iter().all(|(first, end)| is_valid_bound(*first) && is_valid_bound(*end))
}

fn is_valid_known(votes: &[KnownVote]) -> bool {
    votes.iter().all(|vote| is_valid_ballot(vote.ballot) && is_valid_slot(vote.slot))
}

fn is_valid_done(done: &[(NodeId, Slot)]) -> bool {
    done.iter().all(|(_, upto)| is_valid_bound(*upto))
}

/// Checks that all numbers and sizes in `request` are in range, and that its ballot belongs to
/// `sender`.
///
/// Nodes are assumed not to be Byzantine, but a huge slot or round would overflow when incremented,
/// and a node that used another node's ballot could propose a second value with it.
#[inline(always)]
pub(crate) fn validate_request(sender: Option<NodeId>, request: &Request) -> Result<(), Ignored> {
    let is_senders_ballot = |ballot: Ballot| sender == Some(ballot.node) && is_valid_ballot(ballot);
    let is_valid = match request {
        Request::Prepare(prepare) => {
            is_senders_ballot(prepare.ballot) && is_valid_bound(prepare.from)
        }
        Request::Accept(accept) => {
            is_senders_ballot(accept.ballot)
                && is_valid_slot(accept.slot)
                && is_valid_value(&accept.value)
                && is_valid_watermark(&accept.watermark)
        }
        Request::Heartbeat(heartbeat) => {
            is_senders_ballot(heartbeat.ballot)
                && is_valid_watermark(&heartbeat.watermark)
                && is_valid_done(&heartbeat.done)
        }
        Request::TimeoutNow(request) => is_senders_ballot(request.ballot),
        Request::Probe(probe) => is_valid_known(&probe.votes),
        Request::Forward(forward) => is_valid_slot(forward.slot) && is_valid_value(&forward.value),
        _ => true,
    };
    if is_valid { Ok(()) } else { Err(Ignored::Invalid) }
}

/// Checks that all numbers and sizes in `reply` are in range.
#[inline(always)]
pub(crate) fn validate_reply(reply: &Reply) -> Result<(), Ignored> {
    let is_valid = match reply {
        Reply::Promise(Promise { ballot, committed, accepted, next_page }) => {
            let is_valid_vote = |vote: &AcceptedValue| {
                is_valid_slot(vote.slot)
                    && is_valid_ballot(vote.ballot)
                    && is_valid_value(&vote.value)
            };
            is_valid_ballot(*ballot)
                && is_valid_bound(*committed)
                && next_page.is_none_or(is_valid_bound)
                && accepted.iter().all(is_valid_vote)
        }
        Reply::Nack(Nack { promised, committed, chosen }) => {
            is_valid_ballot(*promised)
                && is_valid_bound(*committed)
                && chosen
                    .as_ref()
                    .is_none_or(|(slot, chosen)| is_valid_slot(*slot) && is_valid_value(chosen))
        }
        Reply::Accepted(accepted) => {
            is_valid_ballot(accepted.ballot)
                && is_valid_slot(accepted.slot)
                && is_valid_bound(accepted.committed)
        }
        Reply::HeartbeatReply(reply) => {
            is_valid_bound(reply.committed) && is_valid_done(&reply.done)
        }
        Reply::ProbeReply(reply) => {
            is_valid_ballot(reply.ballot)
                && reply.healthy_leader.is_none_or(is_valid_ballot)
                && is_valid_bound(reply.committed)
                && is_valid_bound(reply.floor)
                && is_valid_known(&reply.votes)
        }
        Reply::FetchReply(FetchReply { chosen, committed, floor, snapshot }) => {
            is_valid_bound(*committed)
                && is_valid_bound(*floor)
                && snapshot.is_none_or(is_valid_bound)
                && chosen
                    .iter()
                    .all(|(slot, chosen)| is_valid_slot(*slot) && is_valid_value(chosen))
        }
        Reply::ForwardReply(ForwardReply::Chosen(slot, chosen)) => {
            is_valid_slot(*slot) && is_valid_value(chosen)
        }
        Reply::ForwardReply(ForwardReply::Forgotten(upto)) => is_valid_bound(*upto),
        Reply::ForwardReply(ForwardReply::NotLeader(_)) | Reply::LocalReply(_) => true,
    };
    if is_valid { Ok(()) } else { Err(Ignored::Invalid) }
}
