//! What is known of a cluster at one moment: the registry, and what its nodes and groups report.

#![deny(clippy::disallowed_methods)]

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use paxos::{Membership, PeerHealth};
use paxosrsm::{consensus::Role, memory::MemoryUse, message::NodeStatus};
use protocol::{DiskId, Gid, NodeId, Time};
use serde::{Deserialize, Serialize};
use shardmaster::ConfigNum;

use crate::{
    health::{Activity, GroupStatus, MemberState},
    registry::{GroupId, Phase, Registry},
    room::{Room, Shortage, disk_bytes_for},
};

/// A node that has not worked for this long is down. A shorter gap may be a busy machine.
pub const MAX_SILENCE: Duration = Duration::from_secs(2);
/// The longest time that one round counts for. A longer gap means that the observer was paused.
const MAX_ROUND: Duration = Duration::from_secs(4);

/// The input of the [planner](crate::planner), and of `synod node list`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overview {
    /// The registry. It had this version both before and after [`shards`](Self::shards) was read.
    pub registry: Registry,
    /// Whether each node works.
    pub contacts: BTreeMap<NodeId, Contact>,
    /// The nodes at whose address a node with a newer or empty data directory answers.
    pub emptied: BTreeSet<NodeId>,
    /// The nodes whose machine answers that nothing listens at their address.
    pub stopped: BTreeSet<NodeId>,
    /// What the replicas of each group report.
    pub groups: BTreeMap<GroupId, GroupReport>,
    /// What the shardmaster's leader reports, if it has answered.
    pub shards: Option<ShardsReport>,
    /// The downtime after which a spare replaces a node.
    pub down_after: Duration,
    /// The room of each node that has answered. Only a spare measures its disk here.
    pub rooms: BTreeMap<NodeId, Room>,
}

/// Whether a node works. A node of a set works if all its replicas do, and a spare if it answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Contact {
    /// It has worked for this long.
    Up(Duration),
    /// It does not work. This is its *downtime*: the time for which it has not worked, less half the time
    /// for which it has been [current](Activity::Current) since.
    Down(Duration),
}

/// What the replicas of one group report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupReport {
    /// The replicas that have answered.
    pub replicas: BTreeMap<NodeId, ReplicaReport>,
    /// The report of the leader, if one has answered.
    pub leader: Option<LeaderReport>,
}

impl GroupReport {
    /// Returns what the planner needs to know of `group`.
    pub(crate) fn of(group: &GroupStatus) -> Self {
        let mut replicas = BTreeMap::new();
        for NodeStatus { replica, log, .. } in group.statuses() {
            let report = ReplicaReport {
                state: group.state(replica.me),
                disk: replica.consensus.member.as_ref().map(|member| member.disk),
                membership: replica.consensus.membership.clone(),
                bytes: replica.state_bytes,
                available_bytes: log.as_ref().map_or(u64::MAX, |log| log.available_bytes),
                memory: replica.memory,
            };
            replicas.insert(replica.me, report);
        }
        Self { replicas, leader: LeaderReport::of(group) }
    }
}

/// What one replica reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// Its condition.
    pub state: MemberState,
    /// The id of the replica's log, once that is durable.
    pub disk: Option<DiskId>,
    /// The newest membership that it knows. `None` until the group has added it.
    pub membership: Option<Arc<Membership>>,
    /// The estimated size of its state.
    pub bytes: u64,
    /// The free bytes of its disk, beyond the reserve.
    pub available_bytes: u64,
    /// The memory of its node, if that has a limit.
    pub memory: Option<MemoryUse>,
}

/// What a leader reports of its group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderReport {
    /// The leader.
    pub node: NodeId,
    /// Its newest membership.
    pub membership: Arc<Membership>,
    /// The health of the other members.
    pub peers: Vec<PeerHealth>,
}

impl LeaderReport {
    /// Returns the report of the latest leader that knows the newest membership. A deposed leader may not
    /// know yet of the changes that others have seen.
    fn of(group: &GroupStatus) -> Option<Self> {
        let newest = group.membership()?;
        let leaders = group.statuses().map(|status| &status.replica).filter(|replica| {
            replica.consensus.role == Role::Leader
                && replica.consensus.membership.as_ref() == Some(newest)
        });
        let leader = leaders.max_by_key(|replica| replica.consensus.term)?;
        Some(Self {
            node: leader.me,
            membership: Arc::clone(newest),
            peers: leader.consensus.peers.clone(),
        })
    }
}

/// The groups in the shardmaster's latest configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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

impl ShardsReport {
    /// Returns whether a group owns shards, or has yet to hand some over.
    #[must_use]
    pub fn has_keys(&self, gid: Gid) -> bool {
        self.joined.contains_key(&gid) || self.draining.contains(&gid)
    }
}

impl Overview {
    /// Returns whether `node` works, and since when.
    #[must_use]
    pub fn contact(&self, node: NodeId) -> Contact {
        self.contacts.get(&node).copied().unwrap_or(Contact::Down(Duration::ZERO))
    }

    /// Returns whether `node` works.
    #[must_use]
    pub fn is_up(&self, node: NodeId) -> bool {
        matches!(self.contact(node), Contact::Up(_))
    }

    /// Returns whether nothing has answered at the address of `node`. Such a node is *not reached*: it may
    /// be down, or run well behind a cut.
    #[must_use]
    pub fn is_silent(&self, node: NodeId) -> bool {
        let has_replica = self.groups.values().any(|group| group.replicas.contains_key(&node));
        !has_replica
            && !self.rooms.contains_key(&node)
            && !self.stopped.contains(&node)
            && !self.emptied.contains(&node)
    }

    /// Returns the word for a node that does not work. That is `not-reached`, `down` if its process or its data
    /// directory is gone, or `failing` if it answers.
    #[must_use]
    pub fn absence(&self, node: NodeId) -> &'static str {
        if self.is_silent(node) {
            MemberState::NotReached.name()
        } else if self.stopped.contains(&node) || self.emptied.contains(&node) {
            MemberState::Down.name()
        } else {
            "failing"
        }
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

    /// Returns whether `node` runs a replica that `group` has ever added.
    #[must_use]
    pub fn has_data(&self, group: GroupId, node: NodeId) -> bool {
        self.replica(group, node).is_some_and(|replica| replica.membership.is_some())
    }

    /// Returns the memberships of all groups of a set, if each of them has a leader.
    #[must_use]
    pub fn memberships(&self, gid: Gid) -> Option<Vec<&Membership>> {
        GroupId::of_set(gid).map(|group| Some(&*self.leader(group)?.membership)).collect()
    }

    /// Returns whether each group of a set has a leader, and a membership that meets `condition`.
    pub(crate) fn holds_in_each_group(
        &self,
        gid: Gid,
        condition: impl Fn(&Membership) -> bool,
    ) -> bool {
        self.memberships(gid).is_some_and(|memberships| memberships.into_iter().all(condition))
    }

    /// Iterates over the spares that answer.
    pub fn spares(&self) -> impl Iterator<Item = NodeId> {
        let nodes = self.registry.nodes.keys().copied();
        nodes.filter(|node| self.registry.is_spare(*node) && self.is_up(*node))
    }

    /// Returns the spare that runs on the machine of `node`, which has therefore lost its disk.
    #[must_use]
    pub fn spare_in_place_of(&self, node: NodeId) -> Option<NodeId> {
        if !self.emptied.contains(&node) {
            return None;
        }
        let mut others = self.registry.sharing_address(node);
        others.find(|other| self.registry.is_spare(*other) && self.is_up(*other))
    }

    /// Returns the room that `node` has for the data of a group, including the data that it holds now.
    #[must_use]
    pub fn room(&self, node: NodeId) -> Room {
        let mut room = self.rooms.get(&node).copied().unwrap_or(Room::UNLIMITED);
        if let Some(gid) = self.registry.set_of(node)
            && let Some(replica) = self.replica(GroupId::Shards(gid), node)
        {
            room.disk_bytes = replica.available_bytes.saturating_add(disk_bytes_for(replica.bytes));
        }
        room
    }

    /// Returns the room that a node needs for the data of a set. A node with the limits of the present ones
    /// has that room, even if their data is far beyond these limits.
    #[must_use]
    pub fn needed_room(&self, gid: Gid) -> Room {
        let mut most = Room::default();
        for node in self.registry.nodes_of(gid) {
            let Some(replica) = self.replica(GroupId::Shards(gid), node) else { continue };
            let memory_bytes = replica.memory.map_or(replica.bytes, |memory| memory.data_bytes);
            // The size of the state counts each overwrite since the latest snapshot, and the memory does not.
            let bytes = replica.bytes.min(memory_bytes);
            let used = Room { memory_bytes, quota_bytes: bytes, disk_bytes: disk_bytes_for(bytes) };

            let needed = used.zip_with(self.room(node).with_tolerance(), u64::min);
            most = most.zip_with(needed, u64::max);
        }
        most
    }

    /// Returns what `node` lacks to hold the data of a set.
    ///
    /// One full node makes its group refuse writes. So the data may pass the limits of `node` a little only
    /// if it has already passed those of another node of the set.
    #[must_use]
    pub fn shortage(&self, node: NodeId, gid: Gid) -> Option<Shortage> {
        let needed = self.needed_room(gid);
        let mut others = self.registry.nodes_of(gid).filter(|other| *other != node);
        if others.any(|other| self.room(other).exact_shortage(needed).is_some()) {
            self.room(node).shortage(needed)
        } else {
            self.room(node).exact_shortage(needed)
        }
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
/// Each leader starts with none. It cannot know how long a node was down before, and must not
/// replace nodes only because the whole cluster was down.
#[derive(Debug, Default)]
pub struct Contacts {
    nodes: BTreeMap<NodeId, History>,
    /// The end of the last round.
    updated_at: Option<Time>,
    /// The highest downtime that is kept.
    limit: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
struct History {
    /// Since when the node has been up. `None` while it is down.
    up_since: Option<Time>,
    downtime: Duration,
}

impl Contacts {
    /// Returns the contacts of a new leader that replaces a node after a downtime of `down_after`.
    #[must_use]
    pub fn new(down_after: Duration) -> Self {
        Self { limit: down_after, ..Self::default() }
    }

    /// Counts the downtime of `node` anew, because its set has no majority. After a long outage of a whole
    /// set, its last node to start would otherwise be replaced at once.
    pub fn excuse(&mut self, node: NodeId) {
        if let Some(history) = self.nodes.get_mut(&node) {
            history.downtime = history.downtime.min(MAX_SILENCE);
        }
    }

    /// Notes what each node has done in the round that ends `now`.
    pub fn update(
        &mut self,
        now: Time,
        round: &BTreeMap<NodeId, Activity>,
    ) -> BTreeMap<NodeId, Contact> {
        self.nodes.retain(|node, _| round.contains_key(node));
        // The first round of a leader counts for no time.
        let elapsed = now.since(self.updated_at.replace(now).unwrap_or(now)).min(MAX_ROUND);

        let mut contacts = BTreeMap::new();
        for (&node, &activity) in round {
            let history = self.nodes.entry(node).or_default();
            history.downtime = match activity {
                Activity::Failing => (history.downtime + elapsed).min(self.limit),
                Activity::CatchingUp => history.downtime,
                // A node in a crash loop works now and then, so that must not clear its downtime.
                Activity::Current => history.downtime.saturating_sub(elapsed / 2),
            };

            // A node that fails for a moment still counts as up.
            if activity != Activity::Failing {
                history.up_since.get_or_insert(now);
            } else if history.downtime >= MAX_SILENCE {
                history.up_since = None;
            }

            let contact = match history.up_since {
                Some(since) => Contact::Up(now.since(since)),
                None => Contact::Down(history.downtime),
            };
            contacts.insert(node, contact);
        }
        contacts
    }
}

/// Formats ascending numbers of shards as in `0-2,5`.
pub fn format_ranges(numbers: impl IntoIterator<Item = u16>) -> String {
    let numbers: Vec<_> = numbers.into_iter().collect();
    let runs = numbers.chunk_by(|number, next| number + 1 == *next);
    let ranges = runs.map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    ranges.collect::<Vec<_>>().join(",")
}
