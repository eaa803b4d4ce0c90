//! What a node reports to its program.

use std::sync::Arc;

use bytes::Bytes;
use protocol::NodeId;
use serde::{Deserialize, Serialize};

use crate::{GroupIdentity, Membership, Message, RequestError, SnapshotChunk, Status};

/// Something that the program must do or may want to know.
///
/// Handle events in the order in which they come. A [`Send`](Self::Send) may be dropped. Any other
/// event comes only once, so a program that cannot handle it must drop the node and open it again.
///
/// `C` is the program's means to answer a client, such as the sender of a channel. Each `client`
/// passed to `propose`, `read` or `change_membership` comes back in exactly one event, unless the
/// node fails or is dropped first.
#[derive(Debug)]
pub enum Event<C> {
    /// Send this message to node [`Message::to`]. Do not wait for that node: a lost message is sent
    /// again. If the connection fails, call [`report_unreachable`](crate::Node::report_unreachable).
    Send(Message),
    /// Apply this command to the state. Every node gets the same commands in the same order.
    Committed {
        /// The group. Save it with the state and the index, as an [`Applied`](crate::Applied).
        group: GroupIdentity,
        /// The command's number in the log. Indexes grow, but have gaps: an index is
        /// `slot << 16 | place`, where `place` counts the commands of a slot from 1.
        index: u64,
        /// The command. It shares the memory of its whole batch, so copy what the state keeps.
        command: Bytes,
        /// The client to answer. `None` if the command was proposed on another node or before a
        /// restart, or if its client has come back in [`Failed`](Self::Failed).
        client: Option<C>,
    },
    /// Answer a read from the current state. All commands that the read must see came earlier.
    ReadReady {
        /// The client to answer.
        client: C,
    },
    /// A proposal, a read or a change of the membership failed.
    Failed {
        /// The client to answer.
        client: C,
        /// The reason. After [`RequestError::OutcomeUnknown`] the command may still be committed.
        /// After any other error it never will be, and repeating it is safe.
        error: RequestError,
    },
    /// This node has found a leader or has lost contact with it. A newer leader may already exist.
    LeaderChanged {
        /// The leader, which may be this node.
        leader: Option<NodeId>,
    },
    /// This node has a new membership, or a change that it was asked for is complete.
    ///
    /// Without a client, the event comes at each start and whenever the node learns of a change, though
    /// a node that lags may skip some. [`Node::address`](crate::Node::address) is already up to date.
    MembershipChanged {
        /// The membership.
        membership: Arc<Membership>,
        /// The client to answer, in a further event once a majority of the new voters has the change.
        client: Option<C>,
    },
    /// The log has grown by [`compact_after`](crate::Config::compact_after) bytes. Save the state
    /// durably, then call [`compact`](crate::Node::compact). Until then the log keeps growing, in
    /// the storage and in memory.
    ///
    /// The log that `open` loads counts as growth. The event can come right after a restart or an
    /// installed snapshot, when the state is already saved. Saving it again is harmless. It also comes
    /// when a lost state was rebuilt from a peer's log, because this node's own log lacks those commands.
    CompactionDue,
    /// A peer needs commands that this node has compacted. Call
    /// [`send_snapshot`](crate::Node::send_snapshot). The peer waits for up to ten minutes, then
    /// asks another node or this one again.
    SnapshotRequested {
        /// The peer.
        by: NodeId,
    },
    /// A part of a peer's snapshot arrived. After the last part, save the snapshot durably, replace
    /// the state with it, and call [`snapshot_installed`](crate::Node::snapshot_installed). If the
    /// snapshot is unusable, call [`refuse_snapshot`](crate::Node::refuse_snapshot) instead.
    SnapshotChunk(SnapshotChunk),
    /// The program's state ends before the log begins, and no peer is sending a newer one.
    ///
    /// The node votes and keeps asking, but returns no commands and answers no reads. Start a member
    /// whose state is intact, or open this node with a newer state. The event comes about every five
    /// seconds, and is logged as an error.
    StateMissing,
}

/// The state of a [`Node`](crate::Node) or [`RawNode`](crate::raw_node::RawNode), for monitoring.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The role, leader, ballot, members and progress. Progress is in slots: `index >> 16`.
    pub consensus: Status,
    /// The index of the last command that the program has received.
    pub applied: u64,
    /// The size of the records that the storage must keep, in bytes.
    pub log_bytes: u64,
}
