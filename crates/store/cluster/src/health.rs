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
mod outage;
mod stopping;
mod transactions;
mod whole_store;

use std::{cmp::Reverse, collections::BTreeMap, fmt, sync::Arc, time::Duration};

use bytesize::ByteSize;
use datastore::RESTORE_UNFINISHED;
use net::{Addr, CallError};
use paxos::{Membership, PeerHealth};
use paxosrsm::{
    consensus::{Role, Slot},
    memory::{MemoryUse, Overhead},
    message::{NodeStatus, ReplicaStatus},
};
use protocol::{ClusterId, ClusterVersion, DiskHealth, Gid, NodeId};
use serde::{Deserialize, Serialize};
use shardkv::ShardId;

use crate::{
    registry::GroupId,
    tolerance::{Links, Tolerance},
};
pub use stopping::{StopObstacle, check_stop};
pub use transactions::{OldestPrepared, stuck_transactions};
pub(crate) use whole_store::Inspection;

/// The number of slots that a replica may lack and still be up. Under load it always lacks some.
const MAX_LAG_SLOTS: u64 = 256;

/// How recently a replica must have answered its leader, if nothing else shows that it works. The leader
/// calls it every 100 ms.
const MAX_CONTACT_AGE: Duration = Duration::from_millis(300);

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

/// Describes a time without locks, rounded up, as in `40 s` or `119 min`.
#[must_use]
pub(crate) fn describe_grace_period(time: Duration) -> String {
    let seconds = time.as_millis().div_ceil(1000);
    match seconds.div_ceil(60) {
        0..=2 => format!("{seconds} s"),
        minutes => format!("{minutes} min"),
    }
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

/// What was observed of one Paxos group.
pub struct GroupStatus {
    /// The group, or [`Gid::NONE`] for a shardmaster or an unsharded store.
    pub gid: Gid,
    /// The reply of each node that was asked.
    pub nodes: Replies<NodeStatus>,
    /// The address at which each node was asked.
    pub addrs: BTreeMap<NodeId, Addr>,
    /// Whether a linearizable read succeeded.
    pub can_read: bool,
    /// The end of the slots that were committed before the nodes were last asked. A replica that lacks one
    /// of them is behind, however close it is: it may get heartbeats, but no large message.
    pub committed_before: Slot,
    /// Which nodes reach each other. `None` if that was not tested, as in a layer that runs alone.
    pub links: Option<Links>,
}

impl GroupStatus {
    /// Returns what these replies show of a group, which no read has tested.
    #[must_use]
    pub fn of_replies(nodes: Replies<NodeStatus>) -> Self {
        Self {
            gid: Gid::NONE,
            nodes,
            addrs: BTreeMap::new(),
            can_read: false,
            committed_before: Slot(0),
            links: None,
        }
    }

    fn was_asked(&self, node: NodeId) -> bool {
        self.nodes.iter().any(|(asked, _)| *asked == node)
    }

    fn has_replied(&self, node: NodeId) -> bool {
        self.nodes.iter().any(|(asked, reply)| *asked == node && reply.is_ok())
    }

    /// Iterates over the statuses of the nodes that have replied.
    pub(crate) fn statuses(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes.iter().filter_map(|(_, reply)| reply.as_ref().ok())
    }

    /// Returns the end of the slots that any replica knows to be committed.
    pub(crate) fn committed(&self) -> Slot {
        self.replicas().map(|replica| replica.consensus.committed).max().unwrap_or_default()
    }

    fn replicas(&self) -> impl Iterator<Item = &ReplicaStatus> {
        self.statuses().map(|status| &status.replica)
    }

    fn replica(&self, node: NodeId) -> Option<&ReplicaStatus> {
        self.replicas().find(|replica| replica.me == node)
    }

    /// Returns the newest membership that a node has reported.
    pub(crate) fn membership(&self) -> Option<&Arc<Membership>> {
        let memberships =
            self.replicas().filter_map(|replica| replica.consensus.membership.as_ref());
        memberships.max_by_key(|membership| membership.number)
    }

    /// Returns the voters of the newest membership. Without one, returns the asked nodes.
    fn voters(&self) -> Vec<NodeId> {
        match self.membership() {
            Some(membership) => membership.voters.keys().copied().collect(),
            None => self.nodes.iter().map(|(node, _)| *node).collect(),
        }
    }

    /// Returns the leader with the highest term. The leader that a follower names counts only
    /// if that leader did not reply itself.
    fn leader(&self) -> Option<NodeId> {
        let mut claims = Vec::new();
        for status in self.statuses() {
            let consensus = &status.replica.consensus;
            if is_leader(status) {
                claims.push((consensus.term, status.replica.me));
            } else if let Some(leader) = consensus.leader
                && self.replica(leader).is_none()
            {
                claims.push((consensus.term, leader));
            }
        }
        claims.into_iter().max().map(|(_, leader)| leader)
    }

    /// Returns the status of the leader, if it has replied.
    pub(crate) fn leader_status(&self) -> Option<&ReplicaStatus> {
        self.replica(self.leader()?)
    }

    /// Returns what the leader knows of `node`.
    fn peer(&self, node: NodeId) -> Option<&PeerHealth> {
        self.leader_status()?.consensus.peers.iter().find(|peer| peer.node == node)
    }

    /// Judges the replica of `node` by its own reply and that of its leader.
    #[must_use]
    pub fn state(&self, node: NodeId) -> MemberState {
        let peer = self.peer(node);
        let Some(replica) = self.replica(node) else {
            return self.state_without_reply(node);
        };
        let consensus = &replica.consensus;

        if let Some(membership) = self.membership() {
            let Some(listed) = membership.member(node) else { return MemberState::NoMember };
            // The leader's `is_refused` may date from before the original disk was put back.
            let own_disk = consensus.member.as_ref().map(|member| member.disk);
            // A core with fixed members need not report its disk. It has no membership on a new disk.
            let is_unreported = own_disk.is_none() && consensus.membership.is_some();
            if own_disk != Some(listed.disk) && !is_unreported {
                return MemberState::Refused;
            }
        }
        if replica.disk == DiskHealth::Hung {
            return MemberState::DiskHangs;
        }

        // The replica must know its leader, and the leader must reach the replica.
        if let Some(leader) = self.leader()
            && leader != node
            && consensus.leader != Some(leader)
        {
            return MemberState::CutOff;
        }
        let lag = match peer {
            Some(PeerHealth { lag: None, .. }) => return MemberState::CutOff,
            Some(PeerHealth { lag: Some(lag), .. }) => *lag,
            // The replica leads, or no leader has reported on it.
            None => 0,
        };

        let unapplied = consensus.committed.0.saturating_sub(replica.applied.0);
        if lag.max(unapplied) > MAX_LAG_SLOTS || consensus.committed < self.committed_before {
            MemberState::Behind
        } else if replica.disk == DiskHealth::Fast {
            MemberState::Up
        } else {
            MemberState::DiskSlow
        }
    }

    /// Judges a node that has not replied.
    fn state_without_reply(&self, node: NodeId) -> MemberState {
        let is_port_closed = self.nodes.iter().any(|(asked, reply)| {
            *asked == node && reply.as_ref().is_err_and(|error| error.is_port_closed)
        });
        if self.peer(node).is_some_and(|peer| peer.is_refused) {
            MemberState::Refused
        } else if is_port_closed && !self.may_hear(node) {
            MemberState::Down
        } else {
            MemberState::NotReached
        }
    }

    /// Returns whether the group may be in contact with `node`: its leader says so, or has not replied
    /// itself.
    pub(crate) fn may_hear(&self, node: NodeId) -> bool {
        let has_just_answered = |peer: &PeerHealth| {
            peer.lag.is_some() && peer.last_contact.is_some_and(|age| age <= MAX_CONTACT_AGE)
        };
        let is_leader_silent = self.leader().is_some() && self.leader_status().is_none();
        is_leader_silent || self.peer(node).is_some_and(has_just_answered)
    }

    /// Returns whether a replica that has replied follows a leader, or leads a majority that may vote.
    pub(crate) fn has_working_leader(&self) -> bool {
        if self.leader_status().is_none() {
            return self.leader().is_some();
        }
        let follows = |node: &NodeId| match self.state(*node) {
            MemberState::NotReached => self.peer(*node).is_some_and(|peer| peer.lag.is_some()),
            _ => self.may_vote(*node),
        };
        self.voters().into_iter().filter(follows).count() >= self.majority()
    }

    /// Returns whether a majority of the voters has replied, each with the disk that has its votes.
    pub(crate) fn has_majority_replied(&self) -> bool {
        let has_replied = |node: &NodeId| {
            self.replica(*node).is_some_and(|replica| replica.consensus.membership.is_some())
                && self.state(*node) != MemberState::Refused
        };
        self.voters().into_iter().filter(has_replied).count() >= self.majority()
    }

    /// Returns whether the replica of `node` takes part in its group, or is ready to be added.
    #[must_use]
    pub fn is_working(&self, node: NodeId) -> bool {
        match self.state(node) {
            MemberState::Up | MemberState::DiskSlow | MemberState::Behind => true,
            MemberState::NoMember => {
                self.replica(node).is_some_and(|replica| replica.consensus.member.is_some())
            }
            // The leader may reach a node that this program does not.
            MemberState::NotReached => {
                self.peer(node).is_some_and(|peer| self.may_hear(node) && !peer.is_disk_stalled)
            }
            MemberState::Down
            | MemberState::Refused
            | MemberState::DiskHangs
            | MemberState::CutOff => false,
        }
    }

    /// Returns whether the leader, which must have replied, is `node` or reports that `node` has caught up.
    #[must_use]
    pub fn has_caught_up(&self, node: NodeId) -> bool {
        self.leader() == Some(node) || self.peer(node).is_some_and(paxos::replace::has_caught_up)
    }

    /// Returns how the replica of `node` counts toward the node's downtime.
    pub(crate) fn activity(&self, node: NodeId) -> Activity {
        if !self.is_working(node) {
            return Activity::Failing;
        }
        match self.state(node) {
            MemberState::Behind | MemberState::NoMember => Activity::CatchingUp,
            _ => Activity::Current,
        }
    }

    /// Returns why the replica of `node` is not ready. A ready one has caught up with a leader that has
    /// replied, and votes, so the group survives the loss of another node. If `may_stay_learner`, the replica may
    /// instead be the only learner. With two learners, one is still to be promoted.
    #[must_use]
    pub fn obstacle(&self, node: NodeId, may_stay_learner: bool) -> Option<&'static str> {
        let has_final_role = |replica: &ReplicaStatus| {
            let Some(members) = &replica.consensus.membership else { return false };
            members.is_voter(node) || (may_stay_learner && members.learners.len() == 1)
        };
        let has_leader = self.leader_status().is_some();

        Some(match self.state(node) {
            MemberState::NotReached | MemberState::Down => "the replica does not run",
            MemberState::Refused => "the replica has lost its disk",
            MemberState::DiskHangs => "the disk hangs",
            MemberState::NoMember => "the replica is not a member",
            MemberState::Behind => "the replica has not caught up",
            MemberState::Up | MemberState::DiskSlow
                if has_leader && self.replicas().all(has_final_role) =>
            {
                return None;
            }
            MemberState::Up | MemberState::DiskSlow if has_leader => {
                "the replica does not vote yet"
            }
            MemberState::Up | MemberState::DiskSlow | MemberState::CutOff => {
                "the replica reaches no leader"
            }
        })
    }

    /// Judges one node. What the leader remembers of its log counts only while the node confirms
    /// that it still has its disk.
    #[must_use]
    pub fn member_health(&self, node: NodeId) -> MemberHealth {
        let state = self.state(node);
        let peer = self.peer(node);
        let last_contact = peer.and_then(|peer| peer.last_contact);
        match self.replica(node) {
            Some(replica) if state != MemberState::Refused => MemberHealth {
                state,
                committed: Some(replica.consensus.committed.0),
                behind: peer.and_then(|peer| peer.lag),
                last_contact,
            },
            _ => MemberHealth { state, committed: None, behind: None, last_contact },
        }
    }

    /// Returns whether the newest membership has `node` as a learner.
    #[must_use]
    pub fn is_learner(&self, node: NodeId) -> bool {
        self.membership().is_some_and(|membership| membership.learners.contains_key(&node))
    }

    /// Returns what the count of voters that are up does not say about a node.
    fn remark(&self, node: NodeId) -> Option<String> {
        let is_learner = self.is_learner(node);
        let id = node.0;
        Some(match self.state(node) {
            MemberState::Behind => format!("node {id} is catching up"),
            MemberState::NoMember => format!("node {id} is not a member"),
            MemberState::DiskSlow => format!("the disk of node {id} is slow"),
            MemberState::Up if is_learner => format!("node {id} is a learner"),
            MemberState::Down if is_learner => format!("learner {id} is down"),
            MemberState::NotReached => format!("node {id} is not reached"),
            state => state.fault(node)?.problem,
        })
    }

    /// Returns a problem that needs an operator even if all nodes are up.
    fn alarm(&self) -> Option<String> {
        for first in self.replicas() {
            for second in self.replicas() {
                if let Some(index) = first.difference(second) {
                    return Some(format!(
                        "nodes {} and {} have different states at index {}",
                        first.me.0, second.me.0, index.0
                    ));
                }
            }
        }

        let full = self.replicas().find(|replica| replica.is_full)?;
        let alarm = out_of_space(full.me);
        if let Some(memory) = full.memory
            && memory.data_bytes >= memory.data_limit_bytes
            && let Some(overhead) = describe_overhead(memory)
        {
            return Some(format!("{alarm}; {overhead}"));
        }
        Some(alarm)
    }

    /// Returns whether any node is out of space.
    pub(crate) fn has_full_node(&self) -> bool {
        self.replicas().any(|replica| replica.is_full)
    }

    /// Returns the voters that are up.
    fn voters_up(&self) -> Vec<NodeId> {
        self.voters().into_iter().filter(|node| self.state(*node).is_up()).collect()
    }

    /// Returns whether the disk of `node` has stalled, and nothing shows yet that it is only slow. The
    /// replica may then have the latest slots only in its memory.
    fn may_hang(&self, node: NodeId) -> bool {
        if let Some(peer) = self.peer(node) {
            return peer.is_disk_stalled;
        }

        // No replica reports on the leader. Its stall passes for slowness only if all disks are slow.
        self.replica(node).is_some_and(|replica| replica.disk.is_stalled())
            && self.replicas().any(|replica| replica.disk == DiskHealth::Fast)
    }

    /// Returns those of `nodes` that have room for writes. If the group is known to have no majority with
    /// room anyway, it loses nothing with a further full node, and so all count.
    fn with_room(&self, mut nodes: Vec<NodeId>) -> Vec<NodeId> {
        let is_full = |node: NodeId| self.replica(node).is_some_and(|replica| replica.is_full);
        let may_take_writes = |node: &NodeId| self.may_vote(*node) && !is_full(*node);
        if self.voters().into_iter().filter(may_take_writes).count() >= self.majority() {
            nodes.retain(|node| !is_full(*node));
        }
        nodes
    }

    /// Returns those of `nodes` that reach each other.
    fn connected(&self, nodes: Vec<NodeId>) -> Vec<NodeId> {
        match &self.links {
            Some(links) => links.connected(nodes),
            None => nodes,
        }
    }

    /// Returns the voters that could go on without the others: they are up, have stored all that was
    /// committed, have room, and reach each other.
    fn dependable_voters(&self) -> Vec<NodeId> {
        let mut voters = self.voters_up();
        voters.retain(|node| !self.may_hang(*node));
        self.connected(self.with_room(voters))
    }

    /// Returns whether nothing shows that a voter is unable to vote. The leader may reach a node that
    /// cannot connect to it, or that this program does not reach.
    fn may_vote(&self, node: NodeId) -> bool {
        match self.state(node) {
            MemberState::Up
            | MemberState::DiskSlow
            | MemberState::Behind
            | MemberState::CutOff
            | MemberState::NotReached => true,
            MemberState::Down
            | MemberState::Refused
            | MemberState::DiskHangs
            | MemberState::NoMember => false,
        }
    }

    fn majority(&self) -> usize {
        self.voters().len() / 2 + 1
    }

    /// Returns how many more nodes can fail.
    fn tolerated(&self) -> usize {
        self.dependable_voters().len().saturating_sub(self.majority())
    }

    /// Judges the group against the voters of its newest membership.
    #[must_use]
    pub fn health(&self) -> Health {
        let health = self.availability();
        match self.alarm() {
            Some(alarm) => Health::new(HealthLevel::Alarm, format!("{alarm}; {}", health.text)),
            None => health,
        }
    }

    /// Like [`health`](Self::health), but ignores the alarms.
    pub(crate) fn availability(&self) -> Health {
        let mut health = self.quorum_health();
        for (node, _) in &self.nodes {
            if let Some(remark) = self.remark(*node) {
                health.text += &format!("; {remark}");
            }
        }
        health
    }

    /// Judges whether the group has a majority and a leader that answers, and with what margin.
    fn quorum_health(&self) -> Health {
        let count = format!("{} of {} nodes up", self.voters_up().len(), self.voters().len());
        let not_serving = |cause| Health::new(HealthLevel::NotServing, format!("{cause}, {count}"));

        // This comes before the read, which proves enough votes, but says nothing about disks.
        let voting_at_most = self.voters().into_iter().filter(|node| self.may_vote(*node)).count();
        if voting_at_most < self.majority() {
            return not_serving("no majority");
        }
        let leader = match self.leader() {
            Some(NodeId(leader)) if self.can_read => leader,
            None if self.has_majority_replied() => return not_serving("no leader"),
            _ => return not_serving("no leader that answers"),
        };

        let (level, margin) = match self.tolerated() {
            0 => (HealthLevel::Degraded, "one more failure stops it".to_owned()),
            tolerated => (HealthLevel::Healthy, format!("{tolerated} more can fail")),
        };
        Health::new(level, format!("node {leader} leads, {count}, {margin}"))
    }
}

/// Says what fills a node's memory, if more than a tenth of the limit is not keys and values.
///
/// On a full node, a quarter of the reserve is enough: from then on, it refuses more than new data.
#[must_use]
pub fn describe_overhead(memory: MemoryUse) -> Option<String> {
    let total_bytes = memory.overhead.total_bytes();
    let is_full = memory.data_bytes >= memory.data_limit_bytes;
    let min_bytes = if is_full { memory.reserve_bytes() / 4 } else { memory.data_limit_bytes / 10 };
    if total_bytes <= min_bytes {
        return None;
    }

    // Name the parts that matter, the largest first.
    let Overhead { session_bytes, pending_bytes, cache_bytes } = memory.overhead;
    let mut parts = [
        (session_bytes, "sessions and outcomes of requests, which go when their clients expire"),
        (pending_bytes, "locks, prepared transactions and moves, which go when they end"),
        (cache_bytes, "results for retries and changes for watches, which go when space is short"),
    ];
    parts.sort_unstable();
    let large_parts = parts.iter().rev().filter(|(bytes, _)| *bytes > total_bytes / 10);
    let texts: Vec<String> =
        large_parts.map(|(bytes, what)| format!("{} are {what}", ByteSize(*bytes))).collect();
    Some(format!("of its data, {}", texts.join("; ")))
}

/// Returns the alarm for a node that refuses writes.
#[must_use]
pub fn out_of_space(NodeId(node): NodeId) -> String {
    format!("node {node} is out of space: delete keys, or raise its memory, disk size or quota")
}

/// Counts of the shards that are unavailable or migrating.
#[derive(Clone, Copy, Default)]
pub struct ShardCounts {
    /// The shards that the configuration assigns to no group.
    pub unassigned: usize,
    /// The shards assigned to a group whose nodes were all created again with empty directories.
    pub lost: usize,
    /// The shards that no group was seen to serve. This happens briefly in every migration.
    pub unserved: usize,
    /// The shards that stayed unserved for longer than a migration needs, with all groups up.
    pub stuck: usize,
    /// The shards that are still migrating to a group in which a node is out of space.
    pub without_space: usize,
    /// One of these shards.
    pub example_without_space: Option<ShardId>,
    /// The shards of the groups that a restore has closed.
    pub closed: usize,
    /// The shards that their new owner has not installed yet, if the shardmaster has replied.
    pub moving: Option<usize>,
}

impl ShardCounts {
    /// Returns the problems of the shards that have a group.
    fn findings(self) -> Vec<Health> {
        let mut findings = Vec::new();
        if self.closed > 0 {
            findings.push(Health::new(HealthLevel::Alarm, RESTORE_UNFINISHED.to_owned()));
        }

        if self.stuck > 0 {
            let hint = "check that the groups can reach the shardmaster and each other";
            let text = format!("no group serves {} of the shards: {hint}", self.stuck);
            findings.push(Health::new(HealthLevel::NotServing, text));
        }

        if let Some(ShardId(shard)) = self.example_without_space {
            let command = format!("synod shard move --shard {shard} --group N");
            let hint = format!("add space, or assign them to another group, as with `{command}`");
            let count = self.without_space;
            let text =
                format!("the new owner of {count} of the shards has no space for them: {hint}");
            findings.push(Health::new(HealthLevel::Alarm, text));
        }

        if self.lost > 0 {
            let hint = "start its nodes with their original --data";
            let text = format!("the group of {} shards has lost its data: {hint}", self.lost);
            findings.push(Health::new(HealthLevel::Alarm, text));
        }
        findings
    }
}

/// Judges a sharded store by its worst group. `groups` includes the shardmaster.
#[must_use]
pub fn of_sharded(groups: &[GroupStatus], shards: ShardCounts) -> Health {
    let mut findings: Vec<_> =
        groups.iter().filter_map(|group| group_finding(group, shards)).collect();
    if shards.unassigned > 0 {
        let text = format!("no group has joined, so {} shards have no group", shards.unassigned);
        findings.push(Health::new(HealthLevel::NotServing, text));
    }
    findings.extend(shards.findings());
    if findings.is_empty() {
        let tolerated = groups.iter().map(GroupStatus::tolerated).min().unwrap_or_default();
        let text = format!("in each group {tolerated} more can fail");
        findings.push(Health::new(HealthLevel::Healthy, text));
    }

    // The worst finding comes first, and gives the verdict.
    findings.sort_by_key(|finding| Reverse(finding.level));
    let level = findings[0].level;
    let mut texts: Vec<_> = findings.into_iter().map(|finding| finding.text).collect();
    if let Some(count) = shards.moving {
        texts.push(format!("shards moving: {count}"));
    }
    Health::new(level, texts.join("; "))
}

/// Returns what the condition of one group means for its sharded store, unless it is healthy.
fn group_finding(group: &GroupStatus, shards: ShardCounts) -> Option<Health> {
    let name = if group.gid.is_some() { &group.gid.to_string() } else { "the shardmaster" };
    let Health { level, text } = group.health();
    Some(match level {
        HealthLevel::Healthy => return None,
        // The group has not taken its shards over yet, or has handed them all over.
        HealthLevel::NotServing if group.gid.is_some() && shards.unserved == 0 => Health::new(
            HealthLevel::Degraded,
            format!("{name} has {text}, but other groups serve all shards"),
        ),
        HealthLevel::NotServing => Health::new(level, format!("{name} has {text}")),
        HealthLevel::Degraded | HealthLevel::Alarm => {
            Health::new(level, format!("in {name}, {text}"))
        }
    })
}

/// Says which keys still work, if some `groups` serve theirs and others do not. `groups` includes the
/// shardmaster.
pub(crate) fn describe_working_keys<'a>(
    groups: impl IntoIterator<Item = (GroupId, &'a GroupStatus)>,
    shards: &ShardView,
) -> Option<String> {
    let mut working = Vec::new();
    let mut failing = Vec::new();
    let mut limit = "";
    for (id, group) in groups {
        let is_serving = group.availability().is_serving();
        match id {
            // Without a shardmaster, the owners are unknown.
            GroupId::Shards(gid) if shards.owners.is_empty() || shards.owners.contains(&gid) => {
                let list = if is_serving { &mut working } else { &mut failing };
                list.push(gid.to_string());
            }
            GroupId::Shardmaster if !is_serving => limit = " for clients that are already running",
            _ => {}
        }
    }

    if working.is_empty() || failing.is_empty() {
        return None;
    }
    let working = working.join(" and ");
    let failing = failing.join(" and ");
    Some(format!("the keys of {working} still work{limit}, but not those of {failing}"))
}

/// Returns whether a replica believes that it leads.
#[must_use]
pub fn is_leader(status: &NodeStatus) -> bool {
    status.replica.consensus.role == Role::Leader
}

/// Counts the nodes that have replied.
pub(crate) fn count_up(nodes: &Replies<NodeStatus>) -> usize {
    nodes.iter().filter(|(_, status)| status.is_ok()).count()
}

/// Returns the leader of a group and the number of further failures it tolerates, or the reason it
/// is unavailable.
pub fn check_quorum(nodes: &Replies<NodeStatus>) -> Result<(&NodeStatus, usize), &'static str> {
    let majority = nodes.len() / 2 + 1;
    let tolerated = count_up(nodes).checked_sub(majority).ok_or("too few nodes that answer")?;

    let mut statuses = nodes.iter().filter_map(|(_, reply)| reply.as_ref().ok());
    let leader = statuses.find(|status| is_leader(status)).ok_or("no leader")?;
    Ok((leader, tolerated))
}
