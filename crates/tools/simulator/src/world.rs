//! The simulator's event loop. Virtual time jumps from one scheduled event to the next.
//!
//! An *incarnation* is one run of a node, from start to crash. Events carry its number, so that
//! those meant for an earlier incarnation are dropped.

mod nodes;
mod observer;
mod recording;
mod system;
mod twins;
mod watchdog;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    fmt,
    time::Duration,
};

use protocol::{Action, CallId, Core, DurableCore, Lsn, NodeId, Rng, Time};

use crate::{BusyTime, CpuCosts, DurationRange, Fault, FaultPlan};

pub use nodes::FaultStats;
pub(crate) use nodes::SimNode;
pub use recording::{is_recording, try_seed};
pub use system::{CheckResult, Io, Output, Payload, Record, Reply, SystemUnderTest};
use system::{DelayedRequest, Timer};
pub use watchdog::WATCHDOG_TIMEOUT;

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

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\nat {} on {}", self.message, self.at, self.node)
    }
}

/// A read-only view of all nodes.
pub struct ClusterView<'a, C: Core> {
    nodes: &'a BTreeMap<NodeId, SimNode<C>>,
    /// The virtual time.
    pub now: Time,
}

impl<C: Core> ClusterView<'_, C> {
    /// Returns the core of `node`, if it is up.
    #[must_use]
    pub fn core(&self, node: NodeId) -> Option<&C> {
        self.nodes.get(&node)?.durable_core.as_ref().map(DurableCore::core)
    }

    /// Returns the cores of all nodes that are up.
    pub fn cores(&self) -> impl Iterator<Item = (NodeId, &C)> {
        self.nodes
            .iter()
            .filter_map(|(node, state)| Some((*node, state.durable_core.as_ref()?.core())))
    }

    /// Returns the durable records of `node`.
    #[must_use]
    pub fn durable(&self, node: NodeId) -> &[Record<C>] {
        self.nodes.get(&node).map_or(&[], |state| &state.durable)
    }

    /// Returns whether every node is up.
    #[must_use]
    pub fn are_all_up(&self) -> bool {
        self.nodes.values().all(SimNode::is_up)
    }
}

/// Something that happens at a point of virtual time.
///
/// In the three events of a call, `incarnation` is that of the caller: `from` in a request, `to` in a
/// reply, and `node` in a failure.
enum Event<C: Core> {
    /// A peer's request arrives.
    Request { from: NodeId, incarnation: u64, to: NodeId, call: CallId, request: C::Request },
    /// A peer's reply arrives.
    Reply { from: NodeId, to: NodeId, incarnation: u64, call: CallId, reply: C::Reply },
    /// A call times out or is refused, unless it has ended by now.
    CallFailed { node: NodeId, incarnation: u64, to: NodeId, call: CallId },
    /// The node's first `count` pending records become durable.
    Synced { node: NodeId, incarnation: u64, count: usize },
    /// The deadline of the node's `SyncMonitor` has come.
    DiskCheck { node: NodeId, incarnation: u64 },
    /// The deadline of the node's core has come.
    Wake { node: NodeId, incarnation: u64 },
    /// A request of the workload arrives.
    ClientRequest { node: NodeId, request_id: u64, request: C::Request },
    /// A reply reaches the workload.
    ClientReply { request_id: u64, reply: C::Reply },
    /// The workload's timer with this token fires.
    Timer(u64),
    /// A fault of the plan begins or ends.
    Fault(Fault),
}

/// The messages that a link holds back.
struct HeldMessages<C: Core> {
    /// The chance that a further message is held back, per mille.
    rate: u64,
    messages: Vec<Event<C>>,
}

/// Identifies a call among those of all nodes and incarnations.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct CallKey {
    caller: NodeId,
    incarnation: u64,
    call: CallId,
}

/// A call that has neither been answered nor failed.
struct OutstandingCall {
    to: NodeId,
    sent_at: Time,
}

struct ScheduledEvent<C: Core> {
    at: Time,
    /// Orders events that have the same time.
    seq: u64,
    /// Whether the event has already been delayed by a slow node.
    is_slowed: bool,
    /// Whether the event is a message that has already been held back.
    is_released: bool,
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
/// The maximum size of a node's records that are saved but not durable.
const MAX_UNSYNCED_BYTES: u64 = 48 << 20;
/// The maximum number of a node's messages and outputs that wait for a sync.
const MAX_HELD_ACTIONS: usize = 32_768;
/// The maximum number of messages that a link holds back. A further one replaces a random one.
const MAX_HELD_MESSAGES: usize = 32;
/// The processing time of one event before the slowdown factor. Only slow nodes are charged for it.
const EVENT_COST: Duration = Duration::from_micros(100);
/// The parameters of the FNV hash over a run's events.
const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0000_0100_0000_01B3;

/// A simulated cluster: nodes, network, disks and a virtual clock.
pub struct World<S: SystemUnderTest> {
    /// The system under test.
    pub system: S,
    nodes: BTreeMap<NodeId, SimNode<S::Core>>,
    plan: FaultPlan,

    now: Time,
    /// The events to come, earliest first.
    queue: BinaryHeap<Reverse<ScheduledEvent<S::Core>>>,
    /// The number of the event that was scheduled last.
    seq: u64,

    /// The random number generator of the network, the disks and the faults.
    rng: Rng,
    /// The random number generator of the workload.
    io_rng: Rng,
    /// The generator of the checks against a *twin*, a copy of a core that gets the same inputs. It is
    /// separate, so that these checks do not change the course of the run.
    twin_rng: Rng,
    /// Draws how many truncated records a restart finds.
    log_rng: Rng,

    /// The links that drop all messages, as (sender, receiver).
    cuts: BTreeSet<(NodeId, NodeId)>,
    /// The number of sides of the current network partition, or 0 if there is none.
    partition_count: usize,
    /// The nodes that receive replies but no requests.
    deaf: BTreeSet<NodeId>,
    /// The message loss rate of each lossy node, per mille.
    lossy: BTreeMap<NodeId, u64>,
    /// The delay range of each delayed link.
    delayed: BTreeMap<(NodeId, NodeId), DurationRange>,
    /// The messages that each link holds back. A link is a pair (sender, receiver).
    held: BTreeMap<(NodeId, NodeId), HeldMessages<S::Core>>,
    /// The time at which each link of slow hardware will have sent its queued messages.
    link_busy_until: BTreeMap<(NodeId, NodeId), Time>,

    /// The call to which each delivered peer request belongs, by request id.
    peer_requests: BTreeMap<u64, CallKey>,
    last_request_id: u64,
    outstanding: BTreeMap<CallKey, OutstandingCall>,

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

    /// Whether every event is printed as `Debug` text.
    is_tracing: bool,
    is_recording: bool,
    observer: Option<Box<observer::Observer<S>>>,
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
            log_rng: rng.fork(4),
            rng: rng.fork(1),
            cuts: BTreeSet::new(),
            partition_count: 0,
            deaf: BTreeSet::new(),
            lossy: BTreeMap::new(),
            delayed: BTreeMap::new(),
            held: BTreeMap::new(),
            link_busy_until: BTreeMap::new(),
            peer_requests: BTreeMap::new(),
            last_request_id: PEER_REQUEST_BASE,
            outstanding: BTreeMap::new(),
            events_at_instant: 0,
            hash: FNV_OFFSET,
            events: 0,
            messages: 0,
            crashes: 0,
            stats: FaultStats::default(),
            is_tracing: crate::is_tracing(),
            is_recording: is_recording(),
            observer: None,
            plan,
        };

        crate::begin_run();
        world.start_recording();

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
    pub fn view(&self) -> ClusterView<'_, S::Core> {
        ClusterView { nodes: &self.nodes, now: self.now }
    }

    /// Starts all nodes and the workload.
    pub fn start(&mut self) {
        for node in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.restart(node);
        }
        self.schedule(Duration::ZERO, Event::Timer(0));
    }

    /// Runs the fault phase, heals all faults, and waits up to `timeout` for the system to finish.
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
                        self.liveness_violation(&format!("progress: after the faults, {message}"))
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
        self.inject(&Fault::Heal);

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
        while self.step(end)?.is_some() {}
        Ok(())
    }

    /// Runs until a node has handled an event, and returns that node. Returns `None` at the virtual
    /// time `end`.
    ///
    /// # Errors
    ///
    /// The first violation.
    pub fn step(&mut self, end: Time) -> Result<Option<NodeId>, Violation> {
        while self.queue.peek().is_some_and(|Reverse(entry)| entry.at <= end)
            && let Some(Reverse(entry)) = self.queue.pop()
        {
            let node = if self.is_recording {
                self.handle_and_record(entry)?
            } else {
                self.handle(entry)?
            };
            if node.is_some() {
                return Ok(node);
            }
        }
        self.now = self.now.max(end);
        Ok(None)
    }

    /// Lets one event happen. Returns the node whose core has received an input, if any.
    fn handle(&mut self, entry: ScheduledEvent<S::Core>) -> Result<Option<NodeId>, Violation> {
        self.advance_time(entry.at)?;
        let node = self.dispatch(entry)?;
        if let Some(node) = node {
            self.process_actions(node)?;
        }
        Ok(node)
    }

    /// Schedules a client request to `node` at the current time.
    pub fn submit(&mut self, node: NodeId, request_id: u64, request: <S::Core as Core>::Request) {
        self.schedule(Duration::ZERO, Event::ClientRequest { node, request_id, request });
    }

    /// Crashes `node` and replaces its log, as if its directory were restored from a copy.
    pub fn replace_log(&mut self, node: NodeId, records: Vec<Record<S::Core>>) {
        self.crash(node);
        if let Some(state) = self.nodes.get_mut(&node) {
            state.durable = records;
            state.truncated.clear();
        }
    }

    /// Crashes `node` and destroys its disk. It never starts again, not even after
    /// [`heal_all`](Self::heal_all).
    pub fn destroy(&mut self, node: NodeId) {
        self.crash(node);
        self.nodes.remove(&node);
    }

    /// Returns the number of durable records on `node`.
    #[must_use]
    pub fn durable_count(&self, node: NodeId) -> usize {
        self.nodes.get(&node).map_or(0, |state| state.durable.len())
    }

    /// Returns how long each node has worked, if the hardware makes it a
    /// [`machine`](crate::Hardware::machine).
    #[must_use]
    pub fn busy_times(&self) -> BTreeMap<NodeId, BusyTime> {
        let busy_time = |SimNode { cpu, link, .. }: &SimNode<_>| BusyTime {
            cpu: cpu.busy_time(self.now),
            link: link.busy_time(self.now),
        };
        self.nodes.iter().map(|(node, state)| (*node, busy_time(state))).collect()
    }

    fn cpu_costs(&self) -> Option<CpuCosts> {
        self.plan.hardware.as_ref()?.machine
    }

    /// Returns the event if it can run now. Otherwise holds it back, queues it again or drops it.
    fn postpone(&mut self, entry: ScheduledEvent<S::Core>) -> Option<ScheduledEvent<S::Core>> {
        let entry = self.hold_back(entry)?;

        if let Some(node) = target_node(&entry.event)
            && let Some(state) = self.nodes.get(&node)
            && state.paused_until > self.now
        {
            self.queue.push(Reverse(ScheduledEvent { at: state.paused_until, ..entry }));
            return None;
        }

        if !entry.is_slowed && self.is_stale_wake(&entry.event) {
            return None;
        }
        self.delay_if_slow(entry)
    }

    /// Passes an event to its node, which it returns, or to the workload.
    fn dispatch(&mut self, entry: ScheduledEvent<S::Core>) -> Result<Option<NodeId>, Violation> {
        let Some(entry) = self.postpone(entry) else { return Ok(None) };
        self.events += 1;
        self.hash_and_trace(&entry);
        self.note_event(&entry);

        let stepped_node = match entry.event {
            Event::Request { from, incarnation, to, call, request } => {
                self.on_request(from, incarnation, to, call, request)?
            }
            Event::Reply { from, to, incarnation, call, reply } => {
                self.on_reply(CallKey { caller: to, incarnation, call }, from, reply)
            }
            Event::CallFailed { node, incarnation, to, call } => {
                self.on_call_failed(CallKey { caller: node, incarnation, call }, to)
            }
            Event::Synced { node, incarnation, count } => self.on_synced(node, incarnation, count),
            Event::DiskCheck { node, incarnation } => self.on_disk_check(node, incarnation),
            Event::Wake { node, incarnation } => self.on_wake(node, incarnation),
            Event::ClientRequest { node, request_id, request } => {
                self.on_client_request(node, request_id, request)
            }
            Event::ClientReply { request_id, reply } => {
                self.with_io(|system, io| system.on_reply(request_id, reply, io));
                None
            }
            Event::Timer(token) => {
                self.with_io(|system, io| system.on_timer(token, io));
                None
            }
            Event::Fault(fault) => {
                self.apply_fault(&fault);
                None
            }
        };
        Ok(stepped_node)
    }

    /// Lets the system under test send requests and set timers now.
    pub fn with_io(&mut self, callback: impl FnOnce(&mut S, &mut Io<S::Core>)) {
        let rng = self.io_rng.clone();
        let mut io = Io { now: self.now, rng, requests: Vec::new(), timers: Vec::new() };
        callback(&mut self.system, &mut io);
        self.io_rng = io.rng;

        for DelayedRequest { delay, node, request_id, request } in io.requests {
            let delay = delay + self.request_delay(request_id, &request);
            self.schedule(delay, Event::ClientRequest { node, request_id, request });
        }
        for Timer { delay, token } in io.timers {
            self.schedule(delay, Event::Timer(token));
        }
    }

    fn schedule(&mut self, delay: Duration, event: Event<S::Core>) {
        self.schedule_at(self.now.plus(delay), event);
    }

    fn schedule_at(&mut self, at: Time, event: Event<S::Core>) {
        let entry = self.new_entry(at, event);
        self.queue.push(Reverse(entry));
    }

    /// Gives `event` its number and shows it to the observer. The caller queues the result.
    fn new_entry(&mut self, at: Time, event: Event<S::Core>) -> ScheduledEvent<S::Core> {
        self.seq += 1;
        self.note_scheduled(self.seq, &event);
        ScheduledEvent { at, seq: self.seq, is_slowed: false, is_released: false, event }
    }

    /// Returns the event unless it is a message that its link holds back.
    fn hold_back(&mut self, entry: ScheduledEvent<S::Core>) -> Option<ScheduledEvent<S::Core>> {
        let (Event::Request { from, to, .. } | Event::Reply { from, to, .. }) = entry.event else {
            return Some(entry);
        };
        let Some(HeldMessages { rate, messages }) = self.held.get_mut(&(from, to)) else {
            return Some(entry);
        };
        if entry.is_released || !self.rng.chance(*rate) {
            return Some(entry);
        }

        if messages.len() == MAX_HELD_MESSAGES {
            messages.swap_remove(self.rng.below(MAX_HELD_MESSAGES as u64) as usize);
        }
        messages.push(entry.event);
        None
    }

    /// Sends on `rate` per mille of the messages that `link` holds back.
    fn release(&mut self, link: (NodeId, NodeId), rate: u64) {
        let Some(held) = self.held.get_mut(&link) else { return };
        let released: Vec<_> = held.messages.extract_if(.., |_| self.rng.chance(rate)).collect();
        for event in released {
            let at = self.now.plus(self.rng.between(Duration::ZERO, self.plan.profile.delay.min));
            let entry = self.new_entry(at, event);
            self.queue.push(Reverse(ScheduledEvent { is_released: true, ..entry }));
        }
    }

    /// Adds the event to the run's hash, and prints it when tracing.
    fn hash_and_trace(&mut self, entry: &ScheduledEvent<S::Core>) {
        let (kind, node) = match &entry.event {
            Event::Request { to, .. } => (1, to.0),
            Event::Reply { to, .. } => (2, to.0),
            Event::CallFailed { node, .. } => (3, node.0),
            Event::Synced { node, .. } => (4, node.0),
            Event::DiskCheck { node, .. } => (5, node.0),
            Event::Wake { node, .. } => (6, node.0),
            Event::ClientRequest { node, .. } => (7, node.0),
            Event::Timer(_) => (8, 0),
            Event::Fault(_) => (9, 0),
            Event::ClientReply { .. } => (10, 0),
        };
        for part in [entry.at.0, entry.seq, kind, u64::from(node)] {
            self.hash = (self.hash ^ part).wrapping_mul(FNV_PRIME);
        }

        if self.is_tracing {
            crate::event!("{:>12}  {}", self.now.to_string(), format_event(&entry.event));
        }
    }

    /// Returns whether `event` is a wake-up that has been rescheduled. Firing it would start a
    /// second, endless chain of wake-ups.
    fn is_stale_wake(&self, event: &Event<S::Core>) -> bool {
        let Event::Wake { node, .. } = event else { return false };
        self.nodes
            .get(node)
            .is_none_or(|state| state.wake_at.is_none_or(|wake_at| wake_at > self.now))
    }

    /// Requeues an event for a slow or busy node behind that node's earlier work. Returns the event
    /// if it can run now.
    fn delay_if_slow(&mut self, entry: ScheduledEvent<S::Core>) -> Option<ScheduledEvent<S::Core>> {
        if entry.is_slowed {
            return Some(entry);
        }

        let cpu_time = self.cpu_costs().map(|costs| match entry.event {
            Event::ClientRequest { .. } => costs.client_request,
            Event::Request { .. } | Event::Reply { .. } => costs.peer_message,
            _ => Duration::ZERO,
        });
        let Some(state) = target_node(&entry.event).and_then(|node| self.nodes.get_mut(&node))
        else {
            return Some(entry);
        };
        let is_instant =
            cpu_time.is_none() && state.slowdown == 1 && state.cpu.busy_until <= self.now;
        if !state.is_up() || is_instant {
            return Some(entry);
        }

        // Queue at most one wake-up, and none of an earlier incarnation.
        if let Event::Wake { incarnation, .. } = entry.event {
            if incarnation != state.incarnation || state.is_wake_queued {
                return None;
            }
            state.is_wake_queued = true;
        }

        let at = state.cpu.reserve(self.now, cpu_time.unwrap_or(EVENT_COST) * state.slowdown);
        self.stats.slowed += 1;
        self.queue.push(Reverse(ScheduledEvent { at, is_slowed: true, ..entry }));
        None
    }

    fn live_node(&mut self, node: NodeId, incarnation: u64) -> Option<&mut SimNode<S::Core>> {
        let state = self.nodes.get_mut(&node)?;
        (state.incarnation == incarnation && state.is_up()).then_some(state)
    }

    fn on_request(
        &mut self,
        from: NodeId,
        incarnation: u64,
        to: NodeId,
        call: CallId,
        request: <S::Core as Core>::Request,
    ) -> Result<Option<NodeId>, Violation> {
        let now = self.now;
        if self.nodes.get(&to).is_none_or(|state| !state.is_up()) {
            // The node is down, so the connection is refused after one network delay.
            let delay = self.plan.profile.delay.draw(&mut self.rng);
            let is_silent =
                self.plan.hardware.as_ref().is_some_and(|hardware| hardware.has_silent_crashes);
            if !is_silent && !self.cuts.contains(&(to, from)) {
                self.schedule(delay, Event::CallFailed { node: from, incarnation, to, call });
            }
            return Ok(None);
        }

        self.last_request_id += 1;
        let request_id = self.last_request_id;
        self.peer_requests.insert(request_id, CallKey { caller: from, incarnation, call });

        let duplicate = self.should_repeat(to, &request).then(|| request.clone());
        if let Some(state) = self.nodes.get_mut(&to) {
            state.on_request(now, request_id, Some(from), request);
        }
        if let Some(request) = duplicate {
            self.check_idempotent(from, to, request)?;
        }
        Ok(Some(to))
    }

    fn on_reply(&mut self, key: CallKey, from: NodeId, reply: Reply<S::Core>) -> Option<NodeId> {
        // A reply that arrives after its call has ended is normally delivered, to test safety. Runs
        // on slow hardware test progress, so they drop it as the real transport does.
        let is_late = self.outstanding.remove(&key).is_none();
        if is_late && self.plan.hardware.is_some() {
            return None;
        }

        let now = self.now;
        self.live_node(key.caller, key.incarnation)?.on_reply(now, from, key.call, reply);
        Some(key.caller)
    }

    fn on_call_failed(&mut self, key: CallKey, to: NodeId) -> Option<NodeId> {
        // Each call schedules its timeout when it is sent, so the call may have ended by now.
        self.outstanding.remove(&key)?;

        let now = self.now;
        self.live_node(key.caller, key.incarnation)?.on_call_failed(now, to, key.call);
        Some(key.caller)
    }

    fn on_client_request(
        &mut self,
        node: NodeId,
        request_id: u64,
        request: <S::Core as Core>::Request,
    ) -> Option<NodeId> {
        let state = self.nodes.get_mut(&node)?;
        state.on_request(self.now, request_id, None, request);
        state.is_up().then_some(node)
    }

    fn on_synced(&mut self, node: NodeId, incarnation: u64, count: usize) -> Option<NodeId> {
        let now = self.now;
        let state = self.nodes.get_mut(&node)?;
        if state.incarnation != incarnation {
            return None;
        }

        state.is_syncing = false;
        state.syncing_bytes = 0;
        state.durable.extend(state.pending.drain(..count));

        let durable = state.durable.last().map_or(Lsn(0), |(lsn, _)| *lsn);
        state.on_durable(now, durable);
        state.is_up().then_some(node)
    }

    /// Returns the node if it is still running. `process_actions` then checks its disk.
    fn on_disk_check(&self, node: NodeId, incarnation: u64) -> Option<NodeId> {
        let state = self.nodes.get(&node)?;
        (state.incarnation == incarnation && state.is_up()).then_some(node)
    }

    fn on_wake(&mut self, node: NodeId, incarnation: u64) -> Option<NodeId> {
        let now = self.now;
        let state = self.nodes.get_mut(&node)?;
        if state.incarnation != incarnation {
            return None;
        }

        state.wake_at = None;
        state.is_wake_queued = false;
        state.wake(now);
        state.is_up().then_some(node)
    }

    /// Completes a step of `node`: writes its records, executes its actions, schedules its wake-up
    /// and checks the invariants.
    fn process_actions(&mut self, node: NodeId) -> Result<(), Violation> {
        self.check_disk(node);
        self.collect_records(node)?;
        self.start_sync(node);
        while let Some(action) = self.next_action(node)? {
            self.execute(node, action);
            self.check_disk(node);
            self.collect_records(node)?;
            self.start_sync(node);
        }
        self.schedule_disk_check(node);
        self.schedule_wake(node);

        self.compare_with_twin(node)?;
        self.check_memory(node)?;
        let view = ClusterView { nodes: &self.nodes, now: self.now };
        self.system.check_invariants(node, &view).map_err(|message| Violation {
            at: self.now,
            node,
            message,
        })
    }

    /// Checks that the records and actions that wait for the disk of `node` are bounded.
    fn check_memory(&self, node: NodeId) -> Result<(), Violation> {
        let state = &self.nodes[&node];
        let bytes = state.syncing_bytes + state.queued_bytes;
        let actions = state.durable_core.as_ref().map_or(0, DurableCore::held_count);
        if bytes <= MAX_UNSYNCED_BYTES && actions <= MAX_HELD_ACTIONS {
            return Ok(());
        }
        let message =
            format!("bounded memory: {bytes} bytes and {actions} actions wait for the disk");
        Err(Violation { at: self.now, node, message })
    }

    /// Schedules a wake-up at the deadline of `node`, unless one is scheduled that is no later.
    fn schedule_wake(&mut self, node: NodeId) {
        let Some(state) = self.nodes.get(&node) else { return };
        let Some(deadline) = state.deadline() else { return };
        if state.wake_at.is_none_or(|scheduled| deadline < scheduled) {
            self.replace_wake(node, deadline);
        }
    }

    /// Schedules the wake-up of `node` anew. A change of the speed of its clock moves the deadline,
    /// in either direction.
    fn reschedule_wake(&mut self, node: NodeId) {
        if let Some(deadline) = self.nodes.get(&node).and_then(SimNode::deadline) {
            self.replace_wake(node, deadline);
        }
    }

    /// Moves the wake-up of `node` to `deadline`, unless a wake-up already waits for its CPU.
    fn replace_wake(&mut self, node: NodeId, deadline: Time) {
        let Some(state) = self.nodes.get_mut(&node) else { return };
        if state.is_wake_queued {
            return;
        }
        let at = deadline.max(self.now);
        let incarnation = state.incarnation;
        state.wake_at = Some(at);
        self.schedule_at(at, Event::Wake { node, incarnation });
    }

    fn next_action(&mut self, node: NodeId) -> Result<Option<Action<S::Core>>, Violation> {
        let Some(state) = self.nodes.get_mut(&node) else { return Ok(None) };
        let action =
            state.next_action().map_err(|message| Violation { at: self.now, node, message })?;
        let Some(action) = action else { return Ok(None) };

        self.note_action(node, &action);
        self.system
            .check_action(node, &action, &self.nodes[&node].durable)
            .map_err(|message| Violation { at: self.now, node, message })?;
        Ok(Some(action))
    }
}

/// Returns the line of `event` in a trace.
fn format_event<C: Core>(event: &Event<C>) -> String {
    match event {
        Event::Request { from, to, request, .. } => format!("{to} <- {from}  {request:?}"),
        Event::Reply { from, to, reply, .. } => format!("{to} <- {from}  {reply:?}"),
        Event::CallFailed { node, to, .. } => format!("{node}'s call to {to} fails"),
        Event::Synced { node, count, .. } => format!("{node} has synced {count} records"),
        Event::DiskCheck { node, .. } => format!("{node} checks its disk"),
        Event::Wake { node, .. } => format!("{node} wakes"),
        Event::ClientRequest { node, request, .. } => format!("{node} <- client  {request:?}"),
        Event::ClientReply { reply, .. } => format!("client <- {reply:?}"),
        Event::Timer(token) => format!("timer {token}"),
        Event::Fault(fault) => format!("{fault:?}"),
    }
}

/// Returns the node whose pause or slowdown delays `event`.
fn target_node<C: Core>(event: &Event<C>) -> Option<NodeId> {
    match event {
        Event::Request { to: node, .. }
        | Event::Reply { to: node, .. }
        | Event::CallFailed { node, .. }
        | Event::Wake { node, .. }
        | Event::ClientRequest { node, .. } => Some(*node),
        Event::Synced { .. }
        | Event::DiskCheck { .. }
        | Event::ClientReply { .. }
        | Event::Timer(_)
        | Event::Fault(_) => None,
    }
}
