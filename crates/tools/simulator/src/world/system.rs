//! The interface between the simulator and the system under test.

use std::time::Duration;

use protocol::{Action, Core, Lsn, NodeId, Rng, Time, codec};
use serde::Serialize;

use super::ClusterView;

/// Supplies the cores, the workload and the invariants of a simulation.
pub trait SystemUnderTest {
    /// The core that each node runs.
    type Core: Core;

    /// Builds the core of `node` from its durable `records`. `seed` differs for each start.
    fn recover(&mut self, node: NodeId, seed: u64, records: Vec<Record<Self::Core>>) -> Self::Core;

    /// Called for each output of `node`. Use `io` to react as the application would.
    fn on_output(&mut self, node: NodeId, output: Output<Self::Core>, io: &mut Io<Self::Core>);

    /// Called for each reply to a client request.
    fn on_reply(&mut self, request_id: u64, reply: Reply<Self::Core>, io: &mut Io<Self::Core>);

    /// Called when a timer set through `io` fires. Token 0 also fires once at the start.
    fn on_timer(&mut self, token: u64, io: &mut Io<Self::Core>);

    /// Builds a *twin*: an identical copy of the core that `recover` just returned.
    ///
    /// The simulator gives both the same inputs and reports any difference as nondeterminism.
    /// `None` disables the check.
    fn recover_twin(
        &self,
        _node: NodeId,
        _seed: u64,
        _records: Vec<Record<Self::Core>>,
    ) -> Option<Self::Core> {
        None
    }

    /// Returns the full state of a core, for comparison with its twin.
    fn full_state(&self, _core: &Self::Core) -> String {
        String::new()
    }

    /// Returns the part of the state that repeating an idempotent request must not change.
    fn idempotent_state(&self, _core: &Self::Core) -> String {
        String::new()
    }

    /// Returns whether the network may deliver this request twice. A connection never does, and the sender
    /// of some requests relies on that: it takes a refusal as proof that the request had no effect.
    fn may_duplicate(&self, _request: &<Self::Core as Core>::Request) -> bool {
        true
    }

    /// Returns whether a duplicate of this request must have no effect.
    fn is_idempotent(&self, _request: &<Self::Core as Core>::Request) -> bool {
        false
    }

    /// Returns the encoded size of a message or record in bytes. With the default of 0, neither
    /// bandwidth nor the bound on unsynced bytes applies.
    fn size(&self, _payload: Payload<'_, Self::Core>) -> u64 {
        0
    }

    /// Returns the timeout that the real server gives `request`. On slow
    /// [`Hardware`](crate::Hardware), this timeout replaces the fault plan's `call_timeout`.
    fn call_timeout(&self, _request: &<Self::Core as Core>::Request) -> Option<Duration> {
        None
    }

    /// Returns a one-line summary of a core for the report on a stuck run.
    fn describe(&self, _node: NodeId, _core: &Self::Core) -> String {
        "up".into()
    }

    /// Describes the clients' unfinished operations for the report on a stuck run.
    fn pending_work(&self, _now: Time) -> Vec<String> {
        Vec::new()
    }

    /// Called when a node crashes, so that the application's volatile state can be dropped.
    fn on_crash(&mut self, _node: NodeId) {}

    /// Checks an outgoing action against the records that are durable on `node` at this moment.
    ///
    /// # Errors
    ///
    /// If the action depends on a record that is not durable.
    fn check_action(
        &mut self,
        node: NodeId,
        action: &Action<Self::Core>,
        durable: &[Record<Self::Core>],
    ) -> CheckResult;

    /// Checks the invariants after each event on `node`.
    ///
    /// # Errors
    ///
    /// Describes the violated invariant.
    fn check_invariants(&mut self, node: NodeId, view: &ClusterView<'_, Self::Core>)
    -> CheckResult;

    /// Checks that the workload has finished and the nodes have converged. Polled after the fault
    /// phase.
    ///
    /// # Errors
    ///
    /// Describes the unfinished work.
    fn check_quiescent(&self, view: &ClusterView<'_, Self::Core>) -> CheckResult;
}

/// Data that occupies a link or a disk.
pub enum Payload<'a, C: Core> {
    /// A request to a peer.
    Request(&'a C::Request),
    /// A reply to a peer.
    Reply(&'a C::Reply),
    /// A log record.
    Record(&'a C::Record),
}

impl<C: Core<Request: Serialize, Reply: Serialize, Record: Serialize>> Payload<'_, C> {
    /// Returns the size in bytes with the encoding of [`protocol::codec`].
    #[must_use]
    pub fn encoded_size(&self) -> u64 {
        match self {
            Self::Request(request) => codec::size(request),
            Self::Reply(reply) => codec::size(reply),
            Self::Record(record) => codec::size(record),
        }
    }
}

/// The result of a check. The error describes what does not hold.
pub type CheckResult = Result<(), String>;
/// A record with its LSN.
pub type Record<C> = (Lsn, <C as Core>::Record);
/// The output type of the core `C`.
pub type Output<C> = <C as Core>::Output;
/// The reply type of the core `C`.
pub type Reply<C> = <C as Core>::Reply;

/// The workload's handle for sending requests and setting timers.
pub struct Io<C: Core> {
    /// The virtual time.
    pub now: Time,
    /// The workload's random number generator.
    pub rng: Rng,
    pub(super) requests: Vec<DelayedRequest<C>>,
    pub(super) timers: Vec<Timer>,
}

/// A call of [`Io::request`].
pub(super) struct DelayedRequest<C: Core> {
    pub(super) delay: Duration,
    pub(super) node: NodeId,
    pub(super) request_id: u64,
    pub(super) request: C::Request,
}

/// A call of [`Io::set_timer`].
pub(super) struct Timer {
    pub(super) delay: Duration,
    pub(super) token: u64,
}

impl<C: Core> Io<C> {
    /// Delivers a client request to `node` after `delay`. The request is lost if the node is down
    /// at that time.
    pub fn request(&mut self, delay: Duration, node: NodeId, request_id: u64, request: C::Request) {
        self.requests.push(DelayedRequest { delay, node, request_id, request });
    }

    /// Schedules a call of [`SystemUnderTest::on_timer`] with `token` after `delay`.
    pub fn set_timer(&mut self, delay: Duration, token: u64) {
        self.timers.push(Timer { delay, token });
    }
}
