//! A core, and everything it has said but may not say yet.

use std::collections::VecDeque;

use crate::{
    CallId, Core, Effects, Input, Lsn, MessageMap, NodeId, PeerReply, Responder, Time,
    core::Origin, mutants,
};

/// What a core wants done, before the desk has decided when.
pub(crate) type HeldAction<C> = Action<C, Responder>;

/// What may leave now. All a driver ever gets to see. `T` identifies the receiver of an answer.
#[derive(Debug)]
pub enum Action<C: Core, T = u64> {
    /// Call a peer; report back with [`RawNode::reply`] or [`RawNode::on_call_failed`].
    Send {
        /// Whom to call.
        to: NodeId,
        /// The name of this call.
        call: CallId,
        /// What to ask.
        request: C::Request,
    },
    /// Tell the one who waits behind `request_id`.
    Reply {
        /// The number given to [`RawNode::request`].
        request_id: T,
        /// The answer.
        reply: C::Reply,
    },
    /// Hand this to the layer above.
    Output(C::Output),
    /// Tell the log that records below this one are not needed any more.
    TruncateLog(Lsn),
}

impl<I: Core, T> Action<I, T> {
    pub(crate) fn map<C: Core>(self, map: &MessageMap<I, C>) -> Action<C, T> {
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

/// What a node says to itself travels without a network but not without its disk.
pub(crate) enum Loopback<C: Core> {
    Request { call: CallId, request: C::Request },
    Reply { call: CallId, reply: C::Reply },
}

impl<I: Core> Loopback<I> {
    pub(crate) fn map<C: Core>(self, map: &MessageMap<I, C>) -> Loopback<C> {
        match self {
            Self::Request { call, request } => {
                Loopback::Request { call, request: (map.request)(request) }
            }
            Self::Reply { call, reply } => Loopback::Reply { call, reply: (map.reply)(reply) },
        }
    }
}

/// A core, and everything it has said but may not say yet.
///
/// Put events in with [`request`](Self::request), [`reply`](Self::reply) and the others; take
/// [`records`](Self::records) out and give them to the log; take out with
/// [`next_action`](Self::next_action) what may leave now.
pub struct RawNode<C: Core> {
    pub(crate) me: NodeId,
    pub(crate) core: C,
    pub(crate) fx: Effects<C>,
    pub(crate) durable: Lsn,
    /// What must be durable before how many of the words that the effects hold, in order.
    pub(crate) barriers: VecDeque<(Lsn, usize)>,
}

impl<C: Core> RawNode<C> {
    /// A desk for `core`. `saved` is the number of records it was recovered from: all of them are
    /// durable.
    pub fn new(me: NodeId, core: C, saved: Lsn) -> Self {
        Self { me, core, fx: Effects::new(me, saved), durable: saved, barriers: VecDeque::new() }
    }

    /// The machine behind the desk, to look at.
    #[must_use]
    pub fn core(&self) -> &C {
        &self.core
    }

    /// When to call [`wake`](Self::wake).
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        self.core.deadline()
    }

    /// How many records the core has saved in all.
    #[must_use]
    pub fn saved_lsn(&self) -> Lsn {
        self.fx.saved
    }

    /// How many of them are durable.
    #[must_use]
    pub fn durable_lsn(&self) -> Lsn {
        self.durable
    }

    /// Words that wait for the disk.
    #[must_use]
    pub fn held_count(&self) -> usize {
        self.fx.held.len()
    }

    /// Whether nothing waits on it: no record for the log, no word held or free.
    pub(crate) fn is_drained(&self) -> bool {
        self.held_count() == 0 && self.fx.records.is_empty() && self.fx.ready.is_empty()
    }

    /// Somebody asks. `request_id` names the one who waits and comes back in [`Action::Reply`]; `peer`
    /// is what the connection proved.
    pub fn on_request(
        &mut self,
        now: Time,
        request_id: u64,
        peer: Option<NodeId>,
        request: C::Request,
    ) {
        let responder = Responder(Origin::External { request_id, peer });
        self.step(now, Input::Request { responder, request });
    }

    /// A peer answered.
    pub fn on_reply(&mut self, now: Time, from: NodeId, call: CallId, reply: C::Reply) {
        self.step(now, Input::Reply(PeerReply { from, call, reply }));
    }

    /// A call failed, timed out, or its connection broke.
    pub fn on_call_failed(&mut self, now: Time, to: NodeId, call: CallId) {
        self.step(now, Input::CallFailed { to, call });
    }

    /// The log fell behind (`false`) or caught up (`true`).
    pub fn on_disk_health(&mut self, now: Time, is_healthy: bool) {
        self.step(now, Input::DiskHealthy(is_healthy));
    }

    /// The deadline has come.
    ///
    /// # Panics
    ///
    /// If the core is still due afterwards: it would never sleep again.
    pub fn wake(&mut self, now: Time) {
        self.core.step(now, Input::Wake, &mut self.fx);
        let is_due = self.core.deadline().is_some_and(|at| at <= now);
        assert!(!is_due, "a core that was woken still wants to be woken");
        self.deliver_loopback(now);
    }

    /// Every record up to `lsn` is durable.
    ///
    /// # Panics
    ///
    /// If the log claims records that were never saved.
    pub fn on_durable(&mut self, now: Time, lsn: Lsn) {
        assert!(lsn <= self.fx.saved, "the log reports records that were never saved");
        self.durable = self.durable.max(lsn);
        self.deliver_loopback(now);
    }

    /// The records saved since the last call, in order, for the log.
    pub fn drain_records(&mut self) -> std::vec::Drain<'_, C::Record> {
        self.fx.records.drain(..)
    }

    /// The next word that may leave now.
    pub fn next_action(&mut self) -> Option<Action<C>> {
        self.fx.ready.pop_front()
    }

    fn step(&mut self, now: Time, input: Input<C>) {
        self.core.step(now, input, &mut self.fx);
        self.deliver_loopback(now);
    }

    /// Sorts what was just said into *may leave* and *must wait*, and carries what the node said
    /// to itself, until nothing moves.
    fn deliver_loopback(&mut self, now: Time) {
        self.release_durable();
        while let Some(message) = self.fx.loopback.pop_front() {
            match message {
                Loopback::Request { call, request } => {
                    let responder = Responder(Origin::Loopback { me: self.me, call });
                    self.core.step(now, Input::Request { responder, request }, &mut self.fx);
                }
                Loopback::Reply { call, reply } => {
                    let peer_reply = PeerReply { from: self.me, call, reply };
                    self.core.step(now, Input::Reply(peer_reply), &mut self.fx);
                }
            }
            self.release_durable();
        }
    }

    /// Gives what a step has said its gate, and lets go of everything whose gate is open.
    fn release_durable(&mut self) {
        if self.fx.held_in_step > 0 {
            let barrier =
                if mutants::is_enabled("send-before-sync") { Lsn(0) } else { self.fx.saved };
            self.barriers.push_back((barrier, self.fx.held_in_step));
            self.fx.held_in_step = 0;
        }
        while let Some((_, count)) =
            self.barriers.pop_front_if(|(barrier, _)| *barrier <= self.durable)
        {
            for _ in 0..count {
                let action = self.fx.held.pop_front().expect("every gate holds so many words");
                self.fx.release(action);
            }
        }
    }
}
