//! Who lives in a small world, and what is on its way in it.

use std::sync::Arc;

use pbservice::{Config, Replica, Reply, Request, config::FORWARD_BACKOFF};
use protocol::{CallId, Lsn, NodeId, RawNode, Time};

use super::{
    canonical::{CanonicalState, digest},
    history::{Op, OpResult},
};

/// One process that runs a server.
#[derive(Clone)]
pub(crate) struct Process {
    pub(crate) node: NodeId,
    pub(crate) is_up: bool,
    pub(crate) raw_node: Arc<SharedNode>,
    /// On its own clock.
    pub(crate) now: Time,
    /// Worked out when the world is tidied.
    pub(crate) canonical: Option<CanonicalState>,
}

/// A desk that many worlds look at. Whoever wants to change it makes a copy of its own.
pub(crate) struct SharedNode(pub(crate) RawNode<Replica>);

impl Clone for SharedNode {
    fn clone(&self) -> Self {
        Self(self.0.fork())
    }
}

impl Process {
    pub(crate) fn new(node: NodeId, addr: String) -> Self {
        let core = Replica::recover(Config::new(node, addr), []);
        let raw_node = Arc::new(SharedNode(RawNode::new(node, core, Lsn(0))));
        Self { node, is_up: true, raw_node, now: Time::ZERO, canonical: None }
    }

    pub(crate) fn core(&self) -> &Replica {
        self.raw_node.0.core()
    }

    /// Equal for equal states.
    pub(crate) fn digest(&self) -> u64 {
        self.canonical().digest
    }

    pub(crate) fn canonical(&self) -> &CanonicalState {
        self.canonical.as_ref().expect("a tidy world")
    }

    /// Says which state it is in.
    pub(crate) fn canonicalize(&mut self) {
        if self.canonical.is_none() {
            self.canonical = Some(CanonicalState::new(self.core(), self.now));
        }
    }

    pub(crate) fn deadline(&self) -> Time {
        self.raw_node.0.deadline().expect("a server always has plans")
    }

    /// What this call is to it by now.
    pub(crate) fn call_kind(&self, call: CallId) -> CallKind {
        match call {
            call if self.canonical().ping == Some(call) => CallKind::Ping,
            call if self.canonical().forward == Some(call) => CallKind::Forward,
            _ => CallKind::Abandoned,
        }
    }

    /// Whether a forward is under way.
    pub(crate) fn is_forwarding(&self) -> bool {
        self.is_up && self.canonical().forward.is_some()
    }

    /// Whether it only waits a moment before it forwards again.
    pub(crate) fn is_backing_off(&self) -> bool {
        self.is_up
            && self.deadline() > self.now
            && self.deadline() <= self.now.plus(FORWARD_BACKOFF)
    }
}

/// What a call is to the one who made it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum CallKind {
    Ping,
    Forward,
    Abandoned,
}

/// Who speaks or listens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Endpoint {
    Service,
    /// Every process that runs this server.
    Server(NodeId),
    Process(usize),
    Client(usize),
}

#[derive(Debug)]
pub(crate) enum Payload {
    Request(Request),
    Reply(Reply),
    /// To the client's request of this number.
    ClientReply(usize, OpResult),
}

/// What is on its way.
#[derive(Clone)]
pub(crate) struct Message {
    pub(crate) from: Endpoint,
    pub(crate) to: Endpoint,
    pub(crate) payload: Arc<Payload>,
    pub(crate) call: CallId,
    /// Of its words.
    pub(crate) digest: u64,
}

impl Message {
    pub(crate) fn new(from: Endpoint, to: Endpoint, call: CallId, payload: Payload) -> Self {
        let digest = digest(&format!("{payload:?}"));
        Self { from, to, call, payload: Arc::new(payload), digest }
    }
}

/// A client and its errands.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Client {
    pub(crate) program: Arc<[Op]>,
    /// Its session.
    pub(crate) session: u64,
    /// How many of them are done.
    pub(crate) completed: usize,
    /// How often the one under way was asked for.
    pub(crate) attempts: u8,
    /// The last value it saw.
    pub(crate) last_read: Option<String>,
}

impl Client {
    pub(crate) fn is_done(&self) -> bool {
        self.completed == self.program.len()
    }
}

/// What some searches do without, so that they can try everything else.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Reductions {
    /// A ping that is on its way for any time, and an answer to one that only says what is known.
    /// A ping arrives at once or was never sent.
    pub(crate) instant_pings: bool,
    /// An answer that nobody waits for any more.
    pub(crate) drop_stale_replies: bool,
    /// A forward that brings nothing new, and whose answer nobody waits for.
    pub(crate) drop_stale_forwards: bool,
}
