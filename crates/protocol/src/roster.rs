//! The roster, which binds each node id of a group to one disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    pin::Pin,
};

use serde::{Deserialize, Serialize};

use crate::{Gid, NodeId, Rng};

/// The random id of a data directory, drawn when the directory is created.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct DiskId(pub u64);

crate::display_newtype!(DiskId, "{:016x}");

/// The id of a cluster: a hash of the random ids of the disks that founded it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub u64);

crate::display_newtype!(ClusterId, "{:016x}");

/// What a node durably knows about itself and the other members of its group.
///
/// A node that has lost its disk has lost its promises, and must not vote again under its id. A
/// node with an empty disk cannot tell whether it is new or has voted before. A new group therefore
/// goes through *founding* before any member votes. Each member reads the others' durable rosters
/// and takes two steps:
///
/// 1. Once it has seen all members, it saves the list of their disk ids. The list never changes.
/// 2. It becomes *founded* once all members have saved the same list, or once it sees a founded
///    member with that list.
///
/// A founded node exchanges votes only with the listed disks. Every member has the list, so one
/// surviving disk keeps any number of empty ones from founding the group again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Roster {
    /// The node's id.
    pub node: NodeId,
    /// The node's disk.
    pub disk: DiskId,
    /// All members, including this node.
    pub members: BTreeSet<NodeId>,
    /// A description of the initial state, such as the kind of store or the restored snapshot.
    /// Nodes with different origins cannot form a group.
    pub origin: String,
    /// The cluster that the group joins, or `None` if the group is a cluster of its own.
    pub parent: Option<ClusterId>,
    /// The disk of every member. Empty until all are known.
    pub disks: BTreeMap<NodeId, DiskId>,
    /// Whether all members are known to have noted the same disks.
    pub is_founded: bool,
}

impl Roster {
    /// Returns the cluster id, once the group is founded.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        let hash = self.disks.values().fold(0, |hash, disk| Rng::new(hash ^ disk.0).next_u64());
        self.is_founded.then(|| self.parent.unwrap_or(ClusterId(hash)))
    }

    /// Returns whether this node may exchange votes with `node` on `disk`.
    #[must_use]
    pub fn admits(&self, node: NodeId, disk: DiskId) -> bool {
        self.is_founded && self.disks.get(&node) == Some(&disk)
    }

    /// Returns whether the roster of `other` shows that this node can never vote in its group.
    #[must_use]
    pub fn is_refused_by(&self, other: &Self) -> bool {
        let is_noted = other.disks.get(&self.node) == Some(&self.disk);
        // `other` became founded only after every member had saved `disks`. If this node has no
        // such list, its disk is new or was restored from a copy made before founding.
        let has_forgotten = other.is_founded && self.disks.is_empty();
        has_forgotten || !(other.disks.is_empty() || is_noted)
    }

    /// Describes what keeps `other` from founding a group with this node.
    #[must_use]
    pub fn mismatch(&self, other: &Self) -> Option<String> {
        if other.members != self.members {
            Some("it has another list of members".to_owned())
        } else if other.origin != self.origin {
            Some(format!("it starts as `{}`, and this node as `{}`", other.origin, self.origin))
        } else if other.parent != self.parent {
            Some("the two nodes do not join the same cluster".to_owned())
        } else {
            None
        }
    }

    /// Returns the roster after the next step of founding, if the rosters of `others` allow one.
    /// Those rosters may be outdated, and some members may be missing.
    ///
    /// The result must be durable before the node uses it or sends it to a peer.
    #[must_use]
    pub fn advance(&self, others: &[Self]) -> Option<Self> {
        if self.is_founded {
            return None;
        }
        let usable = others
            .iter()
            .filter(|other| self.mismatch(other).is_none() && !self.is_refused_by(other));
        let all = || usable.clone().chain([self]);
        let disks: BTreeMap<_, _> = all().map(|roster| (roster.node, roster.disk)).collect();
        let is_complete = disks.keys().eq(&self.members);
        if self.disks.is_empty() {
            let agrees = usable.clone().all(|other| other.disks.is_empty() || other.disks == disks);
            return (is_complete && agrees).then(|| Self { disks, ..self.clone() });
        }
        let is_founded = (is_complete && all().all(|roster| roster.disks == self.disks))
            || all().any(|roster| roster.is_founded && roster.disks == self.disks);
        is_founded.then(|| Self { is_founded, ..self.clone() })
    }
}

/// The storage of a node's [`Roster`]. It also notes which logs are in use: a roster that outlived a
/// log would otherwise let the node vote without its promises.
pub trait RosterStore: Send + Sync {
    /// Returns the roster last saved, or one that holds only the id of a new disk.
    fn load(&self) -> Roster;

    /// Replaces the roster atomically. May block, because it is called only before the node serves.
    fn save(&self, roster: &Roster) -> io::Result<()>;

    /// Returns whether [`note_log_used`](Self::note_log_used) was ever called for `group`.
    fn is_log_used(&self, group: Gid) -> bool;

    /// Saves, with the roster, that the log of `group` has had a record. May block, because it is
    /// called only once for each group.
    fn note_log_used(&self, group: Gid) -> io::Result<()>;

    /// Waits until all that was saved is durable, for stores whose `save` returns before that.
    fn wait_until_durable(&self) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(std::future::ready(()))
    }
}
