//! The processes, clients and messages of the model.

use std::sync::Arc;

use pbservice::{Config, Replica, Reply, Request, internals::FORWARD_BACKOFF};
use protocol::{CallId, DurableCore, Lsn, NodeId, Time};

use super::{
    canonical::{CanonicalState, digest},
    history::{Op, OpResult},
};

/// One process that runs a server.
#[derive(Clone)]
pub(crate) struct Process {
    pub(crate) node: NodeId,
    pub(crate) is_up: bool,
    pub(crate) durable_core: Arc<SharedNode>,
    /// The process's local clock.
    pub(crate) now: Time,
    /// Cached by `canonicalize`.
    pub(crate) canonical: Option<CanonicalState>,
}

/// A copy-on-write node, shared between states of the search.
pub(crate) struct SharedNode(pub(crate) DurableCore<Replica>);

impl Clone for SharedNode {
    fn clone(&self) -> Self {
        Self(self.0.fork())
    }
}

impl Process {
    pub(crate) fn new(node: NodeId, addr: String) -> Self {
        let core = Replica::recover(Config::new(node, addr), []);
        let durable_core = Arc::new(SharedNode(DurableCore::new(node, core, Lsn(0))));
        Self { node, is_up: true, durable_core, now: Time::ZERO, canonical: None }
    }

    pub(crate) fn core(&self) -> &Replica {
        self.durable_core.0.core()
    }

    /// Returns a hash that is equal for equivalent states.
    pub(crate) fn digest(&self) -> u64 {
        self.canonical().digest
    }

    pub(crate) fn canonical(&self) -> &CanonicalState {
        self.canonical.as_ref().expect("the process was canonicalized")
    }

    /// Computes the canonical state, unless it is cached.
    pub(crate) fn canonicalize(&mut self) {
        if self.canonical.is_none() {
            self.canonical = Some(CanonicalState::new(self.core(), self.now));
        }
    }

    pub(crate) fn deadline(&self) -> Time {
        self.durable_core.0.deadline().expect("a ping is always scheduled")
    }

    /// Returns which pending call, if any, `call` identifies.
    pub(crate) fn call_kind(&self, call: CallId) -> CallKind {
        match call {
            call if self.canonical().ping == Some(call) => CallKind::Ping,
            call if self.canonical().forward == Some(call) => CallKind::Forward,
            _ => CallKind::Abandoned,
        }
    }

    /// Returns whether a forward (a batch for the backup) is in flight.
    pub(crate) fn is_forwarding(&self) -> bool {
        self.is_up && self.canonical().forward.is_some()
    }

    /// Returns whether the process is waiting to retry a forward.
    pub(crate) fn is_backing_off(&self) -> bool {
        self.is_up
            && self.deadline() > self.now
            && self.deadline() <= self.now.plus(FORWARD_BACKOFF)
    }
}

/// The pending call that a call id identifies; `Abandoned` if the caller no longer waits for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum CallKind {
    Ping,
    Forward,
    Abandoned,
}

/// The sender or recipient of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Endpoint {
    Service,
    /// Any process with this node id.
    Server(NodeId),
    Process(usize),
    Client(usize),
}

#[derive(Debug)]
pub(crate) enum Payload {
    Request(Request),
    Reply(Reply),
    /// The result of the client's operation with this index.
    ClientReply {
        op_index: usize,
        result: OpResult,
    },
}

/// A message in flight.
#[derive(Clone)]
pub(crate) struct Message {
    pub(crate) from: Endpoint,
    pub(crate) to: Endpoint,
    pub(crate) payload: Arc<Payload>,
    pub(crate) call: CallId,
    /// A hash of the payload.
    pub(crate) digest: u64,
}

impl Message {
    pub(crate) fn new(from: Endpoint, to: Endpoint, call: CallId, payload: Payload) -> Self {
        let digest = digest(&format!("{payload:?}"));
        Self { from, to, call, payload: Arc::new(payload), digest }
    }
}

/// A client that runs a fixed list of operations.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Client {
    pub(crate) program: Arc<[Op]>,
    pub(crate) session: u64,
    /// The number of completed operations, which is also the index of the current one.
    pub(crate) completed: usize,
    /// The number of attempts at the current operation.
    pub(crate) attempts: u8,
    /// The result of the last get.
    pub(crate) last_read: Option<String>,
}

impl Client {
    pub(crate) fn is_done(&self) -> bool {
        self.completed == self.program.len()
    }
}

/// Simplifications that keep an exhaustive search small enough to finish.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Reductions {
    /// Deliver pings immediately. Do the same for their replies, unless they carry new information.
    pub(crate) instant_pings: bool,
    /// Drop replies to abandoned calls unless they carry new information.
    pub(crate) drop_stale_replies: bool,
    /// Drop abandoned forwards unless they carry new items.
    pub(crate) drop_stale_forwards: bool,
}
