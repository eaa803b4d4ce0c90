//! Ballots and slots.

use std::fmt;

use protocol::NodeId;
use serde::{Deserialize, Serialize};

/// A proposal number (*Paxos Made Simple*, section 2.2), ordered by round and then by node.
///
/// It contains its proposer's id, so two nodes never use the same ballot. `5.1` is round 5 of node 1.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ballot {
    /// The round, starting at 1.
    pub round: u64,
    /// The proposer, which is the only node that uses this ballot.
    pub node: NodeId,
}

impl Ballot {
    /// A ballot lower than any that a candidate uses.
    pub const NONE: Self = Self { round: 0, node: NodeId(0) };
}

impl fmt::Display for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.round, self.node.0)
    }
}

protocol::debug_as_display!(Ballot);

/// The number of a Paxos instance (section 3), starting at 0. Each slot is decided on its own.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Slot(pub u64);

impl Slot {
    /// The highest valid slot. It is far enough below `u64::MAX` that increments cannot overflow.
    pub const MAX: Self = Self(1 << 62);
    /// The end (exclusive) of all slots.
    pub const END: Self = Self::MAX.next();

    /// Returns the following slot.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

protocol::display_newtype!(Slot, "{}");
protocol::debug_as_display!(Slot);
