//! Nodes, links, disks and a clock that jumps from event to event.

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

/// Something is wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// When.
    pub at: Time,
    /// Where.
    pub node: NodeId,
    /// What: an invariant by name, or what a node said too early, or what never came to rest.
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
    /// It has waited its turn at a slow node already.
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

/// A ticket that a peer's call was given, so that its answer finds the way back.
const PEER_REQUEST_BASE: u64 = 1 << 63;
/// A sync that takes longer makes its node report a sick disk.
const DISK_STALL_TIMEOUT: Duration = Duration::from_millis(500);

/// Nodes, links, disks and a clock.
pub struct World<S: SystemUnderTest> {
    /// What is simulated.
    pub system: S,
    nodes: BTreeMap<NodeId, SimNode<S::Core>>,
    plan: FaultPlan,
    now: Time,
    queue: BinaryHeap<Reverse<ScheduledEvent<S::Core>>>,
    seq: u64,
    rng: Rng,
    io_rng: Rng,
    /// What is checked when must not change what happens.
    twin_rng: Rng,
    cuts: BTreeSet<(NodeId, NodeId)>,
    /// How many groups the nodes are in, if they are.
    partition_count: usize,
    deaf: BTreeSet<NodeId>,
    /// Nodes whose messages get lost, per mille.
    lossy: BTreeMap<NodeId, u64>,
    /// Paths on which messages take so long.
    delayed: BTreeMap<(NodeId, NodeId), (Duration, Duration)>,
    /// Calls by peers that wait for an answer: ticket -> caller, its life, call, and who answers.
    peer_requests: BTreeMap<u64, (NodeId, u64, CallId)>,
    last_request_id: u64,
    /// Calls that wait for an answer: caller, its life, call -> whom, and since when.
    outstanding: BTreeMap<(NodeId, u64, CallId), (NodeId, Time)>,
    /// Events in a row without any time passing.
    events_at_instant: u64,
    hash: u64,
    /// Events so far.
    pub events: u64,
    /// Messages put on links so far.
    pub messages: u64,
    /// Times a node lost power.
    pub crashes: u64,
    /// What was really done to the world.
    pub stats: FaultStats,
    /// Whether every event is printed.
    is_tracing: bool,
}

impl<S: SystemUnderTest> World<S> {
    /// A world of `nodes`, all down until [`start`](Self::start).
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

    /// A number that two runs share only if the same things happened in the same order.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// The virtual time.
    #[must_use]
    pub fn now(&self) -> Time {
        self.now
    }

    /// A look at all nodes.
    #[must_use]
    pub fn view(&self) -> View<'_, S::Core> {
        View { nodes: &self.nodes, now: self.now }
    }

    /// Brings every node to life and starts the subject.
    pub fn start(&mut self) {
        for node in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.restart(node);
        }
        self.schedule(Duration::ZERO, Event::Timer(0));
    }

    /// Runs the storm, then heals the world and demands rest within `timeout`, which is at most
    /// [`WATCHDOG_TIMEOUT`].
    ///
    /// # Errors
    ///
    /// The first trouble.
    pub fn run(&mut self, timeout: Duration) -> Result<(), Violation> {
        self.start();
        self.run_until(self.plan.fault_phase_end)?;
        self.heal_all();
        let deadline = self.now.plus(timeout.min(WATCHDOG_TIMEOUT));
        loop {
            match self.system.check_quiescent(&self.view()) {
                Ok(()) => return Ok(()),
                Err(message) if self.now >= deadline => {
                    return Err(self.liveness_violation(&format!("never came to rest: {message}")));
                }
                Err(_) => self.run_until(self.now.plus(Duration::from_millis(50)))?,
            }
        }
    }

    /// Everything is healed: links, disks, pauses, dead nodes. A disk that was lost is found.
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
    /// The first trouble.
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

    /// Asks `node` something now, as its own process would.
    pub fn submit(&mut self, node: NodeId, request_id: u64, request: <S::Core as Core>::Request) {
        self.schedule(Duration::ZERO, Event::Local { node, request_id, request });
    }

    /// How many records are durable at `node`.
    #[must_use]
    pub fn durable_count(&self, node: NodeId) -> usize {
        self.nodes.get(&node).map_or(0, |state| state.durable.len())
    }
}
