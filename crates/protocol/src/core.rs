//! The [`Core`] trait with its inputs, effects and actions.

use std::fmt::Debug;

use crate::{CallId, Effects, NodeId, Time};

/// The deterministic, I/O-free logic of one participant in a protocol.
///
/// Recovery is not part of the trait: each core has a constructor that takes its records. The first
/// input of every incarnation is [`Input::Wake`].
pub trait Core: Sized {
    /// A request from a peer, a client, the local process or the core itself.
    type Request: Clone + Debug;
    /// The reply to a request.
    type Reply: Clone + Debug;
    /// A log record: state that must survive a crash.
    type Record: Clone + Debug;
    /// A notification for the layer above.
    type Output: Debug;

    /// Handles one input and appends its effects to `fx`. Must accept any input and must not block.
    fn step(&mut self, now: Time, input: Input<Self>, fx: &mut Effects<Self>);

    /// Returns the time of the next [`Input::Wake`]. A time in the past fires after the current
    /// batch of requests.
    fn deadline(&self) -> Option<Time>;
}

/// An input to [`Core::step`].
pub enum Input<C: Core> {
    /// A request arrived. The core may reply now, later or never.
    Request {
        /// The handle for replying.
        responder: Responder,
        /// The request.
        request: C::Request,
    },
    /// A peer or this node itself replied to a call. The state that the reply depends on is durable
    /// at the sender.
    Reply(PeerReply<C::Reply>),
    /// A call got no reply. The peer may still have executed it, or may do so later.
    CallFailed {
        /// The peer that was called.
        to: NodeId,
        /// The failed call.
        call: CallId,
    },
    /// A record has waited too long for its sync (`false`), or the disk has recovered (`true`).
    DiskHealthy(bool),
    /// The deadline has passed, or the core has just started. After this step, the deadline must
    /// not be due.
    Wake,
}

/// A single-use handle for replying to a request. Only a [`RawNode`](crate::RawNode) creates one.
#[must_use = "dropping a responder leaves its request unanswered"]
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct Responder(pub(crate) Origin);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Origin {
    Loopback { me: NodeId, call: CallId },
    External { request_id: u64, peer: Option<NodeId> },
}

impl Responder {
    /// Returns the node that sent the request, which may be this one. Returns `None` for a client
    /// or the local process.
    #[must_use]
    pub fn peer(&self) -> Option<NodeId> {
        match self.0 {
            Origin::Loopback { me, .. } => Some(me),
            Origin::External { peer, .. } => peer,
        }
    }
}

/// A reply together with its sender.
///
/// Only a [`RawNode`](crate::RawNode) creates one, and a node's reply to itself waits for its log.
/// A quorum count that requires a `&PeerReply<_>` therefore sees only durable votes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerReply<R> {
    pub(crate) from: NodeId,
    pub(crate) call: CallId,
    pub(crate) reply: R,
}

impl<R> PeerReply<R> {
    /// Returns the sender.
    #[must_use]
    pub fn from(&self) -> NodeId {
        self.from
    }

    /// Returns the id of the call that this reply belongs to.
    #[must_use]
    pub fn call(&self) -> CallId {
        self.call
    }

    /// Returns the payload.
    #[must_use]
    pub fn reply(&self) -> &R {
        &self.reply
    }

    /// Converts the payload, keeping the sender and the call id.
    #[must_use]
    pub fn map<T>(self, f: impl FnOnce(R) -> T) -> PeerReply<T> {
        PeerReply { from: self.from, call: self.call, reply: f(self.reply) }
    }

    /// Moves the payload out. The remaining `PeerReply<()>` still proves that the sender replied.
    #[must_use]
    pub fn split(self) -> (PeerReply<()>, R) {
        (PeerReply { from: self.from, call: self.call, reply: () }, self.reply)
    }
}

/// Marks a message that may be sent before the pending records are durable.
///
/// A promise or a vote must never implement this. `cargo xtask tidy` checks all implementations
/// against a reviewed list.
pub trait Immediate {
    /// The reason why the message does not depend on any record that could still be lost.
    const SAFE_BECAUSE: &'static str;
}
