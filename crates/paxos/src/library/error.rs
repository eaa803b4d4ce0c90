//! The errors that stop a node.

use std::io;

use crate::{ConfigError, GroupIdentity};

/// The reason why a node cannot start or continue. The node is unusable afterwards: drop it, remove
/// the cause, and open a new one.
///
/// The failure of a single request is a [`RequestError`](crate::RequestError) instead.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration is invalid, or differs from that of another member of a new group.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The storage failed, or its records are damaged or incomplete.
    #[error("the node's storage failed: {0}")]
    Storage(#[from] io::Error),
    /// The storage was created with another node id or another mode.
    #[error(
        "the storage was created with another node id or another mode: open it with its \
         original configuration"
    )]
    WrongStorage,
    /// `applied` lies before the start of the log, and the group has no other member that could
    /// supply the commands in between. Keep the storage, and open the node with a newer state.
    #[error(
        "the program's state is damaged or ends before the log begins, and the node has no peers: \
         restore the state for which `compact` or `snapshot_installed` was last called"
    )]
    StateTooOld,
    /// The program's state was built by another group, for example by an earlier one on the same
    /// machines. Keep the storage, and open the node with a state of this group or the initial one.
    #[error(
        "the program's state belongs to the group {state}, but this node to the group {own}: \
         restore a state of this group, or start with the initial state"
    )]
    ForeignState {
        /// The group in [`Applied`](crate::Applied).
        state: GroupIdentity,
        /// The group of this node's log.
        own: GroupIdentity,
    },
    /// The node starts from its initial state, but its [`origin`](crate::Config::origin) is not that
    /// of the group which it joins or belongs to. Keep the storage, and correct state and origin.
    #[error(
        "this node's origin is not its group's: start it with the initial state and the origin \
         that the founders had"
    )]
    OtherOrigin,
    /// This node id has been used with records that the storage no longer holds. The node may have
    /// forgotten its votes, and voting again could undo a committed command.
    ///
    /// If this happens before the first start of the group is complete, empty all its storages.
    ///
    /// An older copy of the storage gets this error too, if a peer knows of a later vote.
    #[error(
        "this node has lost its log and must not vote again: start it with its original storage, \
         or replace it by a node with a new id; but if the node is new, start it with the initial \
         state"
    )]
    StorageLost,
    /// This node was removed from its group, which no longer needs its storage.
    #[error("this node was removed from its group: stop it, and do not use its id again")]
    Removed,
    /// Another member was [forced](crate::Node::force_membership) to go on without this node.
    #[error(
        "the group was recovered without this node, which may have commands that the group has \
         lost: keep its state for a comparison, and do not use its id again"
    )]
    LeftBehind,
}

impl Error {
    /// Copies the error. An I/O error keeps only its kind and its text.
    pub(crate) fn duplicate(&self) -> Self {
        match self {
            Self::Config(error) => Self::Config(error.clone()),
            Self::Storage(error) => Self::Storage(io::Error::new(error.kind(), error.to_string())),
            Self::WrongStorage => Self::WrongStorage,
            Self::StateTooOld => Self::StateTooOld,
            Self::ForeignState { state, own } => Self::ForeignState { state: *state, own: *own },
            Self::OtherOrigin => Self::OtherOrigin,
            Self::StorageLost => Self::StorageLost,
            Self::Removed => Self::Removed,
            Self::LeftBehind => Self::LeftBehind,
        }
    }
}

/// Returns the I/O error for a message or record that cannot be used.
pub(crate) fn invalid_data(reason: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_string())
}
