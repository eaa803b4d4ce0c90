//! Judges the health of a store from the replies of its nodes. Does no I/O.
//!
//! [`GroupStatus::state`] judges one replica. Everything else builds on it: the [`Report`] that
//! [`inspect`](crate::inspect) returns for `synod status` and the console, the [probes](crate::probe), the
//! metrics, and the [planner](crate::planner).
//!
//! Each verdict needs evidence. A node that does not answer is *not reached*, and may well be working. It
//! is *down* only if its machine says that nothing listens there, and no replica is in contact with it.

#![deny(clippy::disallowed_methods)]

mod clocks;
mod group;
mod outage;
mod sharded;
mod stopping;
mod transactions;
mod whole_store;
mod wording;

use std::{collections::BTreeMap, fmt, time::Duration};

use net::CallError;
use paxosrsm::memory::MemoryUse;
use protocol::{ClusterId, ClusterVersion, Gid, NodeId};
use serde::{Deserialize, Serialize};
use shardkv::ShardId;

use crate::{registry::GroupId, tolerance::Tolerance};
pub(crate) use group::count_up;
pub use group::{GroupStatus, check_quorum, is_leader};
pub(crate) use sharded::describe_working_keys;
pub use sharded::{ShardCounts, of_sharded};
pub use stopping::{StopObstacle, check_stop};
pub use transactions::{OldestPrepared, stuck_transactions};
pub(crate) use whole_store::Inspection;
pub(crate) use wording::describe_grace_period;
pub use wording::{describe_overhead, out_of_space};

/// Nodes, each with its status or the error from requesting it.
pub type Replies<T> = Vec<(NodeId, Result<T, NoReply>)>;

/// The reason why a node has not given its status.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{cause}")]
pub struct NoReply {
    /// The error of the call.
    pub cause: String,
    /// Whether the node's machine has answered that nothing listens at the address.
    pub is_port_closed: bool,
}

impl From<CallError> for NoReply {
    fn from(error: CallError) -> Self {
        Self { cause: error.to_string(), is_port_closed: error.is_port_closed() }
    }
}

/// The result of inspecting a store once.
pub struct Report {
    /// The verdict.
    pub health: Health,
    /// Sentences that explain the verdict, the most urgent first.
    pub findings: Vec<String>,
    /// Whether the store is making a change that will end by itself.
    pub is_changing: bool,
    /// The Paxos groups. The only group of a single layer has no id.
    pub groups: Vec<(Option<GroupId>, GroupStatus)>,
    /// Where the shards are, if the store is sharded.
    pub shards: Option<ShardView>,
    /// The id of a cluster. `None` for a single layer.
    pub cluster: Option<ClusterId>,
    /// The nodes of a cluster that are known not to work. `None` for a single layer.
    pub down: Option<Vec<NodeId>>,
    /// The nodes of a cluster that have not answered, and are not known to be down.
    pub not_reached: Vec<NodeId>,
    /// The nodes of a cluster that run no replica.
    pub idle: Vec<IdleNode>,
    /// The further failures that a cluster survives. `None` for a single layer.
    pub tolerance: Option<Tolerance>,
    /// The versions of a cluster. `None` for a single layer.
    pub versions: Option<Versions>,
    /// For how long a recovered cluster still grants no lock.
    pub lock_grace_period: Option<Duration>,
}

/// How far the upgrade of a cluster has come.
#[derive(Clone, Copy, Debug)]
pub struct Versions {
    /// The version that is turned on.
    pub cluster: ClusterVersion,
    /// The newest version that all nodes know.
    pub ready: ClusterVersion,
}

impl Report {
    /// Returns a report that has only a verdict.
    #[must_use]
    pub fn new(health: Health) -> Self {
        Self {
            health,
            findings: Vec::new(),
            is_changing: false,
            groups: Vec::new(),
            shards: None,
            cluster: None,
            down: None,
            not_reached: Vec::new(),
            idle: Vec::new(),
            tolerance: None,
            versions: None,
            lock_grace_period: None,
        }
    }

    /// Returns the report on a store that cannot be asked, because of `error`.
    pub fn unreachable(error: impl fmt::Display) -> Self {
        let reason = error.to_string().trim_start_matches("not applied: ").to_owned();
        Self::new(Health::new(HealthLevel::NotServing, reason))
    }

    /// Returns the memory of each node that has reported it, as its server with the most data sees it.
    #[must_use]
    pub fn memory(&self) -> BTreeMap<NodeId, MemoryUse> {
        let replicas = self.groups.iter().flat_map(|(_, group)| group.replicas());
        let mut all: Vec<_> =
            replicas.filter_map(|replica| Some((replica.me, replica.memory?))).collect();
        // Of several entries for one node, the map keeps the last.
        all.sort_by_key(|(_, memory)| memory.data_bytes);
        all.into_iter().collect()
    }

    /// Returns the verdict and the findings in one line.
    #[must_use]
    pub fn summary(&self) -> String {
        let mut parts = vec![self.health.to_string()];
        parts.extend_from_slice(&self.findings);
        parts.join("; ")
    }
}

/// Where the shards of a store are.
#[derive(Default)]
pub struct ShardView {
    /// The owner of each shard in the latest configuration.
    pub owners: Vec<Gid>,
    /// The previous owner of each shard that its new owner does not serve yet.
    pub moving: BTreeMap<ShardId, Gid>,
    /// The number of keys in each group that has served a read. The keys of the others do not work.
    pub keys: BTreeMap<Gid, u64>,
}

/// A node of a cluster that runs no replica.
pub struct IdleNode {
    /// Its id.
    pub node: NodeId,
    /// Its advertised address.
    pub address: String,
    /// `spare`, `joining` or `leaving`.
    pub role: &'static str,
    /// [`MemberState::Up`], [`MemberState::NotReached`] or [`MemberState::Down`].
    pub state: MemberState,
}

/// The condition of a store or a group, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HealthLevel {
    /// It serves, and keeps serving if any one node fails.
    Healthy,
    /// It serves, but one more failure can stop it, or some keys stay locked.
    Degraded,
    /// Some or all requests fail.
    NotServing,
    /// The replicas have different states, a group has lost its data, a node is out of space, or a restore
    /// has not finished.
    Alarm,
}

impl HealthLevel {
    /// Returns the name that `synod status` prints.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::NotServing => "not serving",
            Self::Alarm => "alarm",
        }
    }
}

/// A state and its explanation, which are displayed as one sentence.
pub struct Health {
    /// The state.
    pub level: HealthLevel,
    /// The explanation.
    pub text: String,
}

impl Health {
    /// Returns the state `level` with the explanation `text`.
    #[must_use]
    pub fn new(level: HealthLevel, text: String) -> Self {
        Self { level, text }
    }

    /// Returns whether the store is healthy or degraded.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.level < HealthLevel::NotServing
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.level.name(), self.text)
    }
}

/// The condition of one node of a Paxos group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberState {
    /// It leads, or follows the leader closely. In a group without a leader, it could vote.
    Up,
    /// It follows the leader, but has yet to catch up.
    Behind,
    /// It did not reply, but may well be working.
    NotReached,
    /// It has lost its disk or its votes, so it can never vote again.
    Refused,
    /// Its disk does not finish writes.
    DiskHangs,
    /// It replied, but does not follow the leader, or the leader does not reach it.
    CutOff,
    /// It replied, but has been removed or has not been added yet.
    NoMember,
    /// Its machine says that nothing listens at its address, and no replica is in contact with it.
    Down,
    /// It is up and votes, but its disk has lately needed more than half a second for a write.
    DiskSlow,
}

impl MemberState {
    /// Returns whether the replica works and has caught up, however slow its disk is.
    #[must_use]
    pub fn is_up(self) -> bool {
        matches!(self, Self::Up | Self::DiskSlow)
    }

    /// Returns the name that `synod status` prints.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Behind => "behind",
            Self::NotReached => "not-reached",
            Self::Down => "down",
            Self::Refused => "refused",
            Self::DiskHangs => "disk-hangs",
            Self::CutOff => "cut-off",
            Self::NoMember => "no-member",
            Self::DiskSlow => "disk-slow",
        }
    }

    /// Returns what is wrong with a replica of `node` that runs but does not work, and the next step.
    #[must_use]
    pub fn fault(self, NodeId(id): NodeId) -> Option<Fault> {
        Some(match self {
            Self::DiskHangs => Fault::new(format!("the disk of node {id} hangs"), "repair it"),
            Self::CutOff => {
                Fault::new(format!("node {id} has no contact with the leader"), "check its network")
            }
            Self::Refused => Fault::new(
                format!("node {id} has lost its disk, and cannot vote again"),
                "delete its data directory and start it again",
            ),
            Self::Up
            | Self::DiskSlow
            | Self::Behind
            | Self::NotReached
            | Self::Down
            | Self::NoMember => {
                return None;
            }
        })
    }
}

/// Something that is wrong, and what the operator can do about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// What is wrong, such as `the disk of node 2 hangs`.
    pub problem: String,
    /// The next step, such as `repair it`.
    pub step: String,
}

impl Fault {
    pub(crate) fn new(problem: String, step: impl Into<String>) -> Self {
        Self { problem, step: step.into() }
    }
}

/// What a replica does in one round of the registry's leader. A node is as good as its worst replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Activity {
    /// It does not work.
    Failing,
    /// It works, but has yet to be added or to catch up. It may crash each time before it has.
    CatchingUp,
    /// It works, and has caught up.
    Current,
}

/// What a node and its leader say of that node.
#[derive(Debug)]
pub struct MemberHealth {
    /// Its condition.
    pub state: MemberState,
    /// The first slot that it does not know to be committed, if it replied with the member's disk.
    pub committed: Option<u64>,
    /// The number of slots that it lacks, if it also answers the leader.
    pub behind: Option<u64>,
    /// The time since it last answered the leader.
    pub last_contact: Option<Duration>,
}
