//! What steps want done. A core can only add to it.

use std::collections::VecDeque;

use crate::{
    Action, CallId, Core, Immediate, Lsn, NodeId, Responder,
    core::Origin,
    raw_node::{HeldAction, Loopback},
};

/// The records and actions that a core's steps have produced.
///
/// A core can only append effects; it cannot inspect, reorder or remove them.
pub struct Effects<C: Core> {
    pub(crate) me: NodeId,
    pub(crate) records: Vec<C::Record>,
    /// Actions that wait for the log, oldest first.
    pub(crate) held: VecDeque<HeldAction<C>>,
    /// The number of actions that the current step added to `held`. Their barrier is set when the
    /// step ends, because they also wait for records saved later in the same step.
    pub(crate) held_in_step: usize,
    /// Released actions, for the driver.
    pub(crate) ready: VecDeque<Action<C>>,
    /// Released messages from this node to itself.
    pub(crate) loopback: VecDeque<Loopback<C>>,
    pub(crate) saved: Lsn,
    pub(crate) last_call_id: u64,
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
            records: Vec::new(),
            held: VecDeque::new(),
            held_in_step: 0,
            ready: VecDeque::new(),
            loopback: VecDeque::new(),
            saved,
            last_call_id: 0,
        }
    }

    /// Appends a record to the log and returns its LSN, for a later
    /// [`truncate_log`](Self::truncate_log).
    pub fn save(&mut self, record: C::Record) -> Lsn {
        self.records.push(record);
        self.saved.0 += 1;
        self.saved
    }

    /// Calls `to` once every record saved in this step and in all earlier ones is durable.
    pub fn send(&mut self, to: NodeId, request: C::Request) -> CallId {
        let call = self.next_call_id();
        self.hold(HeldAction::Send { to, call, request });
        call
    }

    /// Replies once every record saved in this step and in all earlier ones is durable.
    pub fn reply(&mut self, responder: Responder, reply: C::Reply) {
        self.hold(HeldAction::Reply { request_id: responder, reply });
    }

    /// Emits `output` once every record saved in this step and in all earlier ones is durable.
    pub fn output(&mut self, output: C::Output) {
        self.hold(HeldAction::Output(output));
    }

    /// Discards the records below `first_needed` once every record saved so far is durable.
    pub fn truncate_log(&mut self, first_needed: Lsn) {
        self.hold(HeldAction::TruncateLog(first_needed));
    }

    /// Calls `to` without waiting for the log.
    pub fn send_immediately<M: Immediate + Into<C::Request>>(
        &mut self,
        to: NodeId,
        request: M,
    ) -> CallId {
        let call = self.next_call_id();
        self.release(HeldAction::Send { to, call, request: request.into() });
        call
    }

    /// Replies without waiting for the log.
    pub fn reply_immediately<M: Immediate + Into<C::Reply>>(
        &mut self,
        responder: Responder,
        reply: M,
    ) {
        self.release(HeldAction::Reply { request_id: responder, reply: reply.into() });
    }

    /// Emits `output` without waiting for the log.
    pub fn output_immediately<M: Immediate + Into<C::Output>>(&mut self, output: M) {
        self.release(HeldAction::Output(output.into()));
    }

    /// Runs a step of an inner core and adds its effects to these. Held actions stay held.
    ///
    /// Returns the inner core's immediate outputs. They depend only on durable records, so the
    /// caller can act on them in the current step.
    pub fn nest<I: Core>(
        &mut self,
        map: MessageMap<I, C>,
        step: impl FnOnce(&mut Effects<I>),
    ) -> Vec<I::Output> {
        let mut inner = Effects::<I>::new(self.me, self.saved);
        inner.last_call_id = self.last_call_id;
        step(&mut inner);
        self.saved = inner.saved;
        self.last_call_id = inner.last_call_id;
        self.records.extend(inner.records.into_iter().map(map.record));
        self.held_in_step += inner.held_in_step;
        self.held.extend(inner.held.into_iter().map(|action| action.map(&map)));
        self.loopback.extend(inner.loopback.into_iter().map(|message| message.map(&map)));
        let mut outputs = Vec::new();
        for action in inner.ready {
            match action {
                Action::Output(output) => outputs.push(output),
                action => self.ready.push_back(action.map(&map)),
            }
        }
        outputs
    }

    fn hold(&mut self, action: HeldAction<C>) {
        self.held.push_back(action);
        self.held_in_step += 1;
    }

    /// Queues an action for the driver, or for loopback delivery if it is addressed to this node.
    #[inline]
    pub(crate) fn release(&mut self, action: HeldAction<C>) {
        match action {
            HeldAction::Send { to, call, request } if to == self.me => {
                self.loopback.push_back(Loopback::Request { call, request });
            }
            HeldAction::Send { to, call, request } => {
                self.ready.push_back(Action::Send { to, call, request });
            }
            HeldAction::Reply { request_id: Responder(Origin::Loopback { call, .. }), reply } => {
                self.loopback.push_back(Loopback::Reply { call, reply });
            }
            HeldAction::Reply {
                request_id: Responder(Origin::External { request_id, .. }),
                reply,
            } => {
                self.ready.push_back(Action::Reply { request_id, reply });
            }
            HeldAction::Output(output) => self.ready.push_back(Action::Output(output)),
            HeldAction::TruncateLog(first_needed) => {
                self.ready.push_back(Action::TruncateLog(first_needed))
            }
        }
    }

    fn next_call_id(&mut self) -> CallId {
        self.last_call_id += 1;
        CallId(self.last_call_id)
    }
}
