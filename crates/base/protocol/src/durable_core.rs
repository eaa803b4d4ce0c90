//! [`DurableCore`] passes inputs to a core, and holds the core's actions back until its log records
//! are durable.

use std::collections::VecDeque;

use crate::{
    Action, CallId, Core, DiskHealth, Effects, Input, Lsn, NodeId, PeerReply, Responder, Time,
    core::{Loopback, Origin},
};

/// A core and its pending effects, without any I/O. The counterpart of `RawNode` in etcd/raft.
///
/// A driver repeats three steps:
///
/// 1. Pass inputs to the `on_*` methods and to [`wake`](Self::wake).
/// 2. Append the records from [`drain_records`](Self::drain_records) to the log.
/// 3. Carry out each [`next_action`](Self::next_action).
///
/// The driver reads `now` after the requests have arrived. With an earlier reading, a core could
/// answer under a lease that is already over.
pub struct DurableCore<C: Core> {
    me: NodeId,
    core: C,
    fx: Effects<C>,
    /// The LSN of the last durable record.
    durable: Lsn,
    /// What the actions in `fx.held` wait for, oldest first.
    barriers: VecDeque<Barrier>,
}

/// Holds back the actions of one step until the records saved by the end of that step are durable.
#[derive(Clone, Copy)]
struct Barrier {
    /// The last record that must be durable.
    lsn: Lsn,
    /// The number of held actions that wait for that record.
    actions: usize,
}

impl<C: Core> DurableCore<C> {
    /// Wraps a recovered core. `saved` is the LSN of its last record, which must be durable.
    pub fn new(me: NodeId, core: C, saved: Lsn) -> Self {
        Self { me, core, fx: Effects::new(me, saved), durable: saved, barriers: VecDeque::new() }
    }

    /// Returns the core for inspection.
    #[must_use]
    pub fn core(&self) -> &C {
        &self.core
    }

    /// Returns the core for a change that has no effects.
    pub fn core_mut(&mut self) -> &mut C {
        &mut self.core
    }

    /// Returns the time at which to call [`wake`](Self::wake).
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        self.core.deadline()
    }

    /// Returns the LSN of the last record that the core saved, durable or not.
    #[must_use]
    pub fn saved_lsn(&self) -> Lsn {
        self.fx.saved
    }

    /// Returns the LSN of the last durable record.
    #[must_use]
    pub fn durable_lsn(&self) -> Lsn {
        self.durable
    }

    /// Returns the number of actions that wait for the log.
    #[must_use]
    pub fn held_count(&self) -> usize {
        self.fx.held.len()
    }

    /// Returns whether the driver has taken all records and actions, and no action is held.
    fn is_drained(&self) -> bool {
        self.held_count() == 0 && self.fx.records.is_empty() && self.fx.ready.is_empty()
    }

    /// Delivers a request. Its [`Action::Reply`] will carry `request_id`.
    ///
    /// `peer` is the sender's id from the handshake, or `None` for a client or the local process.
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

    /// Delivers a peer's reply to `call`.
    pub fn on_reply(&mut self, now: Time, from: NodeId, call: CallId, reply: C::Reply) {
        self.step(now, Input::Reply(PeerReply { from, call, reply }));
    }

    /// Reports that `call` failed, timed out or lost its connection.
    pub fn on_call_failed(&mut self, now: Time, to: NodeId, call: CallId) {
        self.step(now, Input::CallFailed { to, call });
    }

    /// Reports that the health of the disk has changed.
    pub fn on_disk_health(&mut self, now: Time, health: DiskHealth) {
        self.step(now, Input::DiskHealth(health));
    }

    /// Runs the core's timers. Call this once at startup, and whenever the deadline has passed.
    ///
    /// # Panics
    ///
    /// If the core's deadline is still due afterwards, which would make the driver spin.
    pub fn wake(&mut self, now: Time) {
        self.core.step(now, Input::Wake, &mut self.fx);
        let is_due = self.core.deadline().is_some_and(|deadline| deadline <= now);
        assert!(!is_due, "the core's deadline is still due after `Input::Wake`");
        self.finish_step(now);
    }

    /// Reports that all records up to `lsn` are durable, and releases the actions that waited for
    /// them.
    ///
    /// # Panics
    ///
    /// If `lsn` is beyond the last saved record.
    pub fn on_durable(&mut self, now: Time, lsn: Lsn) {
        assert!(lsn <= self.fx.saved, "the log reports records that were never saved");
        self.durable = self.durable.max(lsn);
        self.release_durable();
        self.finish_step(now);
    }

    /// Removes and returns the core's new records, in log order. Unlike `Vec::drain`, the iterator
    /// removes only the records that it yields.
    pub fn drain_records(&mut self) -> impl ExactSizeIterator<Item = C::Record> {
        (0..self.fx.records.len())
            .map(|_| self.fx.records.pop_front().expect("the records were counted"))
    }

    /// Skips one LSN, so that the driver can append a record of its own to the core's log.
    ///
    /// # Panics
    ///
    /// If the driver has not taken all earlier records.
    pub fn reserve_lsn(&mut self) {
        assert!(self.fx.records.is_empty(), "the core's records must be appended first");
        self.fx.saved.0 += 1;
    }

    /// Removes and returns the next action that is safe to carry out.
    pub fn next_action(&mut self) -> Option<Action<C>> {
        self.fx.ready.pop_front()
    }

    fn step(&mut self, now: Time, input: Input<C>) {
        self.core.step(now, input, &mut self.fx);
        self.finish_step(now);
    }

    /// Holds back the actions of the step that has just ended, and delivers the released messages
    /// that the node has sent to itself.
    fn finish_step(&mut self, now: Time) {
        self.add_barrier();
        if !self.fx.loopback.is_empty() {
            self.deliver_loopback(now);
        }
    }

    /// Delivers the node's messages to itself, until no more are ready.
    fn deliver_loopback(&mut self, now: Time) {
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
            self.add_barrier();
        }
    }

    /// Makes the last step's held actions wait for all records saved so far.
    fn add_barrier(&mut self) {
        if self.fx.held_in_step == 0 {
            return;
        }

        let lsn = self.fx.saved;
        self.barriers.push_back(Barrier { lsn, actions: self.fx.held_in_step });
        self.fx.held_in_step = 0;

        // If no record is waiting for the disk, no `on_durable` will come to release the actions.
        if lsn <= self.durable {
            self.release_durable();
        }
    }

    /// Releases all actions whose barrier is durable.
    fn release_durable(&mut self) {
        while let Some(&barrier) = self.barriers.front()
            && barrier.lsn <= self.durable
        {
            self.barriers.pop_front();
            for _ in 0..barrier.actions {
                let action = self.fx.held.pop_front().expect("barriers count only held actions");
                self.fx.release(action);
            }
        }
    }
}

/// Permission to copy a [`Responder`]. Only [`DurableCore::fork`] creates one.
pub struct ForkToken(());

/// A core that a model checker can copy in order to try several inputs on the same state.
///
/// A core that owns [`Responder`]s cannot be `Clone`, because it could then reply twice to one
/// request. Forking is safe because each copy belongs to a separate execution.
pub trait Fork: Core {
    /// Copies the core for a separate execution.
    fn fork(&self, token: &ForkToken) -> Self;
}

impl Responder {
    /// Copies the responder for a separate execution.
    pub fn fork(&self, _token: &ForkToken) -> Self {
        Self(self.0.clone())
    }
}

impl<C: Fork> DurableCore<C> {
    /// Copies the node for a separate execution.
    ///
    /// # Panics
    ///
    /// If the node still has records or actions, whether held or released.
    #[must_use]
    pub fn fork(&self) -> Self {
        assert!(self.is_drained(), "cannot fork a node with pending records or actions");

        let mut fx = Effects::new(self.me, self.fx.saved);
        fx.next_call = self.fx.next_call;
        Self {
            me: self.me,
            core: self.core.fork(&ForkToken(())),
            fx,
            durable: self.durable,
            barriers: VecDeque::new(),
        }
    }
}
