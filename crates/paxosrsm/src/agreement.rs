//! How replicas agree on an order: the seam below which consensus lives.
//!
//! The contract, checked by [`suite`](crate::suite): decisions come as *free* outputs, in order,
//! gapless, each once. A proposal may be lost, and must then be proposed again; it may be decided
//! although its proposer was told nothing. A query comes back only when every command that was
//! acknowledged before it was asked has been handed out.

pub use paxos::{Output, Refusal as Refused, Request, Slot as Index, Status};
use paxos::{Paxos, Reply, Told};
use protocol::{Core, NodeId};

/// Agreement on an order of commands: Multi-Paxos, or one node alone.
///
/// A replica makes four requests: [`Request::Propose`], [`Request::Ask`], [`Request::Compact`] and
/// [`Request::Install`]. It acts on three outputs: [`Output::Decided`], whose value is a
/// [`paxos::batch`], [`Output::Readable`] and [`Output::NeedSnapshot`]. The messages between peers
/// and the log records are the implementation's own.
pub trait Agreement: Core<Request: From<Request>, Output = Output> {
    /// The reason, if this reply refuses a request of the replica.
    fn refused(reply: &Self::Reply) -> Option<Refused>;

    /// The leader, as far as this node knows.
    fn leader(&self) -> Option<NodeId>;

    /// The figures that `synod status` shows.
    fn status(&self) -> Status;
}

impl Agreement for Paxos {
    fn refused(reply: &Reply) -> Option<Refused> {
        match reply {
            Reply::Told(Told::Refused(refusal)) => Some(*refusal),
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
