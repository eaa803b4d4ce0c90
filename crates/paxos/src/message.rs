//! Messages between peers, requests and outputs for the application, and log records.
//!
//! A message that implements [`Immediate`] may be sent before the node's records are durable.
//! [`Promise`], [`Accepted`] and [`Nack`] must never implement it: they report a promise or vote
//! that a crash could otherwise undo.

use protocol::{Immediate, NodeId};
use serde::{Deserialize, Serialize};

use crate::{Ballot, Slot, Value};

/// Phase 1a: asks an acceptor to reject lower ballots in all slots and to report its votes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepare {
    /// The candidate's ballot. Its own promise is durable before this is sent.
    pub ballot: Ballot,
    /// The first slot to report. The promise still covers all slots.
    pub from: Slot,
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
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watermark {
    /// Earlier slots are committed, but possibly at other ballots. A node that lacks them must
    /// fetch their values.
    pub start: Slot,
    /// All slots in `start..end` were chosen at this leader's ballot.
    pub end: Slot,
    /// Further half-open ranges chosen at this ballot, in `Explicit` mode. At most [`MAX_RANGES`].
    pub ranges: Vec<(Slot, Slot)>,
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

/// A rejection: the acceptor has promised a higher ballot, or the slot is already decided.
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The leader's ballot.
    pub ballot: Ballot,
    /// The slots chosen so far.
    pub watermark: Watermark,
    /// The read sequence number, which never decreases within a ballot. Replies confirm the reads
    /// of this round and earlier ones.
    pub read_seq: u64,
    /// The first slot that each member still needs (`Explicit` mode).
    pub done: Vec<(NodeId, Slot)>,
}
impl Immediate for Heartbeat {
    const SAFE_BECAUSE: &'static str = "a watermark is based on votes that are already durable";
}

/// Confirms that the sender had promised no higher ballot when the [`Heartbeat`] arrived.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatReply {
    /// The ballot of the heartbeat.
    pub ballot: Ballot,
    /// The read sequence number of the heartbeat.
    pub read_seq: u64,
    /// The end of the sender's committed prefix.
    pub committed: Slot,
    /// Whether the sender's disk completes its syncs in time.
    pub is_disk_healthy: bool,
    /// The first slot that each member still needs, as far as the sender knows.
    pub done: Vec<(NodeId, Slot)>,
}
impl Immediate for HeartbeatReply {
    const SAFE_BECAUSE: &'static str =
        "it reports the absence of a higher promise, which a crash cannot change";
}

/// Asks a peer whether it knows a healthy leader. Changes no state on the peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// Whether this is a pre-vote rather than a follower's periodic check of its leader.
    pub is_pre_vote: bool,
}
impl Immediate for Probe {
    const SAFE_BECAUSE: &'static str = "the request carries no state";
}

/// The reply to a [`Probe`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeReply {
    /// The highest ballot that the sender has promised.
    pub ballot: Ballot,
    /// The leader's ballot, if the sender is a healthy leader or has recently probed one.
    pub healthy_leader: Option<Ballot>,
    /// The end of the sender's committed prefix.
    pub committed: Slot,
}
impl Immediate for ProbeReply {
    const SAFE_BECAUSE: &'static str = "it only affects when elections start, not their safety";
}

/// Requests one page of chosen values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fetch {
    /// The first slot requested.
    pub from: Slot,
}
impl Immediate for Fetch {
    const SAFE_BECAUSE: &'static str = "the request carries no state";
}

/// The reply to a [`Fetch`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchReply {
    /// One page of chosen values, in slot order.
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
