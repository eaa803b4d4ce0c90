//! What nodes ask each other, and what they answer.
//!
//! Beside each word that may overtake the disk stands why ([`Immediate`]). `Promise`, `Accepted` and
//! `Nack` must never be among them: the first two are votes, and a nack reveals a promise.

use protocol::{Immediate, NodeId};
use serde::{Deserialize, Serialize};

use crate::{Ballot, Slot, Value};

/// Phase 1a (PMS 2.2): promise to accept nothing below `ballot`, in any slot, and report what was
/// accepted from `from` on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepare {
    /// The candidate's ballot. Its own promise is durable before this is sent.
    pub ballot: Ballot,
    /// Report from here. The promise covers every slot all the same.
    pub from: Slot,
}

/// One slot in a promise.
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

/// Phase 1b (PMS 2.2): the promise, and what was accepted before it. Large reports come in pages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promise {
    /// The ballot promised.
    pub ballot: Ballot,
    /// Every slot below is settled for this acceptor: a candidate must not propose there.
    pub committed: Slot,
    /// What was accepted, in slot order, from the asked slot or `committed` on.
    pub accepted: Vec<AcceptedValue>,
    /// Where the next page starts, if this is not the last.
    pub next_page: Option<Slot>,
}

/// What a leader says is chosen. Built only from its own tallies at its own ballot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watermark {
    /// Everything below is settled somewhere; who lacks it must fetch it by value.
    pub start: Slot,
    /// Everything in `start..end` was chosen at this leader's ballot.
    pub end: Slot,
    /// Further runs chosen at this ballot above `end`, as first and end; at most [`MAX_RANGES`].
    pub ranges: Vec<(Slot, Slot)>,
}

/// Most runs above the watermark in one message.
pub const MAX_RANGES: usize = 128;

/// Phase 2a (PMS 2.2): vote for `value` in `slot`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accept {
    /// The leader's ballot.
    pub ballot: Ballot,
    /// The slot.
    pub slot: Slot,
    /// The only value this ballot will ever propose there.
    pub value: Value,
    /// What is chosen so far, riding along.
    pub watermark: Watermark,
}
impl Immediate for Accept {
    const SAFE_BECAUSE: &'static str =
        "the leader's own vote waits in its own log; proposing needs no vote";
}

/// Phase 2b (PMS 2.2): a durable vote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accepted {
    /// The ballot voted in.
    pub ballot: Ballot,
    /// The slot voted on.
    pub slot: Slot,
    /// Every slot below is settled for this acceptor.
    pub committed: Slot,
}

/// No: a higher ballot was promised, or the slot is settled here.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nack {
    /// The highest ballot promised.
    pub promised: Ballot,
    /// Every slot below is settled for this acceptor.
    pub committed: Slot,
    /// The outcome of the slot that was asked about, if it is known.
    pub chosen: Option<(Slot, Value)>,
}

/// A leader's sign of life: what is chosen, and the number of its latest leadership check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The leader's ballot.
    pub ballot: Ballot,
    /// What is chosen so far.
    pub watermark: Watermark,
    /// A number that only rises within one ballot: its echo confirms reads that came before it.
    pub read_seq: u64,
    /// What each node is done with (door `Instances`).
    pub done: Vec<(NodeId, Slot)>,
}
impl Immediate for Heartbeat {
    const SAFE_BECAUSE: &'static str =
        "a watermark rests on a quorum of votes that are durable already";
}

/// The echo of a heartbeat: nothing higher was promised here when it came.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatReply {
    /// The ballot of the heartbeat.
    pub ballot: Ballot,
    /// Its number.
    pub read_seq: u64,
    /// Every slot below is settled for this node.
    pub committed: Slot,
    /// Whether this node's disk keeps up.
    pub is_disk_healthy: bool,
    /// What each node is done with, as far as this node knows.
    pub done: Vec<(NodeId, Slot)>,
}
impl Immediate for HeartbeatReply {
    const SAFE_BECAUSE: &'static str = "it denies a higher promise; no crash can make that untrue";
}

/// Are you there, and is all well with the leader? Raises no ballot, changes no state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// Whether the asker is about to campaign and asks everybody first.
    pub is_pre_vote: bool,
}
impl Immediate for Probe {
    const SAFE_BECAUSE: &'static str = "it only asks";
}

/// The answer to a probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeReply {
    /// The highest ballot seen.
    pub ballot: Ballot,
    /// The ballot of the leader that this node is content with: its own if it leads and is
    /// healthy, else one whose owner answered it lately and called itself healthy.
    pub healthy_leader: Option<Ballot>,
    /// Every slot below is settled for this node.
    pub committed: Slot,
}
impl Immediate for ProbeReply {
    const SAFE_BECAUSE: &'static str = "contentment is a hint; elections are safe whatever it says";
}

/// Tell me what is chosen from here on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fetch {
    /// Everything chosen from this slot on, as far as one page goes.
    pub from: Slot,
}
impl Immediate for Fetch {
    const SAFE_BECAUSE: &'static str = "it only asks";
}

/// Chosen values, by value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchReply {
    /// Chosen slots in order, one page of them.
    pub chosen: Vec<(Slot, Value)>,
    /// Everything below is settled here.
    pub committed: Slot,
    /// Nothing below can be had by entries.
    pub floor: Slot,
    /// The snapshot that replaces it.
    pub snapshot: Option<Slot>,
}
impl Immediate for FetchReply {
    const SAFE_BECAUSE: &'static str = "chosen values rest on a quorum of durable votes";
}

/// Please get this value chosen, or tell me what was.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forward {
    /// The slot its starter named.
    pub slot: Slot,
    /// The value it started.
    pub value: Value,
}
impl Immediate for Forward {
    const SAFE_BECAUSE: &'static str = "it hands on what a caller said";
}

/// The answer to a forward.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwardReply {
    /// This is chosen there.
    Chosen(Slot, Value),
    /// Everything below this slot was forgotten by everybody.
    Forgotten(Slot),
    /// This node does not lead; perhaps that one does.
    NotLeader(Option<NodeId>),
}
impl Immediate for ForwardReply {
    const SAFE_BECAUSE: &'static str =
        "an outcome rests on a quorum of durable votes; a redirect on nothing";
}
