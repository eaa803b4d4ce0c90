//! What steps want done. A core can only add to it.

use std::collections::VecDeque;

use crate::{
    Action, CallId, Core, Immediate, Lsn, NodeId, Responder,
    core::Origin,
    raw_node::{HeldAction, Loopback},
};

/// What steps want done. A core can only add to it: it can neither look at, reorder nor drop what
/// it has already said.
pub struct Effects<C: Core> {
    pub(crate) me: NodeId,
    pub(crate) records: Vec<C::Record>,
    /// What waits for the disk, in order. The desk knows how long.
    pub(crate) held: VecDeque<HeldAction<C>>,
    /// How many of those the step under way has said: their gate is known when it ends, since a
    /// record saved after a word holds that word too.
    pub(crate) held_in_step: usize,
    /// What may leave now.
    pub(crate) ready: VecDeque<Action<C>>,
    /// What the node said to itself and may hear now.
    pub(crate) loopback: VecDeque<Loopback<C>>,
    pub(crate) saved: Lsn,
    pub(crate) last_call_id: u64,
}

/// How an inner core's words are worded by the core around it.
pub struct MessageMap<I: Core, C: Core> {
    /// A call the inner core makes.
    pub request: fn(I::Request) -> C::Request,
    /// An answer it gives.
    pub reply: fn(I::Reply) -> C::Reply,
    /// A record it saves.
    pub record: fn(I::Record) -> C::Record,
    /// An output that must wait for the disk.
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

    /// Writes a record behind all earlier ones. Its number is of use for [`truncate_log`](Self::truncate_log)
    /// only.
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

    /// Answers once every record saved in this step and in all earlier ones is durable.
    pub fn reply(&mut self, responder: Responder, reply: C::Reply) {
        self.hold(HeldAction::Reply { request_id: responder, reply });
    }

    /// Announces once every record saved in this step and in all earlier ones is durable.
    pub fn output(&mut self, output: C::Output) {
        self.hold(HeldAction::Output(output));
    }

    /// Records below `first_needed` will not be needed again, once everything saved so far is durable.
    pub fn truncate_log(&mut self, first_needed: Lsn) {
        self.hold(HeldAction::TruncateLog(first_needed));
    }

    /// Calls `to` at once.
    pub fn send_immediately<M: Immediate + Into<C::Request>>(
        &mut self,
        to: NodeId,
        request: M,
    ) -> CallId {
        let call = self.next_call_id();
        self.release(HeldAction::Send { to, call, request: request.into() });
        call
    }

    /// Answers at once.
    pub fn reply_immediately<M: Immediate + Into<C::Reply>>(
        &mut self,
        responder: Responder,
        reply: M,
    ) {
        self.release(HeldAction::Reply { request_id: responder, reply: reply.into() });
    }

    /// Announces at once.
    pub fn output_immediately<M: Immediate + Into<C::Output>>(&mut self, output: M) {
        self.release(HeldAction::Output(output.into()));
    }

    /// Runs an inner core's step inside ours. Its records and words become ours with their gates;
    /// its free outputs are handed back, to be acted on at once: they rest on nothing unsaved.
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

    /// Lets a word go: out into the world, or back to the node itself.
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
