//! What is known of a cluster at one moment: the registry, and what its nodes and groups report.

#![deny(clippy::disallowed_methods)]

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use paxos::{Membership, PeerHealth};
use protocol::{DiskId, Gid, NodeId, Time};
use serde::{Deserialize, Serialize};
use shardmaster::ConfigNum;

use crate::registry::{GroupId, Phase, Registry};

/// A node that has not answered for this long is silent. A shorter gap may be a busy machine.
pub const MAX_SILENCE: Duration = Duration::from_secs(2);

/// The input of the [planner](crate::planner), and of `synod node list`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Overview {
    /// The registry. It had this version both before and after [`shards`](Self::shards) was read.
    pub registry: Registry,
    /// Whether each node answers.
    pub contacts: BTreeMap<NodeId, Contact>,
    /// What the replicas of each group report.
    pub groups: BTreeMap<GroupId, GroupReport>,
    /// What the shardmaster's leader reports, if it has answered.
    pub shards: Option<ShardsReport>,
    /// The silence after which a spare replaces a node.
    pub down_after: Duration,
}

/// Whether a node answers, and for how long that has been so.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Contact {
    /// It answers.
    Up(Duration),
    /// It does not answer.
    Silent(Duration),
}

/// What the replicas of one group report.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct GroupReport {
    /// The replicas that have answered.
    pub replicas: BTreeMap<NodeId, ReplicaReport>,
    /// The report of the leader, if one has answered.
    pub leader: Option<LeaderReport>,
}

/// What one replica reports.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// The id of the replica's log, once that is durable.
    pub disk: Option<DiskId>,
    /// Whether the group has ever added the replica, as far as it knows.
    pub has_membership: bool,
    /// The estimated size of its state.
    pub bytes: u64,
}

/// What a leader reports of its group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LeaderReport {
    /// The leader.
    pub node: NodeId,
    /// Its newest membership.
    pub membership: Arc<Membership>,
    /// The health of the other members.
    pub peers: Vec<PeerHealth>,
}

/// The groups in the shardmaster's latest configuration.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ShardsReport {
    /// The number of the configuration.
    pub latest: ConfigNum,
    /// The groups that have joined, with the number of their shards.
    pub joined: BTreeMap<Gid, usize>,
    /// The groups that have left, and whose data is still needed.
    pub draining: BTreeSet<Gid>,
    /// The groups that the operator has declared lost.
    pub lost: BTreeSet<Gid>,
}

impl Overview {
    /// Returns whether `node` answers, and since when.
    #[must_use]
    pub fn contact(&self, node: NodeId) -> Contact {
        self.contacts.get(&node).copied().unwrap_or(Contact::Silent(Duration::ZERO))
    }

    /// Returns whether `node` answers.
    #[must_use]
    pub fn is_up(&self, node: NodeId) -> bool {
        matches!(self.contact(node), Contact::Up(_))
    }

    /// Returns the report of the leader of `group`.
    #[must_use]
    pub fn leader(&self, group: GroupId) -> Option<&LeaderReport> {
        self.groups.get(&group)?.leader.as_ref()
    }

    /// Returns the report of one replica.
    #[must_use]
    pub fn replica(&self, group: GroupId, node: NodeId) -> Option<&ReplicaReport> {
        self.groups.get(&group)?.replicas.get(&node)
    }

    /// Returns the memberships of all groups of a set, if each of them has a leader.
    #[must_use]
    pub fn memberships(&self, gid: Gid) -> Option<Vec<&Membership>> {
        GroupId::of_set(gid).map(|group| Some(&*self.leader(group)?.membership)).collect()
    }

    /// Iterates over the spares that answer.
    pub fn spares(&self) -> impl Iterator<Item = NodeId> {
        let nodes = self.registry.nodes.keys().copied();
        nodes.filter(|node| self.registry.is_spare(*node) && self.is_up(*node))
    }

    /// Counts the nodes that answer, and become spares once their sets have drained.
    #[must_use]
    pub fn future_spares(&self) -> usize {
        let draining = self.registry.sets.iter().filter(|(_, set)| set.phase == Phase::Draining);
        let nodes = draining.flat_map(|(gid, _)| self.registry.staying(*gid));
        nodes.filter(|node| self.is_up(*node)).count()
    }
}

/// What one leader of the registry has seen of the nodes.
///
/// Each leader starts with none. It cannot know how long a node was silent before, and must not
/// replace nodes only because the whole cluster was down.
#[derive(Debug, Default)]
pub struct Contacts(BTreeMap<NodeId, History>);

#[derive(Clone, Copy, Debug)]
struct History {
    /// The first of the replies without a silence between them. `None` while the node is silent.
    up_since: Option<Time>,
    /// The last reply, or the first time that the node was asked.
    heard_at: Time,
}

impl Contacts {
    /// Notes for each node whether it has answered in the round that ends `now`.
    pub fn update(
        &mut self,
        now: Time,
        round: &BTreeMap<NodeId, bool>,
    ) -> BTreeMap<NodeId, Contact> {
        self.0.retain(|node, _| round.contains_key(node));
        let contact = |(&node, &has_answered): (&NodeId, &bool)| {
            let history = self.0.entry(node).or_insert(History { up_since: None, heard_at: now });
            if has_answered {
                *history = History { up_since: history.up_since.or(Some(now)), heard_at: now };
            }
            let silence = now.since(history.heard_at);
            history.up_since.take_if(|_| silence >= MAX_SILENCE);
            (
                node,
                history.up_since.map_or(Contact::Silent(silence), |at| Contact::Up(now.since(at))),
            )
        };
        round.iter().map(contact).collect()
    }
}

/// Formats ascending numbers of shards as in `0-2,5`.
pub fn format_ranges(numbers: impl IntoIterator<Item = u16>) -> String {
    let numbers = Vec::from_iter(numbers);
    let ranges = numbers.chunk_by(|a, b| a + 1 == *b).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    Vec::from_iter(ranges).join(",")
}
