//! Simulated clients of an unsharded store, on links that lose and delay messages.
//!
//! Each client runs the store's real clerk: the I/O-free logic that picks a server and retries.

use std::{collections::BTreeMap, time::Duration};

use history_checker::Invocation;
use protocol::{Core, NodeId, Rng, Time};
use simulator::{CodeProbes, DurationRange, FaultPlan, Hosts, Io, Timers};

use crate::{
    history::OperationResult,
    workload::{Workload, WorkloadParams},
};

/// The usual latency range between a client and a node.
const LATENCY: DurationRange =
    DurationRange::new(Duration::from_micros(50), Duration::from_micros(300));
/// The latency range of the few messages that are badly delayed.
const STRAGGLER_LATENCY: DurationRange =
    DurationRange::new(Duration::from_millis(200), Duration::from_secs(5));

/// Translates between the actions of a history and the clerk of a store.
pub trait Clerk<C: Core> {
    fn begin(&mut self, action: Invocation) -> Step<C>;
    fn on_result(
        &mut self,
        action: &Invocation,
        result: RpcResult<C>,
        probes: &mut CodeProbes,
    ) -> Step<C>;
    fn give_up(&mut self);
}

/// A clerk's next step.
pub enum Step<C: Core> {
    /// Send a request to a node after a delay.
    Send { delay: Duration, to: NodeId, request: C::Request },
    /// The operation has completed.
    End(OperationResult),
}

/// The result of one attempt.
pub enum RpcResult<C: Core> {
    Reply(C::Reply),
    Unreachable,
    Timeout,
}

/// Identifies one attempt of one client.
#[derive(Clone, Copy)]
pub struct AttemptId {
    pub client: usize,
    number: u64,
}

enum Event<C: Core> {
    /// This client begins its next operation.
    Begin(usize),
    /// A request arrives at a node.
    Deliver { attempt_id: AttemptId, to: NodeId, request: C::Request },
    /// The result of an attempt reaches its client.
    Result(AttemptId, RpcResult<C>),
}

/// A request that has arrived at a node and has no reply yet.
pub struct PendingRequest<C: Core> {
    /// `None` if a script sent it without a clerk.
    pub attempt_id: Option<AttemptId>,
    pub to: NodeId,
    pub arrived_at: Time,
    pub request: C::Request,
}

pub struct Client<C: Core> {
    clerk: Box<dyn Clerk<C>>,
    /// The number of the latest attempt. Results of earlier attempts are ignored.
    attempt: u64,
    /// During the fault phase, the client abandons an operation that takes longer than this.
    abandon_after: Duration,
    /// How long the client waits for a reply before it retries.
    pub timeout: Duration,
    /// Overrides the latency range of requests to these nodes.
    pub delays: BTreeMap<NodeId, DurationRange>,
    /// Whether all replies to this client are lost.
    pub is_dropping_replies: bool,
}

pub struct Clients<C: Core> {
    pub all: Vec<Client<C>>,
    pub workload: Workload,
    pub pending: BTreeMap<u64, PendingRequest<C>>,
    /// The reply to the latest request that a script sent without a clerk.
    pub raw_reply: Option<C::Reply>,
    /// Overrides the loss rate of messages to and from these nodes, per mille.
    pub loss_by_node: BTreeMap<NodeId, u64>,
    pub rng: Rng,
    last_request_id: u64,
    timers: Timers<Event<C>>,
}

impl<C: Core> Clients<C> {
    pub fn new(params: WorkloadParams, plan: &FaultPlan) -> Self {
        Self {
            all: Vec::new(),
            workload: Workload::new(params, params.clients, plan.fault_phase_end),
            pending: BTreeMap::new(),
            raw_reply: None,
            loss_by_node: BTreeMap::new(),
            rng: Rng::new(plan.seed).fork(0xC1_1E_47),
            last_request_id: 0,
            timers: Timers::new(0),
        }
    }

    /// Adds a client and returns its index.
    pub fn add(&mut self, clerk: Box<dyn Clerk<C>>) -> usize {
        let WorkloadParams { abandon_rate, timeout, .. } = self.workload.params;
        let patience = Duration::from_millis(200 << self.rng.below(4));
        let abandon_after = if self.rng.chance(abandon_rate) { patience } else { Duration::MAX };

        self.all.push(Client {
            clerk,
            attempt: 0,
            abandon_after,
            timeout,
            delays: BTreeMap::new(),
            is_dropping_replies: false,
        });
        self.workload.history.add_client()
    }

    /// Records that a request has arrived at a node, and returns its id.
    pub fn add_pending(
        &mut self,
        attempt_id: Option<AttemptId>,
        to: NodeId,
        arrived_at: Time,
        request: C::Request,
    ) -> u64 {
        self.last_request_id += 1;
        self.pending
            .insert(self.last_request_id, PendingRequest { attempt_id, to, arrived_at, request });
        self.last_request_id
    }

    /// Handles a timer if it belongs to the clients. Returns the request that was delivered, if
    /// any.
    pub fn on_timer(
        &mut self,
        token: u64,
        hosts: &Hosts,
        probes: &mut CodeProbes,
        io: &mut Io<C>,
    ) -> Option<&PendingRequest<C>> {
        // The simulator fires timer 0 once, when the run starts.
        if token == 0 {
            self.start(io);
        }

        match self.timers.pending.remove(&token)? {
            Event::Begin(client) => self.begin(client, io),
            Event::Deliver { attempt_id, to, .. } if hosts.down.contains(&to) => {
                // Usually the host refuses the connection; otherwise the attempt times out.
                if io.rng.chance(700) {
                    let refusal = Event::Result(attempt_id, RpcResult::Unreachable);
                    self.timers.schedule(io, LATENCY.max, refusal);
                }
            }
            Event::Deliver { attempt_id, to, request } => {
                let request_id = self.add_pending(Some(attempt_id), to, io.now, request.clone());
                io.request(Duration::ZERO, to, request_id, request);
                return self.pending.get(&request_id);
            }
            Event::Result(attempt_id, result) => self.on_result(attempt_id, result, probes, io),
        }
        None
    }

    /// Passes the result of an attempt to its client's clerk, unless the client has moved on.
    fn on_result(
        &mut self,
        attempt_id: AttemptId,
        result: RpcResult<C>,
        probes: &mut CodeProbes,
        io: &mut Io<C>,
    ) {
        let client = attempt_id.client;
        let state = &mut self.all[client];
        let Some(operation) = self.workload.pending(client) else { return };
        if attempt_id.number != state.attempt {
            return;
        }

        let mut step = state.clerk.on_result(&operation.action, result, probes);
        if matches!(step, Step::Send { .. })
            && self.workload.is_overdue(client, io.now, state.abandon_after)
        {
            state.clerk.give_up();
            probes.hit("client gave up");
            step = Step::End(OperationResult::UNKNOWN);
        }
        self.step(client, step, io);
    }

    pub fn on_reply(&mut self, request_id: u64, reply: C::Reply, io: &mut Io<C>) {
        let Some(pending) = self.pending.remove(&request_id) else { return };
        let Some(attempt_id) = pending.attempt_id else {
            self.raw_reply = Some(reply);
            return;
        };
        if let Some(latency) = self.random_latency(pending.to, io)
            && !self.all[attempt_id.client].is_dropping_replies
        {
            self.timers.schedule(io, latency, Event::Result(attempt_id, RpcResult::Reply(reply)));
        }
    }

    fn start(&mut self, io: &mut Io<C>) {
        for client in &self.workload.random_clients {
            let pause = io.rng.between(Duration::ZERO, Duration::from_millis(50));
            self.timers.schedule(io, pause, Event::Begin(*client));
        }
    }

    /// Begins the next operation of `client`, if it has one.
    pub fn begin(&mut self, client: usize, io: &mut Io<C>) {
        if let Some(action) = self.workload.begin(client, io.now, &mut io.rng) {
            let step = self.all[client].clerk.begin(action);
            self.step(client, step, io);
        }
    }

    fn step(&mut self, client: usize, step: Step<C>, io: &mut Io<C>) {
        match step {
            Step::Send { delay, to, request } => self.send(client, delay, to, request, io),
            Step::End(result) => {
                self.workload.history.end(client, io.now.0, result);
                let pause =
                    io.rng.between(Duration::from_micros(1), self.workload.params.max_think_time);
                self.timers.schedule(io, pause, Event::Begin(client));
            }
        }
    }

    /// Begins the next attempt of `client`, whose request leaves after `delay`.
    fn send(
        &mut self,
        client: usize,
        delay: Duration,
        to: NodeId,
        request: C::Request,
        io: &mut Io<C>,
    ) {
        self.all[client].attempt += 1;
        let state = &self.all[client];
        let attempt_id = AttemptId { client, number: state.attempt };
        let timeout = Event::Result(attempt_id, RpcResult::Timeout);
        self.timers.schedule(io, delay + state.timeout, timeout);

        let Some(default_latency) = self.random_latency(to, io) else { return };
        let latency = match state.delays.get(&to) {
            Some(range) => io.rng.between(range.min, range.max),
            None => default_latency,
        };
        self.timers.schedule(io, delay + latency, Event::Deliver { attempt_id, to, request });
    }

    /// Draws the latency of a message to or from `node`; `None` if it is lost.
    fn random_latency(&self, node: NodeId, io: &mut Io<C>) -> Option<Duration> {
        let params = if io.now < self.workload.fault_phase_end {
            self.workload.params
        } else {
            WorkloadParams::SCRIPTED
        };

        let range = if io.rng.chance(params.stragglers) { STRAGGLER_LATENCY } else { LATENCY };
        let loss = self.loss_by_node.get(&node).unwrap_or(&params.loss);
        if io.rng.chance(*loss) {
            return None;
        }
        Some(io.rng.between(range.min, range.max))
    }
}
