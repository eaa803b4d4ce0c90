//! Runs the shipped clerks of the sharded store, and the coordinators and resolvers above them.

use std::{cell::RefCell, rc::Rc, time::Duration};

use paxosrsm::{Ask, Coded, clerk::Try, sessions};
use protocol::{Gid, NodeId};
use shardkv::{
    Birth, Body, Clerk, Failure, Out,
    clerk::{Job, Step, Why},
};
use shardmaster::{Answer, Command, Question, Response};
use txn2pc::{
    AckAt, Coordinator, Driven, Errand, ErrandNo, Heard, Look, Outcome, Receipt, Snapshot,
};

use super::{
    Callback, Io, Sharded,
    post::{PATIENCE, command, query},
    tower::bare,
};

/// A client of the sharded store.
pub struct Client {
    pub clerk: Clerk,
    /// The node that it runs on, if any.
    node: Option<NodeId>,
    is_dead: bool,
    is_fetching_map: bool,
    is_registering: bool,
    /// The calls that wait for the shardmaster.
    parked: Vec<Call>,
    /// The tickets of its attempts.
    sent: Vec<u64>,
}

type Condition = Box<dyn Fn(&Sharded, &mut Io) -> bool>;

/// One request of a client, over all its attempts.
pub struct Call {
    pub client: usize,
    pub job: Job,
    /// Evaluated before each attempt.
    pub gives_up: Condition,
    /// Gets the last step: a final one, or the one at which the client gave up.
    pub then: Callback<Step>,
}

/// Handles the result of a request, and returns the next requests.
pub type Handler = Rc<dyn Fn(&mut Sharded, &mut Io, ErrandNo, Heard) -> Vec<Errand>>;

impl Sharded {
    /// Adds a client. One on a `node` reaches only what that node reaches.
    pub fn add_client(&mut self, node: Option<NodeId>) -> usize {
        self.clients.push(Client {
            clerk: Clerk::new(self.rng.next_u64()),
            node,
            is_dead: false,
            is_fetching_map: false,
            is_registering: false,
            parked: Vec::new(),
            sent: Vec::new(),
        });
        self.clients.len() - 1
    }

    /// Kills a client. `is_lost` selects, by their order from 0, the unanswered requests that never
    /// arrive. Returns how many were lost.
    pub fn kill(&mut self, client: usize, is_lost: impl Fn(usize) -> bool) -> usize {
        let it = &mut self.clients[client];
        it.is_dead = true;
        it.sent.retain(|ticket| self.post.waiting.contains_key(ticket));
        let open = it.sent.iter().enumerate();
        open.filter(|(at, ticket)| is_lost(*at) && self.post.in_transit.remove(*ticket)).count()
    }

    /// Continues `call` with `step`. An attempt is delayed by `pause`.
    pub fn step(&mut self, io: &mut Io, mut call: Call, step: Step, pause: Duration) {
        let client = call.client;
        match step {
            _ if self.clients[client].is_dead => {}
            Step::Done(_) | Step::Unknown | Step::Refused(_) => (call.then)(self, io, step),
            _ if (call.gives_up)(self, io) => {
                self.clients[client].clerk.give_up(&call.job);
                (call.then)(self, io, step);
            }
            Step::Send(it) => {
                let ask = Ask { bytes: it.bytes, changes: it.changes };
                let attempt = Try { to: it.to, after: pause + it.after, ask };
                let then: Callback<_> = Box::new(move |store, io, heard| {
                    let step = store.clients[client].clerk.heard(&mut call.job, heard);
                    store.step(io, call, step, Duration::ZERO);
                });
                let ticket = self.send(io, self.clients[client].node, attempt, then);
                self.clients[client].sent.push(ticket);
            }
            Step::Map(known, pause) => {
                self.rare.add("client used an old map", (known.0 > 0).into());
                self.clients[client].parked.push(call);
                self.fetch_map(io, client, pause);
            }
            Step::Name(old) if self.clients[client].clerk.client() != old => {
                self.resume(io, vec![call])
            }
            Step::Name(old) => {
                self.rare.add("client expired", old.is_some().into());
                self.clients[client].parked.push(call);
                self.register(io, client);
            }
        }
    }

    fn resume(&mut self, io: &mut Io, calls: Vec<Call>) {
        for mut call in calls {
            let step = self.clients[call.client].clerk.step(&mut call.job);
            self.step(io, call, step, Duration::ZERO);
        }
    }

    fn fetch_map(&mut self, io: &mut Io, client: usize, pause: Duration) {
        if std::mem::replace(&mut self.clients[client].is_fetching_map, true) {
            return;
        }
        let ask = query(Question::Map(None).to_bytes());
        self.after(io, pause, move |store, io| {
            store.call(io, (None, Gid::NONE), ask, PATIENCE, move |store, io, answer| {
                let it = &mut store.clients[client];
                it.is_fetching_map = false;
                if let Some(Answer::Map(map)) = answer.as_ref().and_then(Coded::decode) {
                    it.clerk.learn(map);
                }
                let parked = std::mem::take(&mut it.parked);
                store.resume(io, parked);
            });
        });
    }

    /// Gets a new id for `client`.
    pub fn register(&mut self, io: &mut Io, client: usize) {
        if std::mem::replace(&mut self.clients[client].is_registering, true) {
            return;
        }
        let ask = command(bare(Command::Register));
        self.call(io, (None, Gid::NONE), ask, PATIENCE, move |store, io, answer| {
            let it = &mut store.clients[client];
            it.is_registering = false;
            let response = answer.as_ref().and_then(Coded::decode);
            if let Some(sessions::Response::Done(Response::Registered(id))) = response {
                it.clerk.name(id);
            }
            let parked = std::mem::take(&mut it.parked);
            store.resume(io, parked);
        });
    }

    /// Whether `client` can begin a transaction. If not, it requests the map and the id that it lacks.
    pub fn prepare_client(&mut self, io: &mut Io, client: usize) -> bool {
        let clerk = &self.clients[client].clerk;
        let (has_map, has_id) = (clerk.map().is_some(), clerk.client().is_some());
        if !has_map {
            self.fetch_map(io, client, Duration::ZERO);
        }
        if !has_id {
            self.register(io, client);
        }
        has_map && has_id
    }

    /// Sends `errands`, and all that `handler` returns for their results.
    pub fn send_all(
        &mut self,
        io: &mut Io,
        client: usize,
        errands: Vec<Errand>,
        handler: &Handler,
    ) {
        let patience = Duration::from_secs(if self.clients[client].node.is_some() { 2 } else { 5 });
        for Errand { no, after, parcel } in errands {
            let (deadline, handler) = (io.now.plus(after + patience), Rc::clone(handler));
            let (job, step) = self.clients[client].clerk.bring(parcel);
            let then: Callback<Step> = Box::new(move |store, io, step| {
                let heard = match step {
                    Step::Done(said) => Heard::Said(said),
                    Step::Refused(Why::Spread) => Heard::Spread,
                    Step::Refused(Why::TooLarge) => Heard::TooLarge,
                    _ => Heard::Nothing,
                };
                let errands = handler(store, io, no, heard);
                store.send_all(io, client, errands, &handler);
            });
            let gives_up: Condition = Box::new(move |_, io| io.now >= deadline);
            self.step(io, Call { client, job, gives_up, then }, step, after);
        }
    }

    /// Runs `driver` to its end. `poll` follows each of its steps, and `then` gets its first result.
    pub fn drive<D: Driven + 'static, T: 'static>(
        &mut self,
        io: &mut Io,
        client: usize,
        mut driver: D,
        then: Callback<T>,
        poll: fn(&D, &mut Clerk) -> Option<T>,
    ) {
        let errands = driver.begin(&|shards| self.clients[client].clerk.sorted(shards));
        let state = RefCell::new((driver, Some(then)));
        let handler: Handler = Rc::new(move |store, io, no, heard| {
            let (driver, then) = &mut *state.borrow_mut();
            if driver.is_over() {
                return Vec::new();
            }
            let clerk = &mut store.clients[client].clerk;
            let errands = driver.heard(no, heard, &|shards| clerk.sorted(shards));
            if let Some(result) = poll(driver, clerk)
                && let Some(then) = then.take()
            {
                then(store, io, result);
            }
            errands
        });
        self.send_all(io, client, errands, &handler);
    }

    /// Begins a transaction of a prepared client. Without `ack_at` it reads the keys of `body` without
    /// votes and has no receipt; if such a read fails, it counts as aborted.
    pub fn transact(
        &mut self,
        io: &mut Io,
        client: usize,
        (birth, body, ack_at): (Birth, Body, Option<AckAt>),
        then: Callback<Outcome>,
    ) -> Option<Receipt> {
        let clerk = &mut self.clients[client].clerk;
        let Some(ack_at) = ack_at else {
            let read = Snapshot::new(body.keys().cloned().collect(), clerk.map().expect("a map"));
            self.drive(io, client, read, then, |read, _| {
                Some(match read.look()?.clone() {
                    Look::Seen(all) => Outcome::Committed(all.into_iter().map(Out::Seen).collect()),
                    _ => Outcome::Aborted(Failure::Stopped),
                })
            });
            return None;
        };
        let id = clerk.open().expect("an id");
        let coordinator = Coordinator::new(id, birth, body, clerk.map().expect("a map"), ack_at);
        let participants = coordinator.participants().to_vec();
        self.drive(io, client, coordinator, then, |coordinator, clerk| {
            if coordinator.is_over() {
                clerk.close(coordinator.id());
            }
            coordinator.outcome().cloned()
        });
        Some(Receipt { id, participants })
    }
}
