//! Memberships: who votes, what a quorum is, and how that may change.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use protocol::{DiskId, NodeId, Rng};
use serde::{Deserialize, Serialize};

/// The maximum number of voters in a group.
pub const MAX_VOTERS: usize = 15;
/// The maximum number of learners in a group.
pub const MAX_LEARNERS: usize = 4;
/// The maximum length of a [`Member::address`], in bytes.
pub const MAX_ADDRESS_BYTES: usize = 255;

/// The distance between the numbers of a [forced](Membership::forced) membership and its
/// predecessor, for each unit of the survivor's id. No group makes this many changes.
const FORCED_DISTANCE: u64 = 1_000_000;

/// The members of a group. A group's memberships form one sequence, numbered from 0.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Membership {
    /// The group. It is the same in all its memberships.
    pub group: GroupIdentity,
    /// The place in the sequence.
    pub number: u64,
    /// The members whose votes count: 1 to [`MAX_VOTERS`].
    pub voters: BTreeMap<NodeId, Member>,
    /// The members that get the log but are not counted: at most [`MAX_LEARNERS`].
    pub learners: BTreeMap<NodeId, Member>,
    /// The ids of former members.
    pub retired: BTreeSet<NodeId>,
}

/// A hash of the disks that founded a group. It tells apart groups that use the same node ids.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct GroupIdentity(pub u64);

protocol::display_newtype!(GroupIdentity, "{:016x}");

/// What a group knows about one of its nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Member {
    /// The random id of the node's log. A node that loses its log loses this id with it.
    pub disk: DiskId,
    /// Where the others reach the node. This crate only stores it.
    pub address: String,
    /// The number of the membership that set `address`. [`Membership::apply`] fills it in.
    pub moved_in: u64,
}

/// The step from one membership to the next. None changes more than one voter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipChange {
    /// Adds a node as a learner. The node supplies the [`Member`], in its status.
    AddLearner(NodeId, Member),
    /// Makes a learner a voter.
    Promote(NodeId),
    /// Removes a voter or a learner, and retires its id.
    Remove(NodeId),
    /// Gives a member another address.
    Move {
        /// The member that has moved.
        node: NodeId,
        /// The new address.
        addr: String,
    },
}

impl Membership {
    /// Returns whether the voters for which `counts` is true form a quorum: more than half of all.
    ///
    /// Each voter is asked once, so neither a repeated reply nor a learner can add to a quorum.
    pub fn is_quorum(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        self.voters.keys().filter(|voter| counts(**voter)).count() > self.voters.len() / 2
    }

    /// Returns the next membership. It differs by at most one voter, so each of its quorums has a
    /// voter in common with each quorum of this one.
    ///
    /// # Errors
    ///
    /// If the change does not fit this membership, reuses an id, or exceeds a limit.
    pub fn apply(&self, change: &MembershipChange) -> Result<Self, ChangeError> {
        let mut next = Self { number: self.number + 1, ..self.clone() };
        match *change {
            MembershipChange::AddLearner(node, Member { disk, ref address, .. }) => {
                // Another disk under a used id would lack the votes that the id has cast.
                if self.member(node).is_some() || self.is_retired(node) {
                    return Err(ChangeError::IdUsed(node));
                }
                next.learners.insert(node, Member::new(disk, ""));
                next.set_address(node, address)?;
            }
            MembershipChange::Promote(node) => {
                if self.member(node).is_none() {
                    return Err(ChangeError::NoSuchMember(node));
                }
                let member = next.learners.remove(&node).ok_or(ChangeError::NotALearner(node))?;
                next.voters.insert(node, member);
            }
            MembershipChange::Remove(node) => {
                if self.member(node).is_none() {
                    return Err(ChangeError::NoSuchMember(node));
                }
                next.voters.remove(&node);
                next.learners.remove(&node);
                next.retired.insert(node);
            }
            MembershipChange::Move { node, ref addr } => {
                next.set_address(node, addr)?;
            }
        }

        next.check_limits()?;
        Ok(next)
    }

    fn set_address(&mut self, node: NodeId, address: &str) -> Result<(), ChangeError> {
        // Any number of members may have no address.
        if !address.is_empty()
            && let Some((user, _)) =
                self.members().find(|(id, member)| *id != node && member.address == address)
        {
            return Err(ChangeError::AddressInUse(user));
        }

        let member = self.voters.get_mut(&node).or(self.learners.get_mut(&node));
        let member = member.ok_or(ChangeError::NoSuchMember(node))?;
        member.address = address.to_owned();
        member.moved_in = self.number;
        Ok(())
    }

    pub(crate) fn check_limits(&self) -> Result<(), ChangeError> {
        if self.voters.is_empty() {
            Err(ChangeError::LastVoter)
        } else if self.voters.len() > MAX_VOTERS {
            Err(ChangeError::TooManyVoters)
        } else if self.learners.len() > MAX_LEARNERS {
            Err(ChangeError::TooManyLearners)
        } else if self.members().any(|(_, member)| member.address.len() > MAX_ADDRESS_BYTES) {
            Err(ChangeError::AddressTooLong)
        } else {
            Ok(())
        }
    }

    /// Returns membership 0 of the group that these voters found.
    #[must_use]
    pub fn founded(voters: BTreeMap<NodeId, Member>) -> Self {
        let hash = voters.values().fold(0, |hash, voter| Rng::new(hash ^ voter.disk.0).next_u64());
        Self { group: GroupIdentity(hash), voters, ..Self::default() }
    }

    /// Returns the membership with which `survivor` goes on alone after the loss of a majority.
    ///
    /// **This breaks agreement:** what only the others knew is lost. The number is higher than any
    /// that they can reach, so each of them that hears of it finds itself removed.
    #[must_use]
    pub fn forced(&self, survivor: NodeId) -> Self {
        let mut voters = BTreeMap::new();
        let mut retired = self.retired.clone();
        for (node, member) in self.members() {
            if node == survivor {
                voters.insert(node, member.clone());
            } else {
                retired.insert(node);
            }
        }

        let number = self.number + FORCED_DISTANCE * (u64::from(survivor.0) + 1);
        Self { group: self.group, number, voters, learners: BTreeMap::new(), retired }
    }

    /// Returns the voter or learner with this id.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.voters.get(&node).or_else(|| self.learners.get(&node))
    }

    /// Returns the voters and then the learners, each in ascending order.
    pub fn members(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        self.voters.iter().chain(&self.learners).map(|(node, member)| (*node, member))
    }

    /// Returns whether the votes of `node` count.
    #[must_use]
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voters.contains_key(&node)
    }

    /// Returns whether `node` was removed.
    #[must_use]
    pub fn is_retired(&self, node: NodeId) -> bool {
        self.retired.contains(&node)
    }
}

impl Member {
    /// Returns the member with this disk and address.
    pub fn new(disk: DiskId, address: impl Into<String>) -> Self {
        Self { disk, address: address.into(), moved_in: 0 }
    }
}

/// Prints the number and the ids, as in `membership 2 (voters n1 n2 n3, learners n4)`.
impl fmt::Display for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "membership {} (voters", self.number)?;
        for node in self.voters.keys() {
            write!(f, " {node}")?;
        }
        if !self.learners.is_empty() {
            write!(f, ", learners")?;
        }
        for node in self.learners.keys() {
            write!(f, " {node}")?;
        }
        write!(f, ")")
    }
}

protocol::debug_as_display!(Membership);

/// The reason why a [`MembershipChange`] was refused. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ChangeError {
    /// The request expected another membership. It may be the repeat of one that has succeeded.
    #[error("the membership is now number {current}; read it again")]
    Outdated {
        /// The number of the present membership.
        current: u64,
    },
    /// The leader is busy with its recovery, a transfer of leadership, or the previous change.
    #[error("an election or the previous change is not complete yet; retry shortly")]
    Pending,
    /// The group has no member with this id.
    #[error("{0} is not a member")]
    NoSuchMember(NodeId),
    /// The id belongs or has belonged to a member.
    #[error("the id {0} was used before; give the new node an id of its own")]
    IdUsed(NodeId),
    /// The node to promote is a voter.
    #[error("{0} is a voter already")]
    NotALearner(NodeId),
    /// This other member has the address.
    #[error("{0} has that address; remove or move it first")]
    AddressInUse(NodeId),
    /// The address exceeds [`MAX_ADDRESS_BYTES`].
    #[error("an address has at most {MAX_ADDRESS_BYTES} bytes")]
    AddressTooLong,
    /// The group has [`MAX_LEARNERS`] already.
    #[error("a group has at most {MAX_LEARNERS} learners; promote or remove one first")]
    TooManyLearners,
    /// The group has [`MAX_VOTERS`] already.
    #[error("a group has at most {MAX_VOTERS} voters; remove one first")]
    TooManyVoters,
    /// The node to remove is the only voter.
    #[error("a group needs a voter; promote another node first")]
    LastVoter,
    /// The healthy nodes are not a majority of the present voters, or of the new ones.
    #[error(
        "the group would lose its majority, because {unhealthy} is silent, slow or far behind; \
         repair or remove that node first"
    )]
    NoMajority {
        /// One of the voters that are not healthy.
        unhealthy: NodeId,
    },
    /// This one of two voters cannot be moved to an untried address, since neither could undo that.
    #[error("the majority needs {0}; add a voter first, or restart all nodes with the new address")]
    Needed(NodeId),
    /// The learner to promote has not caught up, or does not answer.
    #[error("{learner} has not caught up (it lacks {slots} slots); retry once it has")]
    Lagging {
        /// The learner.
        learner: NodeId,
        /// The committed slots that it lacked at its last reply.
        slots: u64,
    },
    /// The group runs in [`Mode::Explicit`](crate::Mode::Explicit), or on a consensus protocol with
    /// fixed members.
    #[error("this group cannot change its members")]
    Unsupported,
}
