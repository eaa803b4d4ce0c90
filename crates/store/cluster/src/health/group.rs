//! Judges one Paxos group, and each of its replicas, from the replies of its nodes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use net::Addr;
use paxos::{Membership, PeerHealth};
use paxosrsm::{
    consensus::{Role, Slot},
    message::{NodeStatus, ReplicaStatus},
};
use protocol::{DiskHealth, Gid, NodeId};

use super::{
    Activity, Health, HealthLevel, MemberHealth, MemberState, Replies, describe_overhead,
    out_of_space,
};
use crate::tolerance::Links;

/// The number of slots that a replica may lack and still be up. Under load it always lacks some.
pub(super) const MAX_LAG_SLOTS: u64 = 256;

/// How recently a replica must have answered its leader, if nothing else shows that it works. The leader
/// calls it every 100 ms.
const MAX_CONTACT_AGE: Duration = Duration::from_millis(300);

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

    pub(super) fn was_asked(&self, node: NodeId) -> bool {
        self.nodes.iter().any(|(asked, _)| *asked == node)
    }

    pub(super) fn has_replied(&self, node: NodeId) -> bool {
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

    pub(super) fn replicas(&self) -> impl Iterator<Item = &ReplicaStatus> {
        self.statuses().map(|status| &status.replica)
    }

    pub(super) fn replica(&self, node: NodeId) -> Option<&ReplicaStatus> {
        self.replicas().find(|replica| replica.me == node)
    }

    /// Returns the newest membership that a node has reported.
    pub(crate) fn membership(&self) -> Option<&Arc<Membership>> {
        let memberships =
            self.replicas().filter_map(|replica| replica.consensus.membership.as_ref());
        memberships.max_by_key(|membership| membership.number)
    }

    /// Returns the voters of the newest membership. Without one, returns the asked nodes.
    pub(super) fn voters(&self) -> Vec<NodeId> {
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
    pub(super) fn alarm(&self) -> Option<String> {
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
    pub(super) fn voters_up(&self) -> Vec<NodeId> {
        self.voters().into_iter().filter(|node| self.state(*node).is_up()).collect()
    }

    /// Returns whether the disk of `node` has stalled, and nothing shows yet that it is only slow. The
    /// replica may then have the latest slots only in its memory.
    pub(super) fn may_hang(&self, node: NodeId) -> bool {
        if let Some(peer) = self.peer(node) {
            return peer.is_disk_stalled;
        }

        // No replica reports on the leader. Its stall passes for slowness only if all disks are slow.
        self.replica(node).is_some_and(|replica| replica.disk.is_stalled())
            && self.replicas().any(|replica| replica.disk == DiskHealth::Fast)
    }

    /// Returns those of `nodes` that have room for writes. If the group is known to have no majority with
    /// room anyway, it loses nothing with a further full node, and so all count.
    pub(super) fn with_room(&self, mut nodes: Vec<NodeId>) -> Vec<NodeId> {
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
    pub(super) fn dependable_voters(&self) -> Vec<NodeId> {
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

    pub(super) fn majority(&self) -> usize {
        self.voters().len() / 2 + 1
    }

    /// Returns how many more nodes can fail.
    pub(super) fn tolerated(&self) -> usize {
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
    pub(super) fn quorum_health(&self) -> Health {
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
