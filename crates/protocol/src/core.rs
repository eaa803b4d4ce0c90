//! What a deciding machine is: four nouns, one verb, one question.

use std::fmt::Debug;

use crate::{CallId, Effects, NodeId, Time};

/// A machine that decides. Four nouns and one verb.
///
/// Recovery is not part of the trait: each core has a pure constructor from its records. The
/// driver or simulator sends one [`Input::Wake`] as the first event of every life.
pub trait Core: Sized {
    /// What this core can be asked, by a peer, by itself or by its own process.
    type Request: Clone + Debug;
    /// What it answers.
    type Reply: Clone + Debug;
    /// What it must never forget.
    type Record: Clone + Debug;
    /// What it announces unasked to the layer above.
    type Output: Debug;

    /// Changes the core and says what must be done. Total, deterministic, never waits.
    fn step(&mut self, now: Time, input: Input<Self>, fx: &mut Effects<Self>);

    /// When to send [`Input::Wake`]. A time already past means: once the inbox has been emptied.
    fn deadline(&self) -> Option<Time>;
}

/// What can happen to a core.
pub enum Input<C: Core> {
    /// Somebody asks. Answer `responder` now, later or never; at most once.
    Request {
        /// The right to answer.
        responder: Responder,
        /// What is asked.
        request: C::Request,
    },
    /// A node answered a call of ours. Its words rest on its disk, ours included.
    Reply(PeerReply<C::Reply>),
    /// A call of ours came to nothing as far as we know. A hint, never a fact.
    CallFailed {
        /// Whom we had called.
        to: NodeId,
        /// Which call.
        call: CallId,
    },
    /// The oldest unsaved record is overdue (`false`), or the log caught up again (`true`).
    DiskHealthy(bool),
    /// Time is up: do everything that is due. Also the first event of every life.
    Wake,
}

/// The right to answer one request, once: not `Clone`, and only a [`RawNode`](crate::RawNode) makes one.
#[must_use = "a caller that is dropped is never answered"]
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct Responder(pub(crate) Origin);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Origin {
    Loopback { me: NodeId, call: CallId },
    External { request_id: u64, peer: Option<NodeId> },
}

impl Responder {
    /// The node that asked: proved by its connection, or this node itself. `None` for a client or
    /// the own process.
    #[must_use]
    pub fn peer(&self) -> Option<NodeId> {
        match self.0 {
            Origin::Loopback { me, .. } => Some(me),
            Origin::External { peer, .. } => peer,
        }
    }
}

/// A reply that really came from `from`. Only a [`RawNode`](crate::RawNode) makes one, and a node's
/// reply to itself passes its own log first, so a tally that takes `&PeerReply<_>` cannot count an
/// unsaved vote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerReply<R> {
    pub(crate) from: NodeId,
    pub(crate) call: CallId,
    pub(crate) reply: R,
}

impl<R> PeerReply<R> {
    /// Who answered.
    #[must_use]
    pub fn from(&self) -> NodeId {
        self.from
    }

    /// Which call of ours is answered.
    #[must_use]
    pub fn call(&self) -> CallId {
        self.call
    }

    /// What was answered.
    #[must_use]
    pub fn reply(&self) -> &R {
        &self.reply
    }

    /// The same answer in the words of another layer.
    #[must_use]
    pub fn map<T>(self, f: impl FnOnce(R) -> T) -> PeerReply<T> {
        PeerReply { from: self.from, call: self.call, reply: f(self.reply) }
    }

    /// Splits the answer from who gave it, so that a core can move it instead of cloning it. The
    /// returned [`PeerReply`] of nothing still proves where it came from.
    #[must_use]
    pub fn split(self) -> (PeerReply<()>, R) {
        (PeerReply { from: self.from, call: self.call, reply: () }, self.reply)
    }
}

/// A word that may leave before the records saved beside it are durable, and why that is safe.
///
/// Implemented next to the message. A promise or a vote must never have it; `cargo xtask tidy`
/// compares the list of implementations with the one in the design.
pub trait Immediate {
    /// Why nothing in this word rests on an unsaved record.
    const SAFE_BECAUSE: &'static str;
}
