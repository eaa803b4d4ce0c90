//! The requests of the local application, and what the core answers and outputs.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use protocol::{Immediate, NodeId, Responder};
use serde::{Deserialize, Serialize};

use crate::{
    ChangeError, Membership, MembershipChange, Slot, Value, agreement::Ballot, founding::Refusal,
};

/// A request of the application to its own node. It has no encoding, so no peer can send one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LocalRequest {
    /// Appends a command to the log. The application gets the responder in [`Output::Decided`] and
    /// replies itself.
    Propose(Bytes),
    /// Waits until every command acknowledged before this request has been delivered on this node.
    /// The application gets the responder and this query in [`Output::ReadReady`] and replies itself.
    ReadIndex(Bytes),
    /// Reports that the application has a durable snapshot of all slots below this one, so the log
    /// may be truncated.
    Compact(Slot),
    /// Reports that the application has no state until its next `Install`, because it is loading a
    /// snapshot. Until then the node votes, but does not deliver, fetch or lead.
    PauseDelivery,
    /// Reports that the application has durably installed a peer's snapshot of all slots below this
    /// one.
    Install(Slot),
    /// Asks the leader to transfer its leadership to this voter. [`Ack`] means that the
    /// attempt has started, and [`Output::RoleChanged`] reports the new leader.
    Transfer(NodeId),
    /// Prepares a shutdown: the node never campaigns again, and a leader transfers its leadership to
    /// the first voter that can take over.
    Resign,
    /// Asks the leader to change the membership. The application gets the responder in
    /// [`Output::Changed`] and replies itself.
    ChangeMembership {
        /// The number of the present membership, so that a repeated request cannot act twice.
        expected: u64,
        /// The change.
        change: MembershipChange,
    },
    /// Makes this member the only voter, after its group has lost a majority for good. Commands may be
    /// lost; see [`Membership::forced`]. Fails with `Malformed` unless the node has a usable state.
    ForceMembership,
    /// Starts agreement on a value in a slot, without waiting for the decision (`Explicit` mode).
    Start(Slot, Bytes),
    /// Declares that the application no longer needs this slot or earlier ones (`Explicit` mode).
    Done(Slot),
}

/// The reply to a [`LocalRequest`] that has succeeded. `Propose`, `ReadIndex` and `ChangeMembership`
/// succeed with an [`Output`] instead, and every request fails with [`Output::Failed`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ack;
impl Immediate for Ack {
    const SAFE_BECAUSE: &'static str = "it makes no claim about durable state";
}

/// The reason a local request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RequestError {
    /// Not applied: this node is not the leader. Contains the leader, if it knows one.
    ///
    /// If `None` persists, the node reaches no majority, or the first start of its group still waits
    /// for the members in [`Status::waiting_for`](super::Status::waiting_for).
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
    /// Only other services that share this type report this. A [`Node`](crate::Node)
    /// whose disk is full stops with [`Error::Storage`](crate::Error::Storage).
    #[error("not applied: {0} is out of space")]
    NoSpace(NodeId),
    /// Not applied: the leader has refused a change of the membership.
    #[error("not applied: {0}")]
    Refused(ChangeError),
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fate {
    /// This value was chosen.
    Decided(Bytes),
    /// This node knows of no chosen value.
    Pending,
    /// All members are done with the slot, and its value was discarded.
    Forgotten,
}

/// A notification from a node to the application.
#[derive(Debug)]
pub enum Output {
    /// A value was chosen. In `Append` mode, slots are output in order, without gaps. A slot is
    /// output again only after a restart.
    Decided {
        /// The slot.
        slot: Slot,
        /// The chosen value.
        value: Value,
        /// The responder of each command in the batch. Empty unless this node has proposed it.
        responders: Vec<Responder>,
    },
    /// A `ReadIndex` request can now be answered from the values delivered so far.
    ReadReady {
        /// The responder of the request.
        responder: Responder,
        /// The query, unchanged.
        query: Bytes,
    },
    /// A `ChangeMembership` request is complete: a majority of the new voters has it durably.
    Changed {
        /// The responder of the request.
        responder: Responder,
        /// The new membership.
        membership: Arc<Membership>,
    },
    /// A [`LocalRequest`] has failed.
    Failed {
        /// The responder of the request.
        responder: Responder,
        /// The reason.
        error: RequestError,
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
    /// This node has no working leader, for a new reason. For diagnostics only.
    NoLeader(NoLeader),
    /// This node is in contact with this leader, after a `NoLeader`. For diagnostics only.
    LeaderReached(NodeId),
    /// This node has started with a membership, or has adopted a newer one.
    Membership {
        /// The membership.
        membership: Arc<Membership>,
        /// Where to reach each member; see [`Config::addresses`](crate::Config::addresses).
        addresses: BTreeMap<NodeId, String>,
    },
    /// This node was removed, and its group no longer needs it. It outputs this again after a restart,
    /// if the voters can still reach it.
    Removed,
    /// Like `Removed`, but the group was [forced](LocalRequest::ForceMembership) to go on without this
    /// node, which may have commands that the group has lost.
    LeftBehind,
    /// This node has no membership, and cannot get one.
    Refused(Refusal),
    /// This node cannot found its group while a peer is configured differently.
    FounderDiffers {
        /// The peer.
        peer: NodeId,
        /// The difference, as a clause that begins with "it".
        reason: String,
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
    /// The node became a candidate, because it found no leader.
    CampaignStarted,
    /// The node became a candidate, because its leader transferred the leadership to it.
    TakingOver,
    /// A leader or candidate saw a higher ballot.
    HigherBallot,
    /// A leader or candidate learned of a membership that it had not chosen, or that removes it.
    NewerMembership,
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
    /// Like `Transferred`, but the leader's application was [behind](super::Paxos::set_behind).
    FellBehind,
}

/// The reason why a node has no working leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoLeader {
    /// The connection to the node that it followed has broken.
    Disconnected(NodeId),
    /// The node that it followed has not answered for an election timeout.
    Silent(NodeId),
    /// The node that it followed answers, but not as a healthy leader.
    Unhealthy(NodeId),
    /// The leader answers this node's calls, but its own calls do not arrive.
    NotCalled {
        /// The leader.
        leader: NodeId,
        /// This node's address in the membership. Empty if the group has no addresses.
        address: String,
    },
    /// No election is possible without one of these voters, which do not answer.
    NoQuorum(Vec<NodeId>),
    /// This node's disk is stalled, so it does not look for a leader.
    DiskStalled,
}

/// The reason a message was ignored. A golden script shows each variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Ignored {
    /// The reply is for a ballot that this node no longer uses.
    StaleBallot,
    /// The promise answers a `Prepare` that was already answered or sent again.
    Duplicate,
    /// The reply matches no pending call, or the `Forward` is not valid for this group.
    Unsolicited,
    /// The sender or this node is not a member of the group.
    NotAMember,
    /// A number or size is out of range, or the ballot does not belong to the sender.
    Invalid,
}

impl Ignored {
    /// All variants, so that a test can check that each has an example.
    pub const ALL: [Self; 5] =
        [Self::StaleBallot, Self::Duplicate, Self::Unsolicited, Self::NotAMember, Self::Invalid];
}
