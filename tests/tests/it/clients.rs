//! The clients of an unsharded store: shipped clerks on links that lose and delay messages.

use std::{collections::BTreeMap, time::Duration};

use histcheck::{Action, Outcome};
use protocol::{Core, NodeId, Rng, Time};
use sim::{Io, Plan};

use crate::{
    history::Ending,
    hosts::{Hosts, Timers},
    rare::Rare,
    workload::{Load, Workload},
};

/// The usual latency between a client and a node.
const LATENCY: (Duration, Duration) = (Duration::from_micros(50), Duration::from_micros(300));
/// The latency of a straggler.
const STRAGGLER: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));
/// How often scripted clients look for orders.
const POLL: Duration = Duration::from_millis(1);

/// Translates between the actions of a history and the shipped clerk of a store.
pub trait Clerk<C: Core> {
    fn begin(&mut self, action: Action) -> Step<C>;
    fn on_result(&mut self, action: &Action, result: Attempt<C>, rare: &mut Rare) -> Step<C>;
    fn abandon(&mut self);
}

/// What a clerk does next.
pub enum Step<C: Core> {
    /// It sends a request after a pause.
    Send(Duration, NodeId, C::Request),
    End(Ending),
}

/// How an attempt ended.
pub enum Attempt<C: Core> {
    Reply(C::Reply),
    Unreachable,
    Timeout,
}

/// A client and the number of its attempt.
type Sender = (usize, u64);

enum Event<C: Core> {
    Poll,
    Begin(usize),
    Deliver(Sender, NodeId, C::Request),
    Result(Sender, Attempt<C>),
}

/// A request that has arrived at a node and is not answered yet.
pub struct Pending<C: Core> {
    /// `None` if a script sent it without a clerk.
    sender: Option<Sender>,
    pub to: NodeId,
    pub at: Time,
    pub request: C::Request,
}

pub struct Client<C: Core> {
    clerk: Box<dyn Clerk<C>>,
    attempt: u64,
    /// After how long it abandons an operation while faults occur.
    limit: Duration,
    pub patience: Duration,
    /// The latency of its requests to some nodes.
    pub delays: BTreeMap<NodeId, (Duration, Duration)>,
    /// Whether all replies to it are lost.
    pub is_deaf: bool,
}

pub struct Clients<C: Core> {
    pub all: Vec<Client<C>>,
    pub workload: Workload,
    pub pending: BTreeMap<u64, Pending<C>>,
    /// The reply to the latest request that a script sent without a clerk.
    pub raw_reply: Option<C::Reply>,
    /// Messages to and from these nodes that are lost, per mille.
    pub lossy: BTreeMap<NodeId, u64>,
    pub rng: Rng,
    tickets: u64,
    timers: Timers<Event<C>>,
}

impl<C: Core> Clients<C> {
    pub fn new(load: Load, plan: &Plan) -> Self {
        Self {
            all: Vec::new(),
            workload: Workload::new(load, load.clients, plan.storm_until),
            pending: BTreeMap::new(),
            raw_reply: None,
            lossy: BTreeMap::new(),
            rng: Rng::new(plan.seed).fork(0xC1_1E_47),
            tickets: 0,
            timers: Timers::new(0),
        }
    }

    pub fn add(&mut self, clerk: Box<dyn Clerk<C>>) -> usize {
        let Load { hasty, patience, .. } = self.workload.load;
        let limit = Duration::from_millis(200 << self.rng.below(4));
        let limit = if self.rng.chance(hasty) { limit } else { Duration::MAX };
        let delays = BTreeMap::new();
        self.all.push(Client { clerk, attempt: 0, limit, patience, delays, is_deaf: false });
        self.workload.history.add_client()
    }

    /// Notes that a request arrives at a node, and returns its ticket.
    pub fn ticket(
        &mut self,
        sender: Option<Sender>,
        to: NodeId,
        at: Time,
        request: C::Request,
    ) -> u64 {
        self.tickets += 1;
        self.pending.insert(self.tickets, Pending { sender, to, at, request });
        self.tickets
    }

    /// Handles a timer of the clients and ignores others. Returns the request that it delivered.
    pub fn on_timer(
        &mut self,
        token: u64,
        hosts: &Hosts,
        rare: &mut Rare,
        io: &mut Io<C>,
    ) -> Option<&Pending<C>> {
        if token == 0 {
            self.start(io);
        }
        match self.timers.set.remove(&token)? {
            Event::Poll => {
                while let Some(client) = self.workload.orders.keys().next() {
                    self.begin(*client, io);
                }
                self.timers.set(io, POLL, Event::Poll);
            }
            Event::Begin(client) => self.begin(client, io),
            Event::Deliver(sender, to, _) if hosts.down.contains(&to) => {
                // Usually the host refuses the connection; otherwise the attempt times out.
                if io.rng.chance(700) {
                    self.timers.set(io, LATENCY.1, Event::Result(sender, Attempt::Unreachable));
                }
            }
            Event::Deliver(sender, to, request) => {
                let ticket = self.ticket(Some(sender), to, io.now, request.clone());
                io.request(Duration::ZERO, to, ticket, request);
                return self.pending.get(&ticket);
            }
            Event::Result((client, attempt), result) => {
                let it = &mut self.all[client];
                let open = self.workload.open(client).filter(|_| it.attempt == attempt)?;
                let mut step = it.clerk.on_result(&open.action, result, rare);
                if matches!(step, Step::Send(..))
                    && self.workload.is_overdue(client, io.now, it.limit)
                {
                    it.clerk.abandon();
                    rare.saw("client gave up");
                    step = Step::End((Outcome::Unknown, None));
                }
                self.step(client, step, io);
            }
        }
        None
    }

    pub fn on_reply(&mut self, ticket: u64, reply: C::Reply, io: &mut Io<C>) {
        let Some(pending) = self.pending.remove(&ticket) else { return };
        let Some(sender) = pending.sender else { return self.raw_reply = Some(reply) };
        if let Some(latency) = self.latency(pending.to, io)
            && !self.all[sender.0].is_deaf
        {
            self.timers.set(io, latency, Event::Result(sender, Attempt::Reply(reply)));
        }
    }

    fn start(&mut self, io: &mut Io<C>) {
        for client in &self.workload.random {
            let pause = io.rng.between(Duration::ZERO, Duration::from_millis(50));
            self.timers.set(io, pause, Event::Begin(*client));
        }
        if self.workload.random.is_empty() {
            self.timers.set(io, POLL, Event::Poll);
        }
    }

    fn begin(&mut self, client: usize, io: &mut Io<C>) {
        if let Some(action) = self.workload.begin(client, io.now, &mut io.rng) {
            let step = self.all[client].clerk.begin(action);
            self.step(client, step, io);
        }
    }

    fn step(&mut self, client: usize, step: Step<C>, io: &mut Io<C>) {
        match step {
            Step::Send(after, to, request) => {
                self.all[client].attempt += 1;
                let it = &self.all[client];
                let sender = (client, it.attempt);
                self.timers.set(io, after + it.patience, Event::Result(sender, Attempt::Timeout));
                let Some(usual) = self.latency(to, io) else { return };
                let latency = it.delays.get(&to).map_or(usual, |it| io.rng.between(it.0, it.1));
                self.timers.set(io, after + latency, Event::Deliver(sender, to, request));
            }
            Step::End(ending) => {
                self.workload.history.end(client, io.now.0, ending);
                let pause = io.rng.between(Duration::from_micros(1), self.workload.load.think);
                self.timers.set(io, pause, Event::Begin(client));
            }
        }
    }

    /// Draws the latency of a message to or from `node`; `None` if it is lost.
    fn latency(&self, node: NodeId, io: &mut Io<C>) -> Option<Duration> {
        let load = if io.now < self.workload.storm_until { self.workload.load } else { Load::NONE };
        let (least, most) = if io.rng.chance(load.stragglers) { STRAGGLER } else { LATENCY };
        let loss = self.lossy.get(&node).unwrap_or(&load.loss);
        (!io.rng.chance(*loss)).then(|| io.rng.between(least, most))
    }
}
