//! Quorums. Any two have a member in common, because each is a majority.

use std::collections::BTreeSet;

use protocol::NodeId;

/// The acceptors of a group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Members(BTreeSet<NodeId>);

impl Members {
    /// Returns the group of these nodes.
    #[must_use]
    pub fn new(nodes: impl IntoIterator<Item = NodeId>) -> Self {
        Self(nodes.into_iter().collect())
    }

    /// Returns whether the members for which `counts` is true form a quorum: more than half of all.
    ///
    /// Each member is asked once, so neither a repeated reply nor an outsider can add to a quorum.
    pub fn is_quorum(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        self.iter().filter(|member| counts(*member)).count() > self.0.len() / 2
    }

    /// Returns whether `node` is a member.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.0.contains(&node)
    }

    /// Returns the members in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = NodeId> {
        self.0.iter().copied()
    }
}
