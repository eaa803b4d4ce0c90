//! The simulator's event loop. Virtual time jumps from one scheduled event to the next.

mod events;

mod faults;

mod links;

mod node;

mod report;

pub mod system;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    time::Duration,
};

use protocol::{CallId, Core, NodeId, Rng, Time};

use crate::{Fault, FaultPlan};

pub use faults::FaultStats;
pub(crate) use node::SimNode;
pub use report::WATCHDOG_TIMEOUT;
pub use system::{CheckResult, Io, Output, Record, Reply, SystemUnderTest, View};

/// A violated invariant, or a run that stopped making progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The virtual time of the violation.
    pub at: Time,
    /// The node on which it was detected, or `NodeId(0)` for a liveness violation.
    pub node: NodeId,
    /// A description of the violation.
    pub message: String,
}

enum Event<C: Core> {
    Request { from: NodeId, incarnation: u64, to: NodeId, call: CallId, request: C::Request },
    Reply { from: NodeId, to: NodeId, incarnation: u64, call: CallId, reply: C::Reply },
    Failed { node: NodeId, incarnation: u64, to: NodeId, call: CallId },
    Synced { node: NodeId, incarnation: u64, count: usize },
    DiskStalled { node: NodeId, incarnation: u64 },
    Wake { node: NodeId, incarnation: u64 },
    Local { node: NodeId, request_id: u64, request: C::Request },
    Timer(u64),
    Fault(Fault),
}

struct ScheduledEvent<C: Core> {
    at: Time,
    seq: u64,
    /// Whether the event has already been delayed by a slow node.
    is_slowed: bool,
    event: Event<C>,
}

impl<C: Core> PartialEq for ScheduledEvent<C> {
    fn eq(&self, other: &Self) -> bool {
        self.seq == other.seq
    }
}
impl<C: Core> Eq for ScheduledEvent<C> {}
impl<C: Core> PartialOrd for ScheduledEvent<C> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl<C: Core> Ord for ScheduledEvent<C> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.seq).cmp(&(other.at, other.seq))
    }
}

/// Request ids above this one identify calls from peers; the others belong to the workload.
const PEER_REQUEST_BASE: u64 = 1 << 63;
/// The duration of a sync after which the node is told that its disk has stalled.
const DISK_STALL_TIMEOUT: Duration = Duration::from_millis(500);

/// A simulated cluster: nodes, network, disks and a virtual clock.
pub struct World<S: SystemUnderTest> {
    /// The system under test.
    pub system: S,
    nodes: BTreeMap<NodeId, SimNode<S::Core>>,
    plan: FaultPlan,
    now: Time,
    queue: BinaryHeap<Reverse<ScheduledEvent<S::Core>>>,
    seq: u64,
    rng: Rng,
    io_rng: Rng,
    /// A separate generator, so that twin checks do not change the course of the run.
    twin_rng: Rng,
    cuts: BTreeSet<(NodeId, NodeId)>,
    /// The number of groups in the current partition, or 0 if there is none.
    partition_count: usize,
    deaf: BTreeSet<NodeId>,
    /// The message loss rate of each lossy node, per mille.
    lossy: BTreeMap<NodeId, u64>,
    /// The delay range of each delayed link.
    delayed: BTreeMap<(NodeId, NodeId), (Duration, Duration)>,
    /// The caller, its incarnation and the call id of each delivered peer request, by request id.
    peer_requests: BTreeMap<u64, (NodeId, u64, CallId)>,
    last_request_id: u64,
    /// The callee and send time of each unanswered call, by caller, incarnation and call id.
    outstanding: BTreeMap<(NodeId, u64, CallId), (NodeId, Time)>,
    /// The number of events since time last advanced.
    events_at_instant: u64,
    hash: u64,
    /// The number of events processed.
    pub events: u64,
    /// The number of messages sent between nodes.
    pub messages: u64,
    /// The number of node crashes.
    pub crashes: u64,
    /// The effects that faults have had.
    pub stats: FaultStats,
    /// Whether every event is printed.
    is_tracing: bool,
}

impl<S: SystemUnderTest> World<S> {
    /// Returns a world whose `nodes` are down until [`start`](Self::start).
    pub fn new(system: S, nodes: &[NodeId], plan: FaultPlan) -> Self {
        let rng = Rng::new(plan.seed);
        let mut world = Self {
            system,
            nodes: nodes.iter().map(|node| (*node, SimNode::new())).collect(),
            now: Time::ZERO,
            queue: BinaryHeap::new(),
            seq: 0,
            io_rng: rng.fork(2),
            twin_rng: rng.fork(3),
            rng: rng.fork(1),
            cuts: BTreeSet::new(),
            partition_count: 0,
            deaf: BTreeSet::new(),
            lossy: BTreeMap::new(),
            delayed: BTreeMap::new(),
            peer_requests: BTreeMap::new(),
            last_request_id: PEER_REQUEST_BASE,
            outstanding: BTreeMap::new(),
            events_at_instant: 0,
            hash: 0xcbf2_9ce4_8422_2325,
            events: 0,
            messages: 0,
            crashes: 0,
            stats: FaultStats::default(),
            is_tracing: crate::is_tracing(),
            plan,
        };
        for (at, fault) in world.plan.faults.clone() {
            world.schedule_at(at, Event::Fault(fault));
        }
        world
    }

    /// Returns a hash of the events so far, for checking that two runs are identical.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns the virtual time.
    #[must_use]
    pub fn now(&self) -> Time {
        self.now
    }

    /// Returns a read-only view of all nodes.
    #[must_use]
    pub fn view(&self) -> View<'_, S::Core> {
        View { nodes: &self.nodes, now: self.now }
    }

    /// Starts all nodes and the workload.
    pub fn start(&mut self) {
        for node in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.restart(node);
        }
        self.schedule(Duration::ZERO, Event::Timer(0));
    }

    /// Runs the fault phase, heals all faults, and waits up to `timeout` for quiescence.
    ///
    /// `timeout` is capped at [`WATCHDOG_TIMEOUT`].
    ///
    /// # Errors
    ///
    /// The first violation.
    pub fn run(&mut self, timeout: Duration) -> Result<(), Violation> {
        self.start();
        self.run_until(self.plan.fault_phase_end)?;
        self.heal_all();
        let deadline = self.now.plus(timeout.min(WATCHDOG_TIMEOUT));
        loop {
            match self.system.check_quiescent(&self.view()) {
                Ok(()) => return Ok(()),
                Err(message) if self.now >= deadline => {
                    return Err(
                        self.liveness_violation(&format!("quiescence not reached: {message}"))
                    );
                }
                Err(_) => self.run_until(self.now.plus(Duration::from_millis(50)))?,
            }
        }
    }

    /// Ends all faults, cancels the scheduled ones, and restarts crashed nodes.
    pub fn heal_all(&mut self) {
        self.queue.retain(|Reverse(entry)| !matches!(entry.event, Event::Fault(_)));
        self.plan.profile = crate::LinkProfile::reliable();
        self.cuts.clear();
        self.partition_count = 0;
        self.deaf.clear();
        self.lossy.clear();
        self.delayed.clear();
        let nodes: Vec<NodeId> = self.nodes.keys().copied().collect();
        for node in nodes {
            self.restore_speed(node);
            if let Some(state) = self.nodes.get_mut(&node) {
                state.slow_disk_until = self.now;
                state.is_disk_lost = false;
                state.paused_until = state.paused_until.min(self.now);
            }
            self.restart(node);
        }
    }

    /// Runs until the virtual time `end`.
    ///
    /// # Errors
    ///
    /// The first violation.
    pub fn run_until(&mut self, end: Time) -> Result<(), Violation> {
        while self.queue.peek().is_some_and(|Reverse(entry)| entry.at <= end) {
            if let Some(Reverse(entry)) = self.queue.pop() {
                self.advance_time(entry.at)?;
                self.dispatch(entry)?;
            }
        }
        self.now = self.now.max(end);
        Ok(())
    }

    /// Schedules a client request to `node` at the current time.
    pub fn submit(&mut self, node: NodeId, request_id: u64, request: <S::Core as Core>::Request) {
        self.schedule(Duration::ZERO, Event::Local { node, request_id, request });
    }

    /// Returns the number of durable records on `node`.
    #[must_use]
    pub fn durable_count(&self, node: NodeId) -> usize {
        self.nodes.get(&node).map_or(0, |state| state.durable.len())
    }
}
