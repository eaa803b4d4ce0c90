//! How replicas agree on an order: the seam below which consensus lives.
//!
//! The contract, checked by [`suite`](crate::suite): decisions come as *free* outputs, in order,
//! gapless, each once. A proposal may be lost, and must then be proposed again; it may be decided
//! although its proposer was told nothing. A query comes back only when every command that was
//! acknowledged before it was asked has been handed out.

use paxos::{LocalReply, Paxos, Reply};
pub use paxos::{Output, Request, RequestError, Slot as Index, Status};
use protocol::{Core, NodeId};

/// Agreement on an order of commands: Multi-Paxos, or one node alone.
///
/// A replica makes four requests: [`Request::Propose`], [`Request::Ask`], [`Request::Compact`] and
/// [`Request::Install`]. It acts on three outputs: [`Output::Decided`], whose value is a
/// [`paxos::batch`], [`Output::ReadReady`] and [`Output::NeedSnapshot`]. The messages between peers
/// and the log records are the implementation's own.
pub trait Consensus: Core<Request: From<Request>, Output = Output> {
    /// The reason, if this reply refuses a request of the replica.
    fn request_error(reply: &Self::Reply) -> Option<RequestError>;

    /// The leader, as far as this node knows.
    fn leader(&self) -> Option<NodeId>;

    /// The figures that `synod status` shows.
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
