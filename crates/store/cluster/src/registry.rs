//! The registry: the nodes of a cluster, and the replica set of each.
//!
//! It is a replicated state machine. Each [`Command`] names the version from which it was planned,
//! so it takes effect at most once, and never after another leader's change.
//!
//! ```text
//! node:  Register ─▶ spare ─▶ Assign or Form ─▶ in a set ─▶ Leave ─▶ Retire
//! set:   Form ─▶ founding ─▶ Admit ─▶ serving ─▶ Drain ─▶ draining ─▶ Drop
//! ```
//!
//! `Stay` undoes `Leave` and `Drain`. Only `Retire` and `Drop` are final.
//!
//! The registry also has the [cluster version](Registry::cluster_version). Nodes report the wire versions
//! that their builds support. Once all support a newer one, `Finalize` takes the older ones away.

#![deny(clippy::disallowed_methods)]

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use net::handshake::VersionRange;
use paxosrsm::{RequestError, Service};
use protocol::{ClusterId, ClusterVersion, DiskId, Gid, NodeId};
use serde::{Deserialize, Serialize};

/// The set that also holds the registry, the shardmaster and the lock service. It never drains.
pub const FIRST_SET: Gid = Gid(1);
/// The maximum number of nodes that are not retired.
pub const MAX_NODES: usize = 256;
/// The maximum length of an address, a zone or the name of a release, in bytes.
pub const MAX_NAME_BYTES: usize = paxos::agreement::MAX_ADDRESS_BYTES;
/// The number of node ids, and of group ids, that [`Registry::skip_ids`] skips.
const SKIPPED_IDS: u16 = 1_000;
/// The number of versions that [`Registry::skip_ids`] skips.
const SKIPPED_VERSIONS: u64 = 1_000_000;

/// The nodes and replica sets of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registry {
    /// Rises with each change. It is 0 before [`Change::Found`].
    pub version: u64,
    /// The cluster id of all nodes.
    pub cluster: ClusterId,
    /// The number of nodes in a complete set: 1, 3 or 5.
    pub replicas: usize,
    /// The number of nodes that must register before the store serves.
    pub founders: usize,
    /// The nodes that are not retired.
    pub nodes: BTreeMap<NodeId, NodeEntry>,
    /// The replica sets, by the id of their group of the sharded store.
    pub sets: BTreeMap<Gid, ReplicaSet>,
    /// The nodes that have left for good.
    pub retired: BTreeSet<NodeId>,
    /// The nodes whose set was recovered without them. They may have writes that it lacks.
    pub displaced: BTreeSet<NodeId>,
    /// The groups whose replicas are to be deleted. A mere absence would not do, because a recovered
    /// registry may lack a group that has data.
    pub dropped: BTreeSet<Gid>,
    last_node: NodeId,
    last_gid: Gid,
}

/// What the registry knows about one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeEntry {
    /// The random id of the node's data directory.
    pub disk: DiskId,
    /// Where the others reach the node, as `HOST:PORT`.
    pub address: String,
    /// The node's failure domain. Empty if it has none.
    pub zone: String,
    /// Whether the node is to be taken out of its groups and retired.
    pub is_leaving: bool,
    /// The build that the node has last reported.
    pub build: Build,
}

/// The program that a node runs. The default is this one, in a cluster of version 1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Build {
    /// The release, such as `0.1.0`.
    pub version: String,
    /// The wire versions that it offers to other nodes: from the cluster version to the newest that it knows.
    pub wire: VersionRange,
}

/// The nodes that hold the replicas of one group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaSet {
    /// The nodes, including those that are leaving.
    pub nodes: BTreeSet<NodeId>,
    /// The node that founds the set's groups alone. The others join them.
    pub founder: NodeId,
    /// What the shardmaster is to do with the group.
    pub phase: Phase,
}

/// The part of its life that a replica set is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The group is getting its voters. It has never been offered shards, so it can be abandoned.
    Founding,
    /// The group is to own shards.
    Serving,
    /// The group is to hand its shards over.
    Draining,
}

/// One of the Paxos groups of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum GroupId {
    /// A group of the sharded store.
    Shards(Gid),
    /// The registry.
    Registry,
    /// The shardmaster.
    Shardmaster,
    /// The lock service.
    Locks,
}

/// A change of the registry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Sets the state of a new cluster; see [`Registry::founded`].
    Found(Box<Registry>),
    /// Makes a new disk a spare, with the next node id.
    Register(NodeEntry),
    /// Sets the address and the zone of a node.
    Move {
        /// The node.
        node: NodeId,
        /// The node's new address.
        address: String,
        /// The node's new zone.
        zone: String,
    },
    /// Adds a spare to a set.
    Assign(NodeId, Gid),
    /// Lets a node leave.
    Leave {
        /// The node.
        node: NodeId,
        /// A spare that takes its place.
        successor: Option<NodeId>,
        /// A set that drains, so that the node is no longer needed or gets a successor.
        drain: Option<Gid>,
    },
    /// Lets a node stay.
    Stay {
        /// The node.
        node: NodeId,
        /// The node of its set that was to take its place, and leaves instead.
        successor: Option<NodeId>,
        /// A draining set that serves again.
        resume: Option<Gid>,
    },
    /// Forgets a leaving node that no group has as a member.
    Retire(NodeId),
    /// Makes a set of these spares, with the next group id.
    Form(BTreeSet<NodeId>),
    /// Lets a founding set serve.
    Admit(Gid),
    /// Lets a set drain.
    Drain(Gid),
    /// Dissolves a set that has drained. Its nodes become spares.
    Drop(Gid),
    /// Lets a node leave whose set was recovered without it.
    Displace(NodeId),
    /// Sets the build of a node, after an upgrade or a downgrade.
    Report(NodeId, Build),
    /// Raises the cluster version. A node of release 0.1 cannot decode this, so submit it only if
    /// [all nodes are ready](Registry::ready_version).
    Finalize(ClusterVersion),
}

/// A [`Change`], and the version to which it applies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The version of the registry from which the change was planned.
    pub version: u64,
    /// What is to change.
    pub change: Change,
}

/// The result of a [`Command`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response(pub Result<(), Refusal>);

/// The reason why the registry has refused a change. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The registry has another version, or is not founded yet. Read it again.
    #[error("the registry has changed meanwhile")]
    Outdated,
    /// There are [`MAX_NODES`] nodes, or all ids are used.
    #[error("a cluster has at most {MAX_NODES} nodes at a time, and 65535 in its life")]
    Full,
    /// The change does not fit the nodes or sets that it names.
    #[error("the change does not fit the registry")]
    Invalid,
}

impl Service for Registry {
    type Command = Command;
    type Response = Response;
    type Query = ();
    type QueryResult = Self;

    const NAME: &'static str = "registry";

    fn apply(&mut self, Command { version, change }: Command) -> Response {
        // Other nodes can reach the founder before it has logged the first change.
        let is_early = self.version == 0 && !matches!(change, Change::Found(_));
        if version != self.version || is_early {
            return Response(Err(Refusal::Outdated));
        }

        // A change may be refused halfway, so it is made on a copy.
        let mut next = Self { version: version + 1, ..self.clone() };
        let result = next.change(change);
        if result.is_ok() {
            *self = next;
        }
        Response(result)
    }

    fn query(&self, (): ()) -> Self {
        self.clone()
    }

    /// Only nodes change the registry, because they check what it cannot.
    fn validate_command(sender: Option<NodeId>, _: &Command) -> Result<(), RequestError> {
        if sender.is_none() {
            return Err(RequestError::Malformed);
        }
        Ok(())
    }

    /// A repeated command names an old version, and is refused.
    fn is_idempotent(_: &Command) -> bool {
        true
    }
}

impl Registry {
    /// Makes a change. After a refusal, the caller must discard this state.
    fn change(&mut self, change: Change) -> Result<(), Refusal> {
        match change {
            Change::Found(founded) => {
                require(self.nodes.is_empty() && founded.version == self.version)?;
                *self = *founded;
            }
            Change::Register(entry) => self.register(entry)?,
            Change::Move { node, address, zone } => {
                let entry = self.entry_mut(node)?;
                entry.address = address;
                entry.zone = zone;
                require(entry.is_valid())?;
            }
            Change::Report(node, build) => {
                require(build.cluster_version() >= self.cluster_version())?;
                let entry = self.entry_mut(node)?;
                entry.build = build;
                require(entry.is_valid())?;
            }
            Change::Assign(node, gid) => self.assign(node, gid)?,
            Change::Leave { node, successor, drain } => {
                self.entry_mut(node)?.is_leaving = true;
                if let Some(successor) = successor {
                    let gid = self.set_of(node).ok_or(Refusal::Invalid)?;
                    self.assign(successor, gid)?;
                }
                if let Some(gid) = drain {
                    self.drain(gid)?;
                }
            }
            Change::Stay { node, successor, resume } => self.stay(node, successor, resume)?,
            Change::Displace(node) => {
                self.entry_mut(node)?.is_leaving = true;
                self.displaced.insert(node);
            }
            Change::Retire(node) => {
                let entry = self.nodes.remove(&node).ok_or(Refusal::Invalid)?;
                require(entry.is_leaving)?;
                for set in self.sets.values_mut() {
                    set.nodes.remove(&node);
                }
                self.retired.insert(node);
            }
            Change::Form(nodes) => self.form(nodes)?,
            Change::Admit(gid) => {
                let set = self.set_mut(gid)?;
                require(set.phase == Phase::Founding)?;
                set.phase = Phase::Serving;
            }
            Change::Drain(gid) => self.drain(gid)?,
            Change::Drop(gid) => {
                let set = self.sets.remove(&gid).ok_or(Refusal::Invalid)?;
                require(set.phase == Phase::Draining)?;
                self.dropped.insert(gid);
            }
            Change::Finalize(version) => {
                require((self.cluster_version()..=self.ready_version()).contains(&version))?;
                for entry in self.nodes.values_mut() {
                    entry.build.wire.oldest = version.0;
                }
            }
        }
        Ok(())
    }

    /// Adds a node, unless its disk is known.
    fn register(&mut self, entry: NodeEntry) -> Result<(), Refusal> {
        require(entry.is_valid() && !entry.is_leaving)?;
        require(entry.build.cluster_version() >= self.cluster_version())?;
        if self.node_with(entry.disk).is_some() {
            return Ok(());
        }

        if self.nodes.len() >= MAX_NODES {
            return Err(Refusal::Full);
        }
        self.last_node.0 = self.last_node.0.checked_add(1).ok_or(Refusal::Full)?;
        self.nodes.insert(self.last_node, entry);
        Ok(())
    }

    fn form(&mut self, nodes: BTreeSet<NodeId>) -> Result<(), Refusal> {
        self.last_gid.0 = self.last_gid.0.checked_add(1).ok_or(Refusal::Full)?;
        let founder = *nodes.first().ok_or(Refusal::Invalid)?;

        // The set begins empty, so that `assign` checks each node.
        let set = ReplicaSet { nodes: BTreeSet::new(), founder, phase: Phase::Founding };
        self.sets.insert(self.last_gid, set);
        for node in nodes {
            self.assign(node, self.last_gid)?;
        }
        Ok(())
    }

    fn drain(&mut self, gid: Gid) -> Result<(), Refusal> {
        require(gid != FIRST_SET)?;
        self.set_mut(gid)?.phase = Phase::Draining;
        Ok(())
    }

    fn stay(
        &mut self,
        node: NodeId,
        successor: Option<NodeId>,
        resume: Option<Gid>,
    ) -> Result<(), Refusal> {
        self.entry_mut(node)?.is_leaving = false;
        if let Some(successor) = successor {
            self.entry_mut(successor)?.is_leaving = true;
        }
        if let Some(gid) = resume {
            let set = self.set_mut(gid)?;
            require(set.phase == Phase::Draining)?;
            set.phase = Phase::Serving;
        }

        // The set may have been filled while the node was leaving.
        require(self.set_of(node).is_none_or(|gid| self.staying(gid).count() <= self.replicas))
    }

    fn assign(&mut self, node: NodeId, gid: Gid) -> Result<(), Refusal> {
        require(self.is_spare(node) && self.staying(gid).count() < self.replicas)?;
        self.set_mut(gid)?.nodes.insert(node);
        Ok(())
    }

    fn entry_mut(&mut self, node: NodeId) -> Result<&mut NodeEntry, Refusal> {
        self.nodes.get_mut(&node).ok_or(Refusal::Invalid)
    }

    fn set_mut(&mut self, gid: Gid) -> Result<&mut ReplicaSet, Refusal> {
        self.sets.get_mut(&gid).ok_or(Refusal::Invalid)
    }

    /// Returns version 1 of a new cluster, in which `founder` is node 1 and the whole first set.
    #[must_use]
    pub fn founded(
        cluster: ClusterId,
        replicas: usize,
        founders: usize,
        founder: NodeEntry,
    ) -> Self {
        let node = NodeId(1);
        let set = ReplicaSet { nodes: [node].into(), founder: node, phase: Phase::Founding };
        Self {
            version: 1,
            cluster,
            replicas,
            founders,
            nodes: [(node, founder)].into(),
            sets: [(FIRST_SET, set)].into(),
            last_node: node,
            last_gid: FIRST_SET,
            ..Self::default()
        }
    }

    /// Skips the ids and versions that a lost majority may have issued.
    pub fn skip_ids(&mut self) {
        self.version += SKIPPED_VERSIONS;
        self.last_node.0 = self.last_node.0.saturating_add(SKIPPED_IDS);
        self.last_gid.0 = self.last_gid.0.saturating_add(SKIPPED_IDS.into());
    }

    /// Returns this state with other addresses for some nodes.
    #[must_use]
    pub fn with_addresses(mut self, addresses: &BTreeMap<NodeId, String>) -> Self {
        for (node, entry) in &mut self.nodes {
            if let Some(address) = addresses.get(node) {
                entry.address.clone_from(address);
            }
        }
        self
    }

    /// Returns the newest formats that the nodes may use. It is a part of their builds, and no field of
    /// its own, so that a client of release 0.1 can still decode the registry.
    #[must_use]
    pub fn cluster_version(&self) -> ClusterVersion {
        let versions = self.nodes.values().map(|entry| entry.build.cluster_version());
        versions.max().unwrap_or(ClusterVersion::V1)
    }

    /// Returns the newest version that all nodes have reported to know, also spares and nodes that are down.
    #[must_use]
    pub fn ready_version(&self) -> ClusterVersion {
        let versions = self.nodes.values().map(|entry| ClusterVersion(entry.build.wire.newest));
        versions.min().unwrap_or(ClusterVersion::V1)
    }

    /// Returns the nodes whose last reported build does not know `version`.
    #[must_use]
    pub fn nodes_lacking(&self, version: ClusterVersion) -> Vec<NodeId> {
        let lacking = self.nodes.iter().filter(|(_, entry)| entry.build.wire.newest < version.0);
        lacking.map(|(node, _)| *node).collect()
    }

    /// Returns the node that has this disk.
    #[must_use]
    pub fn node_with(&self, disk: DiskId) -> Option<NodeId> {
        self.nodes.iter().find(|(_, entry)| entry.disk == disk).map(|(node, _)| *node)
    }

    /// Iterates over the other nodes that have the address of `node`. They are earlier or later disks
    /// of its machine, unless one of them has yet to register a move.
    pub fn sharing_address(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        let address = self.nodes.get(&node).map(|entry| &entry.address);
        let same = self.nodes.iter().filter(move |(_, entry)| Some(&entry.address) == address);
        same.map(|(other, _)| *other).filter(move |other| *other != node)
    }

    /// Returns the set that `node` is in.
    #[must_use]
    pub fn set_of(&self, node: NodeId) -> Option<Gid> {
        self.sets.iter().find(|(_, set)| set.nodes.contains(&node)).map(|(gid, _)| *gid)
    }

    /// Returns whether `node` is listed and not leaving.
    #[must_use]
    pub fn is_staying(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|entry| !entry.is_leaving)
    }

    /// Returns whether `node` stays and is in no set.
    #[must_use]
    pub fn is_spare(&self, node: NodeId) -> bool {
        self.is_staying(node) && self.set_of(node).is_none()
    }

    /// Iterates over the nodes of a set, including those that are leaving.
    pub fn nodes_of(&self, gid: Gid) -> impl Iterator<Item = NodeId> + Clone {
        self.sets.get(&gid).into_iter().flat_map(|set| &set.nodes).copied()
    }

    /// Iterates over the nodes of a set that are not leaving.
    pub fn staying(&self, gid: Gid) -> impl Iterator<Item = NodeId> + Clone {
        self.nodes_of(gid).filter(|node| self.is_staying(*node))
    }

    /// Returns the zone of `node`, which is empty if it has none.
    #[must_use]
    pub fn zone(&self, node: NodeId) -> &str {
        self.nodes.get(&node).map_or("", |entry| &entry.zone)
    }

    /// Returns whether any node that stays has a zone.
    #[must_use]
    pub fn has_zones(&self) -> bool {
        self.nodes.values().any(|entry| !entry.is_leaving && !entry.zone.is_empty())
    }

    /// Returns the number of voters that each group could have with the nodes that stay.
    #[must_use]
    pub fn possible_voters(&self) -> usize {
        let nodes = self.nodes.values().filter(|entry| !entry.is_leaving).count();
        voters_among(nodes.min(self.replicas))
    }

    /// Returns how many of the [`founders`](Self::founders) have yet to register.
    #[must_use]
    pub fn missing_founders(&self) -> usize {
        self.founders.saturating_sub(self.last_node.0.into())
    }
}

/// Returns how many of `nodes` nodes vote. It is odd, because one more would tolerate no more failures.
pub(crate) fn voters_among(nodes: usize) -> usize {
    if nodes.is_multiple_of(2) { nodes.saturating_sub(1) } else { nodes }
}

fn require(condition: bool) -> Result<(), Refusal> {
    if condition { Ok(()) } else { Err(Refusal::Invalid) }
}

impl NodeEntry {
    fn is_valid(&self) -> bool {
        let names = [&self.address, &self.zone, &self.build.version];
        !self.address.is_empty() && names.iter().all(|name| name.len() <= MAX_NAME_BYTES)
    }
}

impl Build {
    /// Returns this program, as a node of a cluster of `version`.
    #[must_use]
    pub fn at(version: ClusterVersion) -> Self {
        Self { version: env!("CARGO_PKG_VERSION").to_owned(), wire: VersionRange::since(version) }
    }

    fn cluster_version(&self) -> ClusterVersion {
        ClusterVersion(self.wire.oldest).max(ClusterVersion::V1)
    }
}

impl Default for Build {
    fn default() -> Self {
        Self::at(ClusterVersion::V1)
    }
}

impl GroupId {
    /// Returns the name in tables and metrics, which for a group of shards is only its number.
    #[must_use]
    pub fn label(self) -> String {
        if let Self::Shards(gid) = self { gid.0.to_string() } else { self.to_string() }
    }

    /// Iterates over the groups that a replica set holds.
    pub fn of_set(gid: Gid) -> impl Iterator<Item = Self> + Clone {
        let services: &[Self] =
            if gid == FIRST_SET { &[Self::Registry, Self::Shardmaster, Self::Locks] } else { &[] };
        std::iter::once(Self::Shards(gid)).chain(services.iter().copied())
    }

    /// Returns the set that holds this group.
    #[must_use]
    pub fn set(self) -> Gid {
        if let Self::Shards(gid) = self { gid } else { FIRST_SET }
    }

    /// Returns the id by which requests name this group. Only those of the sharded store have one.
    #[must_use]
    pub fn gid(self) -> Gid {
        if let Self::Shards(gid) = self { gid } else { Gid::NONE }
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shards(gid) => gid.fmt(f),
            Self::Registry => f.write_str("registry"),
            Self::Shardmaster => f.write_str("shardmaster"),
            Self::Locks => f.write_str("locks"),
        }
    }
}
