//! The doors of a node: everything it can be asked, everything it answers and announces.

use bytes::Bytes;
use protocol::{Immediate, NodeId, Responder};
use serde::{Deserialize, Serialize};

use crate::{
    Accept, Accepted, Ballot, Fetch, FetchReply, Forward, ForwardReply, Heartbeat, HeartbeatReply,
    Nack, Prepare, Probe, ProbeReply, Promise, Slot, Value,
};

/// Why a local request was not done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RequestError {
    /// Certainly not done: this node does not lead.
    #[error("this node does not lead")]
    NotLeader(Option<NodeId>),
    /// Certainly not done: too much is waiting already.
    #[error("too much is waiting already: try again later")]
    Busy,
    /// Perhaps done, perhaps not: leadership was lost while it was under way.
    #[error("leadership was lost on the way: it may or may not have happened")]
    Unknown,
    /// Certainly not done: the value, or the number of its slot, is larger than the limit.
    #[error("the value is too large")]
    TooLarge,
    /// Not applied: the request cannot be decoded, or does not fit the mode of this group.
    #[error("the request is not valid for this group")]
    Malformed,
}
impl Immediate for RequestError {
    const SAFE_BECAUSE: &'static str = "nothing was done, or nothing is claimed";
}

/// What became of an instance (door `Instances`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// This value was chosen.
    Decided(Value),
    /// Nothing is known to be chosen here.
    Pending,
    /// Everybody was done with it.
    Forgotten,
}

/// What `status` shows of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// This node.
    pub me: NodeId,
    /// `leader`, `candidate` or `follower`.
    pub role: String,
    /// Its ballot if it leads or campaigns, else the one it follows.
    pub ballot: Ballot,
    /// Whom it believes to lead.
    pub leader: Option<NodeId>,
    /// The highest ballot promised.
    pub promised: Ballot,
    /// Every slot below is known chosen.
    pub committed: Slot,
    /// Every slot below was handed to the layer above.
    pub delivered: Slot,
    /// Every slot below is gone from the log.
    pub floor: Slot,
    /// Slots proposed and not yet chosen.
    pub undecided: u64,
    /// Commands waiting for a slot.
    pub queued: u64,
    /// How far each peer is, as a leader last heard: node and its settled slot.
    pub peers: Vec<(NodeId, Slot)>,
    /// Campaigns this node began in this life.
    pub campaigns: u64,
    /// Batches and commands proposed in this life.
    pub batches: (u64, u64),
}

/// What a node can be asked. What has no form on the wire cannot be asked from outside; it comes
/// last, since the wire counts the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// From peers.
    Prepare(Prepare),
    /// From peers.
    Accept(Accept),
    /// From peers.
    Heartbeat(Heartbeat),
    /// From peers.
    Probe(Probe),
    /// From peers.
    Fetch(Fetch),
    /// From peers.
    Forward(Forward),
    /// Own process, door `Log`: get this command chosen; answered [`LocalReply::Appended`].
    #[serde(skip)]
    Append(Bytes),
    /// The layer above: get this command chosen; its caller comes back in [`Output::Decided`].
    #[serde(skip)]
    Propose(Bytes),
    /// Own process, door `Log`: answered [`LocalReply::ReadReady`] once every command that was
    /// acknowledged anywhere before this was asked has been handed out here.
    #[serde(skip)]
    ReadBarrier,
    /// The layer above: as `ReadBarrier`, but its caller and these bytes come back in
    /// [`Output::ReadReady`].
    #[serde(skip)]
    ReadIndex(Bytes),
    /// Own process, door `Instances`: begin agreement on this value in this slot.
    #[serde(skip)]
    Start(Slot, Bytes),
    /// Own process, door `Instances`: what became of this slot; answered [`LocalReply::Fate`].
    #[serde(skip)]
    Fate(Slot),
    /// Own process, door `Instances`: slots up to and including this one are not needed any more.
    #[serde(skip)]
    Done(Slot),
    /// Own process, door `Instances`: answered [`LocalReply::Bounds`].
    #[serde(skip)]
    Bounds,
    /// The layer above has a durable snapshot of everything below this slot.
    #[serde(skip)]
    Compact(Slot),
    /// The layer above installed a durable snapshot of everything below this slot.
    #[serde(skip)]
    Install(Slot),
    /// Own process: answered [`LocalReply::Status`].
    #[serde(skip)]
    Status,
}

/// What it answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// To `Prepare`.
    Promise(Promise),
    /// To `Prepare`, `Accept` and `Heartbeat`.
    Nack(Nack),
    /// To `Accept`.
    Accepted(Accepted),
    /// To `Heartbeat`.
    HeartbeatReply(HeartbeatReply),
    /// To `Probe`.
    ProbeReply(ProbeReply),
    /// To `Fetch`.
    FetchReply(FetchReply),
    /// To `Forward`.
    ForwardReply(ForwardReply),
    /// To the own process.
    #[serde(skip)]
    LocalReply(LocalReply),
}

/// Answers to the own process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LocalReply {
    /// Chosen in this slot, and so is everything before it.
    Appended(Slot),
    /// Everything below this slot has been handed out.
    ReadReady(Slot),
    /// Not done, and why.
    Error(RequestError),
    /// Begun, joined, or known already.
    Started,
    /// What became of a slot.
    Fate(Fate),
    /// The lowest slot that is not forgotten, and the highest ever heard of.
    Bounds {
        /// One more than the slot that everybody is done with.
        min: Slot,
        /// The highest slot this node has heard of.
        max: Option<Slot>,
    },
    /// How this node is doing.
    Status(Box<Status>),
    /// Noted.
    Ack,
}
impl Immediate for LocalReply {
    const SAFE_BECAUSE: &'static str =
        "what is chosen is durable at a quorum; the rest is a look at memory";
}

/// What a node announces unasked.
#[derive(Debug)]
pub enum Output {
    /// A value is chosen. With door `Log`: in slot order, gapless, each once.
    Decided {
        /// The slot.
        slot: Slot,
        /// Its value, for ever.
        value: Value,
        /// Whose `Propose` it carries, in batch order; ends behind the last one, so it is empty
        /// unless proposed here.
        responders: Vec<Option<Responder>>,
    },
    /// An `ReadIndex` may be answered from what has been handed out so far.
    ReadReady {
        /// Who asked.
        responder: Responder,
        /// What, in the words of the layer above.
        query: Bytes,
    },
    /// This node lacks slots that nobody keeps any more; this peer has a snapshot up to there.
    NeedSnapshot {
        /// Whom to ask.
        from: NodeId,
        /// What its snapshot covers: everything below.
        upto: Slot,
    },
    /// This node follows or leads another ballot now.
    RoleChanged {
        /// The ballot; [`Ballot::NONE`] when nobody is followed.
        ballot: Ballot,
        /// Whether this node leads it.
        is_leader: bool,
        /// Why it came to this.
        reason: RoleChangeReason,
    },
    /// A message was ignored, and why.
    Ignored(Ignored),
}
impl Immediate for Output {
    const SAFE_BECAUSE: &'static str = "what is decided is durable at a quorum; the rest are hints";
}

/// Why a node changed its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleChangeReason {
    /// It won: a quorum promised.
    Elected,
    /// It began a campaign.
    CampaignStarted,
    /// It heard of a higher ballot.
    HigherBallot,
    /// It heard from a leader.
    LeaderDiscovered,
    /// Its campaign came to nothing.
    CampaignFailed,
    /// It led, but cannot reach what was settled before it.
    CatchUpStalled,
}

/// Why a message was ignored: a closed list, each with a golden script.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Ignored {
    /// An answer to a ballot this node no longer campaigns or leads with.
    StaleBallot,
    /// An answer that was counted already.
    Duplicate,
    /// A vote for a slot that is chosen already.
    AlreadyChosen,
    /// An answer to a question nobody remembers.
    Unsolicited,
    /// A value that contradicts a chosen one; whoever sent it is broken.
    Contradiction,
    /// A message from a node that is not a member.
    NotAMember,
    /// A number or a name that no sound node would say.
    Invalid,
}

impl Ignored {
    /// Every reason, so that the scripts can be counted.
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
