//! Majority quorums. Safety depends on any two quorums having a node in common.

use protocol::{NodeId, PeerReply};

/// The voters of a group, sorted by id.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Members(Vec<NodeId>);

/// A set of voters, one bit per member.
///
/// Adding a voter requires a [`PeerReply`], even for this node's own vote. An acceptor replies only
/// after its sync, so a vote cannot be counted before it is durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Votes {
    bits: u16,
    count: u16,
}

impl Members {
    /// Sorts and deduplicates `members`.
    #[must_use]
    pub fn new(mut members: Vec<NodeId>) -> Self {
        members.sort_unstable();
        members.dedup();
        Self(members)
    }

    /// Returns the index of `node`, or `None` if it is not a member.
    #[must_use]
    #[inline]
    pub fn position(&self, node: NodeId) -> Option<usize> {
        self.0.iter().position(|member| *member == node)
    }

    /// Returns the members in order.
    pub fn iter(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.0.iter().copied()
    }

    /// Returns the number of members.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no members, which a valid configuration rules out.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the quorum size: more than half of the members.
    #[must_use]
    pub fn majority(&self) -> usize {
        self.0.len() / 2 + 1
    }

    /// Returns whether `votes` form a quorum.
    #[must_use]
    pub fn is_quorum(&self, votes: Votes) -> bool {
        votes.count() >= self.majority()
    }
}

impl Votes {
    /// Adds the sender of a reply. Returns `false` if it was already counted or is not a member.
    pub fn insert<R>(&mut self, members: &Members, origin: &PeerReply<R>) -> bool {
        members.position(origin.from()).is_some_and(|position| self.insert_at(position))
    }

    /// Adds `node` without a reply. Only a deliberate bug calls this; see `protocol::mutants`.
    pub(crate) fn insert_unchecked(&mut self, members: &Members, node: NodeId) {
        if let Some(position) = members.position(node) {
            self.insert_at(position);
        }
    }

    fn insert_at(&mut self, position: usize) -> bool {
        let is_new = !self.contains(position);
        self.bits |= 1 << position;
        self.count += u16::from(is_new);
        is_new
    }

    /// Returns whether the member at `position` has voted.
    #[must_use]
    pub fn contains(&self, position: usize) -> bool {
        self.bits & (1 << position) != 0
    }

    /// Returns the number of votes.
    #[must_use]
    pub fn count(&self) -> usize {
        usize::from(self.count)
    }
}
