//! How replicas agree on an order: the seam below which consensus lives.
//!
//! The contract, checked by [`suite`](crate::suite): decisions come as *free* outputs, in order,
//! gapless, each once. A proposal may be lost, and must then be proposed again; it may be decided
//! although its proposer was told nothing. A query comes back only when every command that was
//! acknowledged before it was asked has been handed out.

use paxos::{LocalReply, Paxos, Reply};
pub use paxos::{Output, Request, RequestError, Slot as Index, Status};
use protocol::{Core, NodeId};

/// A consensus core that orders commands, such as [`Paxos`] or [`SingleNode`].
///
/// A replica makes four requests: [`Request::Propose`], [`Request::ReadIndex`],
/// [`Request::Compact`] and [`Request::Install`]. It acts on three outputs: [`Output::Decided`],
/// whose value is a [`paxos::batch`], [`Output::ReadReady`] and [`Output::NeedSnapshot`]. The
/// implementation defines its own peer messages and log records.
///
/// # Contract
///
/// [`conformance::consensus`](crate::conformance::consensus) tests these rules.
///
/// - Committed entries are output in order, without gaps, each once.
/// - All outputs use `output_immediately`, so that the replica receives them in the same step.
/// - A proposal may be lost, or be committed without a reply to its proposer.
/// - A read is ready only after every command acknowledged before it has been output.
pub trait Consensus: Core<Request: From<Request>, Output = Output> {
    /// Returns the error if `reply` reports that one of the replica's requests failed.
    fn request_error(reply: &Self::Reply) -> Option<RequestError>;

    /// Returns the leader known to this node, which may be out of date.
    fn leader(&self) -> Option<NodeId>;

    /// Returns the state and counters that `synod status` shows.
    fn status(&self) -> Status;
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
}
