//! Drives one simulated store. Each method panics if an invariant is violated or a wait times out.

use std::time::Duration;

use histcheck::{Action, Answer, Operation, Outcome};
use protocol::{Core, NodeId, Rng, Time};
use sim::{Fault, Plan, Subject, World};

use crate::{clients::Clients, history::acknowledged, rare::Rare, workload::Workload};

/// How long a store may take to become idle after the faults have ended.
const REST: Duration = Duration::from_secs(30);
/// How long a script waits for a reply.
const REPLY: Duration = Duration::from_secs(20);

/// A simulated store with its clients.
pub trait System: Subject + Sized {
    /// Its sizes and settings.
    type Shape: Clone + std::fmt::Debug;

    fn world(shape: Self::Shape, plan: Plan) -> World<Self>;
    fn workload(&self) -> &Workload;
    fn workload_mut(&mut self) -> &mut Workload;
    /// Ends the faults that the world does not control.
    fn on_calm(&mut self, _now: Time) {}
    /// Asserts that the history agrees with the final state, and returns the counts of the run.
    fn verify(world: &World<Self>) -> Rare;
}

pub struct Scene<S: System> {
    pub world: World<S>,
    /// How many operations the script has ordered.
    ordered: u64,
}

impl<S: System> Scene<S> {
    /// Starts all nodes.
    pub fn new(shape: S::Shape, plan: Plan) -> Self {
        let mut world = S::world(shape, plan);
        world.start();
        Self { world, ordered: 0 }
    }

    pub fn pass(&mut self, time: Duration) {
        if let Err(trouble) = self.world.run_until(self.world.now().plus(time)) {
            panic!("{}\nat {} on {}", trouble.what, trouble.at, trouble.node);
        }
    }

    /// Waits until `is_met`, and returns how long that took.
    pub fn until(
        &mut self,
        limit: Duration,
        what: &str,
        is_met: impl Fn(&Self) -> bool,
    ) -> Duration {
        let mut waited = Duration::ZERO;
        while !is_met(self) {
            assert!(waited < limit, "not within {limit:?}: {what}\n{}", self.world.report());
            self.pass(Duration::from_millis(1));
            waited += Duration::from_millis(1);
        }
        waited
    }

    /// Does something to the world.
    pub fn fault(&mut self, fault: Fault) {
        self.world.fault(&fault);
    }

    /// A node loses power.
    pub fn crash(&mut self, node: u16) {
        self.fault(Fault::Crash(NodeId(node)));
    }

    /// It comes back.
    pub fn restart(&mut self, node: u16) {
        self.fault(Fault::Restart(NodeId(node)));
    }

    /// Orders an operation of an idle client, and does not wait.
    pub fn begin(&mut self, client: usize, action: Action) {
        assert!(!self.busy(client), "client {client} is busy");
        self.ordered += 1;
        self.world.subject.workload_mut().orders.insert(client, action);
    }

    /// Orders an operation of each idle client. `next` gets the client and a unique number.
    pub fn keep_busy(&mut self, clients: &[usize], next: &mut dyn FnMut(usize, u64) -> Action) {
        for client in clients {
            if !self.busy(*client) {
                self.begin(*client, next(*client, self.ordered));
            }
        }
    }

    /// Keeps the clients busy for `time`.
    pub fn work(
        &mut self,
        clients: &[usize],
        time: Duration,
        next: &mut dyn FnMut(usize, u64) -> Action,
    ) {
        for _ in 0..time.as_millis().div_ceil(20) {
            self.keep_busy(clients, next);
            self.pass(Duration::from_millis(20));
        }
    }

    pub fn busy(&self, client: usize) -> bool {
        let workload = self.world.subject.workload();
        workload.open(client).is_some() || workload.orders.contains_key(&client)
    }

    /// Waits until the clients are idle.
    pub fn finish(&mut self, clients: &[usize], limit: Duration) -> Duration {
        self.until(limit, "clients done", |scene| !clients.iter().any(|client| scene.busy(*client)))
    }

    /// Orders an operation and waits for its end.
    pub fn ask(&mut self, client: usize, action: Action) {
        self.begin(client, action);
        self.finish(&[client], REPLY);
    }

    pub fn get(&mut self, client: usize, key: &str) -> Option<Vec<u8>> {
        self.ask(client, get(key));
        self.last_read(client)
    }

    /// The value that the latest operation of `client`, a get, returned.
    pub fn last_read(&self, client: usize) -> Option<Vec<u8>> {
        match &self.world.subject.workload().history.clients[client].outcome {
            Some(Outcome::Ok(Answer::Value(value))) => value.clone(),
            other => panic!("a get ended with {other:?}"),
        }
    }

    /// The operations that have ended.
    pub fn history(&self) -> &[Operation] {
        &self.world.subject.workload().history.ended
    }

    pub fn longest_wait(&self) -> Duration {
        let operations = self.world.subject.workload().history.operations();
        let waits = operations.iter().map(|it| it.finish.unwrap_or(self.world.now().0) - it.call);
        Duration::from_nanos(waits.max().unwrap_or_default())
    }

    /// Sends a request without a clerk, and waits for the reply.
    pub fn ask_raw(
        &mut self,
        node: u16,
        request: <S::Core as Core>::Request,
    ) -> <S::Core as Core>::Reply
    where
        S: AsMut<Clients<S::Core>>,
    {
        let now = self.world.now();
        let ticket = self.world.subject.as_mut().ticket(None, NodeId(node), now, request.clone());
        self.world.ask(NodeId(node), ticket, request);
        let reply = (0..REPLY.as_millis()).find_map(|_| {
            self.pass(Duration::from_millis(1));
            self.world.subject.as_mut().raw_reply.take()
        });
        reply.expect("a reply")
    }

    /// Ends all faults, waits until the store is idle, verifies the run and returns its counts.
    pub fn end(&mut self) -> Rare {
        let now = self.world.now();
        self.world.subject.on_calm(now);
        self.world.calm();
        while let Err(what) = self.world.subject.at_rest(&self.world.view()) {
            assert!(
                self.world.now().since(now) < REST,
                "never idle: {what}\n{}",
                self.world.report()
            );
            self.pass(Duration::from_millis(20));
        }
        let (mut rare, toll) = (S::verify(&self.world), self.world.toll);
        rare.add("event", self.world.events);
        rare.add("acknowledged", acknowledged(self.history()));
        rare.add("message lost", toll.lost);
        rare.add("message lost between three groups", toll.three_groups);
        rare.add("message missed by a deaf node", toll.unheard);
        rare.add("message on a path of 4-5 s", toll.delayed);
        rare.add("write torn by a power cut", toll.torn);
        rare.add("event waited at a slow node", toll.slowed);
        rare.add("start refused without a disk", toll.refused);
        rare.add("state compared with a twin's", toll.compared);
        rare.add("repeated message changed nothing", toll.repeated);
        rare
    }
}

/// Runs a script with `count` seeds. Unlike `sim::seeds` it is compiled once for all scripts.
pub fn scenario(count: u64, script: fn(u64)) {
    sim::seeds(count, script);
}

/// A plan without faults that outlasts any script.
pub fn calm(seed: u64) -> Plan {
    Plan::calm(seed, Duration::from_secs(3600))
}

/// Like `calm`, but `loss` per mille of the messages between nodes are lost.
pub fn lossy(seed: u64, loss: u64) -> Plan {
    let mut plan = calm(seed);
    plan.climate.loss = loss;
    plan
}

/// Look at this key.
pub fn get(key: &str) -> Action {
    Action::Get { key: key.into() }
}

/// Make the value of this key this one.
pub fn put(key: &str, value: impl Into<Vec<u8>>) -> Action {
    Action::Put { key: key.into(), value: value.into() }
}

/// Add this to the value of this key.
pub fn append(key: &str, value: impl Into<Vec<u8>>) -> Action {
    Action::Append { key: key.into(), value: value.into() }
}

/// How many appended tokens a value holds.
pub fn tokens(value: Option<&Vec<u8>>) -> usize {
    value.map_or(0, |value| value.iter().filter(|byte| **byte == b']').count())
}

/// A get, append or put on one of `keys` shared keys.
pub fn random_action(rng: &mut Rng, keys: u64, number: u64) -> Action {
    let key = format!("k{}", rng.below(keys));
    match rng.below(3) {
        0 => get(&key),
        1 => append(&key, format!("[{number}]")),
        _ => put(&key, format!("({number})")),
    }
}

/// A get or append on a key that only `client` uses.
pub fn own_key_action(rng: &mut Rng, client: usize, number: u64) -> Action {
    let key = format!("own{client}");
    if rng.chance(333) { get(&key) } else { append(&key, format!("[{number}]")) }
}
