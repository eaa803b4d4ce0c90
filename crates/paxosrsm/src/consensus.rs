//! The interface between a replica and its consensus protocol.
//!
//! [`Consensus`] is the I/O-free core that orders commands. To run one in a server, also implement
//! [`ConsensusEngine`](crate::ConsensusEngine).

use paxos::core::{LocalReply, Paxos, Reply};
use protocol::{Core, NodeId};

pub use paxos::{
    RequestError, Slot, Status,
    core::{LocalRequest, Output},
};

/// A consensus core that orders commands, such as [`Paxos`] or [`SingleNode`](crate::single_node::SingleNode).
///
/// A replica makes five requests: [`LocalRequest::Propose`], [`LocalRequest::ReadIndex`],
/// [`LocalRequest::Compact`], [`LocalRequest::PauseDelivery`] and [`LocalRequest::Install`]. It acts on
/// [`Output::Decided`], whose value holds the commands of a slot, and on [`Output::ReadReady`],
/// [`Output::NeedSnapshot`] and [`Output::VotesLost`]. The implementation defines its own peer
/// messages and log records.
///
/// # Contract
///
/// `conformance::consensus` tests these rules.
///
/// - Committed entries are output in order, without gaps, each once.
/// - All outputs use `output_immediately`, so that the replica receives them in the same step.
/// - A proposal may be lost, or be committed without a reply to its proposer.
/// - A read is ready only after every command acknowledged before it has been output.
pub trait Consensus: Core<Request: From<LocalRequest>, Output = Output> {
    /// Returns the error if `reply` reports that one of the replica's requests failed.
    fn request_error(reply: &Self::Reply) -> Option<RequestError>;

    /// Returns the leader known to this node, which may be out of date.
    fn leader(&self) -> Option<NodeId>;

    /// Returns the state and counters that `synod status` shows.
    fn status(&self) -> Status;

    /// Returns whether other nodes could supply a snapshot if this node's is damaged.
    fn has_peers(&self) -> bool {
        true
    }

    /// Called if the snapshot named by [`Output::NeedSnapshot`] is unusable. The next such output
    /// should name another peer.
    fn on_snapshot_rejected(&mut self) {}
}

impl Consensus for Paxos {
    fn request_error(reply: &Reply) -> Option<RequestError> {
        match reply {
            Reply::LocalReply(LocalReply::Error(error)) => Some(*error),
            _ => None,
        }
    }

    fn leader(&self) -> Option<NodeId> {
        Self::leader(self)
    }

    fn status(&self) -> Status {
        Self::status(self)
    }

    fn has_peers(&self) -> bool {
        Self::has_peers(self)
    }

    fn on_snapshot_rejected(&mut self) {
        self.fetch_from_next_peer();
    }
}
