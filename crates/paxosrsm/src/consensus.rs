//! The interface between a replica and its consensus protocol, such as Multi-Paxos or Raft.
//!
//! [`Consensus`] is the I/O-free core that orders commands. To run one in a server, also implement
//! [`ConsensusEngine`](crate::ConsensusEngine).

use std::{collections::BTreeMap, fmt, sync::Arc};

use bytes::Bytes;
use protocol::{Core, Effects, Immediate, NodeId, Responder, Time};
use serde::{Deserialize, Serialize};

pub use paxos::{
    ChangeError, Member, Membership, MembershipChange, PeerHealth, RequestError, Slot, founding,
};
pub use tracing::Level;

/// A core that orders commands in a replicated log. An *entry* of that log holds any number of
/// commands, and has a [`Slot`] as its index. The first index is 0.
///
/// The replica calls the methods below, and the core answers with [`Output`]s, in the same step or a
/// later one. The requests, replies and records of its [`Core`] are the implementation's own: the
/// replica only carries and stores them.
///
/// # Contract
///
/// Synod's repository has a suite for these rules, `check_consensus`.
///
/// - **Agreement.** All members output the same commands at an index, also after crashes.
/// - **Order.** A core outputs entries without gaps, each once, from the index at which it was
///   recovered or to which it has installed a snapshot.
/// - **Validity.** A command is committed at most once for each proposal, and never after an error
///   other than [`RequestError::OutcomeUnknown`].
/// - **Linearizable reads.** A read is ready only after the core has output every entry that any
///   member had output when the read began. That includes followers, which answer reads too.
/// - **Progress.** While a majority is up and connected, it elects a leader and commits. Every
///   connected member catches up.
/// - **Membership.** A core outputs its [`Membership`] before any entry. A new group gets its first
///   one from [`founding`], which also keeps a node from voting after it has lost its log.
///
/// Set `Core::Output` to [`Output`], and emit it with [`Effects::output_immediately`]. A core with
/// outputs of its own converts them instead, and the replica drops those that do not convert.
pub trait Consensus: Core<Output: TryInto<Output>> {
    /// Whether at most one member leads in each [`Status::term`], as in Raft. In Paxos, the ballots of
    /// two leaders can have the same round.
    const HAS_UNIQUE_TERMS: bool = true;

    /// Appends `command` to the log. Returns `responder` in [`Output::Committed`] or
    /// [`Output::Failed`].
    ///
    /// Commands of up to [`MAX_COMMAND_BYTES`] must fit. Proposals that arrive together can share an
    /// entry: queue them, and set a deadline in the past. Pending proposals may commit in any order.
    fn propose(&mut self, now: Time, command: Bytes, responder: Responder, fx: &mut Effects<Self>);

    /// Starts a linearizable read. Returns `query` and `responder` in [`Output::ReadReady`], or
    /// `responder` in [`Output::Failed`].
    fn read(&mut self, now: Time, query: Bytes, responder: Responder, fx: &mut Effects<Self>);

    /// Reports a durable snapshot of all entries below `upto`. The core truncates its log, and refers
    /// peers that need these entries to that snapshot.
    ///
    /// In a group of one, `upto` is the snapshot before the latest. The core must keep its log from
    /// there, also across a restart, because no peer can replace a damaged snapshot.
    fn compact(&mut self, upto: Slot, fx: &mut Effects<Self>);

    /// Reports that the replica has dropped its state to load a peer's snapshot. Until
    /// [`install`](Self::install), which always follows, the core must output no entries. It should
    /// not lead meanwhile.
    fn pause(&mut self);

    /// Reports that the replica's state is now a durable snapshot of all entries below `upto`. The
    /// next entry to output is `upto`.
    fn install(&mut self, upto: Slot, fx: &mut Effects<Self>);

    /// Returns the member to which the replica forwards requests. It may be out of date.
    fn leader(&self) -> Option<NodeId>;

    /// Returns a summary for monitoring.
    fn status(&self) -> Status;

    /// Returns the newest membership that this member knows, once it has one.
    fn membership(&self) -> Option<&Arc<Membership>>;

    /// Asks this leader to change the membership with the number `expected`. Returns `responder` in
    /// [`Output::Changed`] or [`Output::Failed`]. A core with fixed members returns it at once instead,
    /// as the default does.
    fn change_membership(
        &mut self,
        _now: Time,
        _expected: u64,
        _change: &MembershipChange,
        responder: Responder,
        _fx: &mut Effects<Self>,
    ) -> Option<Responder> {
        Some(responder)
    }

    /// Returns the [leader](Self::leader), unless this member has lost contact with it.
    fn reachable_leader(&self) -> Option<NodeId> {
        self.leader()
    }

    /// Reports, before each step, whether the replica needs long to apply the entries that were output.
    /// Meanwhile the core should prefer another member as the leader.
    fn set_behind(&mut self, _is_behind: bool) {}

    /// Prepares a shutdown: the core should hand over its leadership, and not lead again.
    fn resign(&mut self, _now: Time) {}

    /// Asks a leader to hand its leadership to the voter `to`. The core may ignore this.
    fn transfer_leadership(&mut self, _now: Time, _to: NodeId) {}

    /// Reports that the snapshot named by [`Output::NeedSnapshot`] is unusable. The next such output
    /// should name another peer.
    fn on_snapshot_rejected(&mut self) {}
}

/// The maximum size of a command in bytes. The replica refuses larger ones.
pub const MAX_COMMAND_BYTES: usize = paxos::MAX_VALUE;

/// What a consensus core tells its replica.
#[derive(Debug)]
pub enum Output {
    /// The next entry is committed.
    Committed {
        /// The index of the entry.
        index: Slot,
        /// Its commands. An entry that the protocol needs for itself has none.
        commands: Vec<Bytes>,
        /// The responder of each command if this member has proposed the entry, or else none.
        responders: Vec<Responder>,
    },
    /// A read may be answered from the entries that were output so far.
    ReadReady {
        /// The responder of the read.
        responder: Responder,
        /// The query, unchanged.
        query: Bytes,
    },
    /// A change of the membership is complete.
    Changed {
        /// The responder of the change.
        responder: Responder,
        /// The new membership.
        membership: Arc<Membership>,
    },
    /// A proposal, read or change has failed.
    Failed {
        /// The responder of the request.
        responder: Responder,
        /// The reason, which also tells whether a command may still be committed.
        error: RequestError,
    },
    /// A peer has truncated entries that this member lacks. The replica downloads that peer's
    /// snapshot and installs it. A download may fail, so repeat this output until then.
    NeedSnapshot {
        /// The peer that has the snapshot.
        from: NodeId,
        /// The index of the peer's latest snapshot, as its replica has reported it.
        upto: Slot,
    },
    /// This member has started with a membership, or has a newer one.
    Membership {
        /// The membership.
        membership: Arc<Membership>,
        /// Where to reach the members. One that is missing keeps its configured address.
        addresses: BTreeMap<NodeId, String>,
    },
    /// This member takes no further part in its group.
    Stopped(Stop),
    /// A line for the operator's log. [`Level::ERROR`] means that a guarantee may be broken. The
    /// replica [limits](paxos::notice::Throttle) the repeats of a line.
    Notice(Level, String),
}
impl Immediate for Output {
    const SAFE_BECAUSE: &'static str =
        "committed entries are durable on a majority; other outputs claim no durability";
}

/// The reason why a replica has stopped for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// Its group has removed it.
    Removed,
    /// Its group was recovered from another member, and may lack commands that this one has.
    LeftBehind,
    /// It has found that its log is an older copy.
    VotesLost,
    /// Its log is new, and its group does not accept it.
    Refused(founding::Refusal),
    /// It cannot decode a command of the committed entry with this index.
    Undecodable(Slot),
    /// At this index its responses or its state differ from those on which a majority of the voters agree.
    Diverged(Slot),
}

/// The error of a node that has [diverged](Stop::Diverged) from its group at this index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "at index {} this replica differs from a majority that agrees, so it has stopped and has kept its \
     files: check that it runs the same program, and replace it", .0.0
)]
pub struct Diverged(pub Slot);

/// The error of a node that cannot decode a command of the entry with this index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this program cannot decode the committed command at index {}: nothing is lost; run a version \
     that knows the command", .0.0
)]
pub struct UndecodableCommand(pub Slot);

/// The error of a node whose group has [gone on](crate::survivor) from another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the group was recovered without this node, which may have commands that the group has lost: \
     keep its directory until you have compared the states"
)]
pub struct LeftBehind;

/// A summary of a consensus core, for monitoring.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// What this member does at present.
    pub role: Role,
    /// A number that grows with each election: Raft's term, or the round of a Paxos ballot.
    pub term: u64,
    /// The leader, if this member is in contact with one.
    pub leader: Option<NodeId>,
    /// The newest membership that this member knows, once it has one.
    pub membership: Option<Arc<Membership>>,
    /// This node's disk and address, once they are durable. A group needs them to add the node.
    pub member: Option<Member>,
    /// The other members, if the core keeps track of them. Only a leader is in contact with all.
    pub peers: Vec<PeerHealth>,
    /// The founders for which the first start of the group still waits.
    pub waiting_for: Vec<NodeId>,
    /// All entries below this index are known to be committed.
    pub committed: Slot,
    /// The first entry that has not been truncated.
    pub floor: Slot,
    /// The number of reads since the start that a leader lease has confirmed, if the core has leases.
    pub lease_reads: u64,
}

/// The role of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// It follows a leader, or waits for one.
    #[default]
    Follower,
    /// It asks for votes.
    Candidate,
    /// It has won an election. A newer leader may exist.
    Leader,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
        })
    }
}
