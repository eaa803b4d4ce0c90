//! What a program saves with its state, so that a node can check that state and go on from it.

use serde::{Deserialize, Serialize};

use crate::GroupIdentity;

/// The last command in a program's state. Save it atomically with that state, and pass it to
/// [`Node::open`](crate::Node::open).
///
/// Both fields come with each [`Event::Committed`](crate::Event::Committed) and each
/// [`SnapshotChunk`](crate::SnapshotChunk).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// The group that has committed the command. Every group numbers its commands in the same way, so
    /// the index alone would also fit the log of another group.
    pub group: GroupIdentity,
    /// The index of the command, or 0 in the initial state.
    pub index: u64,
}

impl Applied {
    /// The initial state, which has no command and so belongs to no group. This is also the default.
    pub const NOTHING: Self = Self { group: GroupIdentity(0), index: 0 };
}
