//! The [`Core`] trait with its inputs, effects and actions.
//!
//! A core does no I/O. It asks for [`Action`]s, which are *held* until the records saved so far are
//! durable. They are then *released* to the *driver*, the code that does the I/O.

use std::{collections::VecDeque, fmt::Debug};

use crate::{CallId, DiskHealth, Lsn, NodeId, Time};

/// The deterministic, I/O-free logic of one participant in a protocol.
///
/// Recovery is not part of the trait: each core has a constructor that takes its records. The first
/// input after every start or restart is [`Input::Wake`].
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
    /// The health of the disk has changed. A core starts with a [fast](DiskHealth::Fast) disk.
    DiskHealth(DiskHealth),
    /// The deadline has passed, or the core has just started. After this step, [`Core::deadline`]
    /// must be `None` or in the future.
    Wake,
}

/// A single-use handle for replying to a request. Only a [`DurableCore`](crate::DurableCore)
/// creates one that reaches a caller.
#[must_use = "dropping a responder leaves its request unanswered"]
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct Responder(pub(crate) Origin);

/// The source of a request, which determines where its reply goes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Origin {
    /// The core has called itself.
    Loopback { me: NodeId, call: CallId },
    /// The driver has delivered the request of a peer, a client or the local process.
    External { peer: Option<NodeId>, request_id: u64 },
    /// Nobody waits for the reply.
    Detached,
}

impl Responder {
    /// Returns a responder for work that nobody has requested. Its reply is dropped.
    pub fn detached() -> Self {
        Self(Origin::Detached)
    }

    /// Returns the node that sent the request, which may be this one. Returns `None` for a client
    /// or the local process.
    #[must_use]
    pub fn peer(&self) -> Option<NodeId> {
        match self.0 {
            Origin::Loopback { me, .. } => Some(me),
            Origin::External { peer, .. } => peer,
            Origin::Detached => None,
        }
    }

    /// Returns the id that the driver gave the request, or `None` if the core called itself.
    #[must_use]
    pub fn request_id(&self) -> Option<u64> {
        match self.0 {
            Origin::Loopback { .. } | Origin::Detached => None,
            Origin::External { request_id, .. } => Some(request_id),
        }
    }
}

/// A reply together with its sender.
///
/// Only a [`DurableCore`](crate::DurableCore) creates one, and a node's reply to itself waits for
/// its log. A quorum count that requires a `&PeerReply<_>` therefore sees only durable votes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerReply<R> {
    pub(crate) from: NodeId,
    pub(crate) call: CallId,
    pub(crate) reply: R,
}

impl<R> PeerReply<R> {
    /// Makes up a reply, for tests that stand in for a [`DurableCore`](crate::DurableCore).
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn new(from: NodeId, reply: R) -> Self {
        Self { from, call: CallId(0), reply }
    }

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
/// A promise or a vote must never implement this.
pub trait Immediate {
    /// The reason why the message does not depend on any record that could still be lost.
    const SAFE_BECAUSE: &'static str;
}

/// The records and actions that a core's steps have produced.
///
/// A core can only append effects; it cannot inspect, reorder or remove them.
pub struct Effects<C: Core> {
    pub(crate) me: NodeId,
    /// Saved records that the driver has not taken yet.
    pub(crate) records: VecDeque<C::Record>,
    /// Actions that wait for the log, oldest first.
    pub(crate) held: VecDeque<HeldAction<C>>,
    /// The number of actions that the current step added to `held`. The LSN that they wait for is
    /// known only when the step ends, because the step may still save more records.
    pub(crate) held_in_step: usize,
    /// Released actions, for the driver.
    pub(crate) ready: VecDeque<Action<C>>,
    /// Released messages from this node to itself.
    pub(crate) loopback: VecDeque<Loopback<C>>,
    /// The LSN of the last saved record, durable or not.
    pub(crate) saved: Lsn,
    pub(crate) next_call: CallId,
}

/// Conversions from the messages of an inner core `I` to those of the enclosing core `C`.
pub struct MessageMap<I: Core, C: Core> {
    /// Converts an outgoing request.
    pub request: fn(I::Request) -> C::Request,
    /// Converts a reply.
    pub reply: fn(I::Reply) -> C::Reply,
    /// Converts a log record.
    pub record: fn(I::Record) -> C::Record,
    /// Converts an output that waits for the log.
    pub output: fn(I::Output) -> C::Output,
}

impl<C: Core> Effects<C> {
    pub(crate) fn new(me: NodeId, saved: Lsn) -> Self {
        Self {
            me,
            records: VecDeque::new(),
            held: VecDeque::new(),
            held_in_step: 0,
            ready: VecDeque::new(),
            loopback: VecDeque::new(),
            saved,
            next_call: CallId(1),
        }
    }

    /// Appends a record to the log and returns its LSN, for a later
    /// [`truncate_log`](Self::truncate_log).
    pub fn save(&mut self, record: C::Record) -> Lsn {
        self.records.push_back(record);
        self.saved.0 += 1;
        self.saved
    }

    /// Calls `to` once every record saved in this step and in all earlier ones is durable.
    pub fn send(&mut self, to: NodeId, request: C::Request) -> CallId {
        self.hold(HeldAction::Send { to, call: self.next_call, request });
        self.take_call_id()
    }

    /// Replies once every record saved in this step and in all earlier ones is durable.
    pub fn reply(&mut self, responder: Responder, reply: C::Reply) {
        self.hold(HeldAction::Reply { request_id: responder, reply });
    }

    /// Replies to this core as if it had called itself, and returns the id of that call. The reply
    /// waits for the log like any other.
    pub fn reply_to_self(&mut self, reply: C::Reply) -> CallId {
        self.reply(Responder(Origin::Loopback { me: self.me, call: self.next_call }), reply);
        self.take_call_id()
    }

    /// Emits `output` once every record saved in this step and in all earlier ones is durable.
    pub fn output(&mut self, output: C::Output) {
        self.hold(HeldAction::Output(output));
    }

    /// Lets the log discard the records below `first_needed` once every record saved so far is durable.
    ///
    /// The log [may keep some](crate::Log::truncate_prefix), so recovery must work from any earlier
    /// record too.
    pub fn truncate_log(&mut self, first_needed: Lsn) {
        self.hold(HeldAction::TruncateLog(first_needed));
    }

    /// Calls `to` without waiting for the log.
    pub fn send_immediately<M: Immediate + Into<C::Request>>(
        &mut self,
        to: NodeId,
        request: M,
    ) -> CallId {
        self.release_send(to, self.next_call, request);
        self.take_call_id()
    }

    /// Replies without waiting for the log.
    pub fn reply_immediately<M: Immediate + Into<C::Reply>>(
        &mut self,
        responder: Responder,
        reply: M,
    ) {
        self.release_reply(responder, reply);
    }

    /// Emits `output` without waiting for the log.
    pub fn output_immediately<M: Immediate + Into<C::Output>>(&mut self, output: M) {
        self.ready.push_back(Action::Output(output.into()));
    }

    /// Runs a step of a core that is embedded in this one, and adds its effects to `self`. Its held
    /// actions still wait for the log.
    ///
    /// Returns the inner core's immediate outputs. They depend only on durable records, so the
    /// caller can act on them in the current step.
    pub fn nest<I: Core>(
        &mut self,
        map: MessageMap<I, C>,
        step: impl FnOnce(&mut Effects<I>),
    ) -> Vec<I::Output> {
        // The two cores share one log and one sequence of call ids.
        let mut inner = Effects::<I>::new(self.me, self.saved);
        inner.next_call = self.next_call;
        step(&mut inner);
        self.saved = inner.saved;
        self.next_call = inner.next_call;

        while let Some(record) = inner.records.pop_front() {
            self.records.push_back((map.record)(record));
        }
        while let Some(action) = inner.held.pop_front() {
            self.hold(action.wrap(&map));
        }
        while let Some(message) = inner.loopback.pop_front() {
            self.loopback.push_back(message.wrap(&map));
        }

        let mut outputs = Vec::new();
        while let Some(action) = inner.ready.pop_front() {
            match action {
                Action::Output(output) => outputs.push(output),
                action => self.ready.push_back(action.wrap(&map)),
            }
        }
        outputs
    }

    fn hold(&mut self, action: HeldAction<C>) {
        self.held.push_back(action);
        self.held_in_step += 1;
    }

    /// Queues an action for the driver, or for loopback delivery if it is addressed to this node.
    pub(crate) fn release(&mut self, action: HeldAction<C>) {
        match action {
            HeldAction::Send { to, call, request } => self.release_send(to, call, request),
            HeldAction::Reply { request_id, reply } => self.release_reply(request_id, reply),
            HeldAction::Output(output) => self.ready.push_back(Action::Output(output)),
            HeldAction::TruncateLog(first_needed) => {
                self.ready.push_back(Action::TruncateLog(first_needed));
            }
        }
    }

    fn release_send(&mut self, to: NodeId, call: CallId, request: impl Into<C::Request>) {
        if to == self.me {
            self.loopback.push_back(Loopback::Request { call, request: request.into() });
        } else {
            self.ready.push_back(Action::Send { to, call, request: request.into() });
        }
    }

    fn release_reply(&mut self, responder: Responder, reply: impl Into<C::Reply>) {
        match responder.0 {
            Origin::Loopback { call, .. } => {
                self.loopback.push_back(Loopback::Reply { call, reply: reply.into() });
            }
            Origin::External { request_id, .. } => {
                self.ready.push_back(Action::Reply { request_id, reply: reply.into() });
            }
            Origin::Detached => {}
        }
    }

    /// Uses up `next_call`. Callers queue their message first, so that it is built in place.
    fn take_call_id(&mut self) -> CallId {
        let call = self.next_call;
        self.next_call.0 += 1;
        call
    }
}

/// An action that has not been released yet. The `request_id` of a reply is still a [`Responder`].
pub(crate) type HeldAction<C> = Action<C, Responder>;

/// Work that the driver must carry out. `T` identifies the recipient of a reply.
#[derive(Debug)]
pub enum Action<C: Core, T = u64> {
    /// Call a peer, and pass the result to [`DurableCore::on_reply`](crate::DurableCore::on_reply)
    /// or [`DurableCore::on_call_failed`](crate::DurableCore::on_call_failed).
    Send {
        /// The request to send.
        request: C::Request,
        /// The peer to call.
        to: NodeId,
        /// The id to pass back with the result.
        call: CallId,
    },
    /// Reply to a pending request.
    Reply {
        /// The reply to send.
        reply: C::Reply,
        /// The id that was passed to [`DurableCore::on_request`](crate::DurableCore::on_request).
        request_id: T,
    },
    /// Deliver this output to the layer above.
    Output(C::Output),
    /// Discard the log records below this LSN.
    TruncateLog(Lsn),
}

impl<I: Core, T> Action<I, T> {
    fn wrap<C: Core>(self, map: &MessageMap<I, C>) -> Action<C, T> {
        match self {
            Self::Send { to, call, request } => {
                Action::Send { to, call, request: (map.request)(request) }
            }
            Self::Reply { request_id, reply } => {
                Action::Reply { request_id, reply: (map.reply)(reply) }
            }
            Self::Output(output) => Action::Output((map.output)(output)),
            Self::TruncateLog(first_needed) => Action::TruncateLog(first_needed),
        }
    }
}

/// A message from a node to itself. Bypasses the network, but waits for the log like any other.
pub(crate) enum Loopback<C: Core> {
    Request { request: C::Request, call: CallId },
    Reply { reply: C::Reply, call: CallId },
}

impl<I: Core> Loopback<I> {
    fn wrap<C: Core>(self, map: &MessageMap<I, C>) -> Loopback<C> {
        match self {
            Self::Request { call, request } => {
                Loopback::Request { call, request: (map.request)(request) }
            }
            Self::Reply { call, reply } => Loopback::Reply { call, reply: (map.reply)(reply) },
        }
    }
}
