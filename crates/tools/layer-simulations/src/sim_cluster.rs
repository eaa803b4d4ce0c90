//! Drives one simulated store. Each method panics if an invariant is violated or a wait times out.

use std::time::Duration;

use history_checker::{Completion, Invocation, Operation, ReturnValue};
use protocol::{Core, NodeId, Rng, Time};
use simulator::{CodeProbes, Fault, FaultPlan, Io, SystemUnderTest, World, observation::Presenter};

use crate::{clients::Clients, history::count_acknowledged, workload::Workload};

/// How long a store may take to become idle after the faults have ended.
const QUIESCENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// Replaces `QUIESCENCE_TIMEOUT` on slow hardware, where one large value occupies a link for a
/// second.
const SLOW_QUIESCENCE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a script waits for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// The sizes and settings of a simulated store.
pub trait StoreParams: std::fmt::Debug {
    type Store: SimStore;

    fn nodes(&self) -> Vec<NodeId>;
    fn store(&self, plan: &FaultPlan) -> Self::Store;
    /// Returns what describes a failing run to the lab, if there is more than `Debug` text.
    fn presenter(&self) -> Option<Box<dyn Presenter<Self::Store>>> {
        None
    }
}

/// A simulated store with its clients.
pub trait SimStore: SystemUnderTest + Sized {
    fn workload(&self) -> &Workload;
    fn workload_mut(&mut self) -> &mut Workload;
    /// Called when a script has submitted an operation for `client`.
    fn on_submit(&mut self, client: usize, io: &mut Io<Self::Core>);
    /// Ends the faults that the store injects itself, outside the simulator.
    fn on_heal_all(&mut self, _now: Time) {}
    /// Asserts that the history agrees with the final state, and returns the probe counts.
    fn verify(world: &World<Self>) -> CodeProbes;
}

/// A running simulation of a store. Clients are identified by their index.
pub struct SimCluster<S: SimStore> {
    pub world: World<S>,
    /// The number of operations that the script has submitted.
    submitted: u64,
    quiescence_timeout: Duration,
}

impl<S: SimStore> SimCluster<S> {
    /// Starts all nodes.
    pub fn new(params: impl StoreParams<Store = S>, plan: FaultPlan) -> Self {
        Self::start(&params, plan)
    }

    pub(crate) fn start(params: &dyn StoreParams<Store = S>, plan: FaultPlan) -> Self {
        let quiescence_timeout =
            if plan.hardware.is_some() { SLOW_QUIESCENCE_TIMEOUT } else { QUIESCENCE_TIMEOUT };
        let mut world = World::new(params.store(&plan), &params.nodes(), plan);
        if let Some(presenter) = params.presenter() {
            world.record_with(presenter);
        }
        world.start();
        Self { world, submitted: 0, quiescence_timeout }
    }

    pub fn run_for(&mut self, duration: Duration) {
        let end = self.world.now().plus(duration);
        while self.step(end).is_some() {}
    }

    /// Runs until a node has handled an event, and returns that node. Returns `None` at `end`.
    pub fn step(&mut self, end: Time) -> Option<NodeId> {
        self.world.step(end).unwrap_or_else(|violation| panic!("{violation}"))
    }

    /// Waits until `is_met`, and returns how long that took.
    pub fn wait_until(
        &mut self,
        timeout: Duration,
        description: &str,
        is_met: impl Fn(&Self) -> bool,
    ) -> Duration {
        let mut waited = Duration::ZERO;
        while !is_met(self) {
            assert!(
                waited < timeout,
                "progress: timed out after {timeout:?} waiting for {description}\n{}",
                self.world.report()
            );
            self.run_for(Duration::from_millis(1));
            waited += Duration::from_millis(1);
        }
        waited
    }

    pub fn inject(&mut self, fault: Fault) {
        self.world.inject(&fault);
    }

    /// Cuts the power of `node`.
    pub fn crash(&mut self, node: u16) {
        self.inject(Fault::Crash(NodeId(node)));
    }

    /// Restarts `node` from its disk.
    pub fn restart(&mut self, node: u16) {
        self.inject(Fault::Restart(NodeId(node)));
    }

    /// Submits an operation for an idle client without waiting for it.
    pub fn submit(&mut self, client: usize, action: Invocation) {
        assert!(!self.is_busy(client), "client {client} is busy");
        self.submitted += 1;
        self.world.system.workload_mut().scripted.insert(client, action);
        self.world.with_io(|store, io| store.on_submit(client, io));
    }

    /// Submits an operation for each idle client. `next` receives the client and a unique number.
    pub fn submit_if_idle(
        &mut self,
        clients: &[usize],
        next: &mut dyn FnMut(usize, u64) -> Invocation,
    ) {
        for client in clients {
            if !self.is_busy(*client) {
                self.submit(*client, next(*client, self.submitted));
            }
        }
    }

    /// Keeps the clients busy for `duration`.
    pub fn run_workload(
        &mut self,
        clients: &[usize],
        duration: Duration,
        next: &mut dyn FnMut(usize, u64) -> Invocation,
    ) {
        for _ in 0..duration.as_millis().div_ceil(20) {
            self.submit_if_idle(clients, next);
            self.run_for(Duration::from_millis(20));
        }
    }

    pub fn is_busy(&self, client: usize) -> bool {
        let workload = self.world.system.workload();
        workload.pending(client).is_some() || workload.scripted.contains_key(&client)
    }

    /// Waits until the clients are idle.
    pub fn wait_until_idle(&mut self, clients: &[usize], timeout: Duration) -> Duration {
        self.wait_until(timeout, "the clients to finish", |cluster| {
            !clients.iter().any(|client| cluster.is_busy(*client))
        })
    }

    /// Submits an operation and waits until it completes.
    pub fn execute(&mut self, client: usize, action: Invocation) {
        self.submit(client, action);
        self.wait_until_idle(&[client], REPLY_TIMEOUT);
    }

    pub fn get(&mut self, client: usize, key: &str) -> Option<Vec<u8>> {
        self.execute(client, get(key));
        self.last_read(client)
    }

    /// Returns the value read by the latest operation of `client`, which must be a get.
    pub fn last_read(&self, client: usize) -> Option<Vec<u8>> {
        match &self.world.system.workload().history.clients[client].last_outcome {
            Some(Completion::Ok(ReturnValue::Value(value))) => value.clone(),
            other => panic!("a get ended with {other:?}"),
        }
    }

    /// Returns the completed operations.
    pub fn history(&self) -> &[Operation] {
        &self.world.system.workload().history.completed
    }

    pub fn max_latency(&self) -> Duration {
        let operations = self.world.system.workload().history.operations();
        let latencies =
            operations.iter().map(|op| op.return_time.unwrap_or(self.world.now().0) - op.call_time);
        Duration::from_nanos(latencies.max().unwrap_or_default())
    }

    /// Sends a request directly to `node`, without a client's retry logic, and waits for the reply.
    pub fn call_raw(
        &mut self,
        node: u16,
        request: <S::Core as Core>::Request,
    ) -> <S::Core as Core>::Reply
    where
        S: AsMut<Clients<S::Core>>,
    {
        let now = self.world.now();
        let request_id =
            self.world.system.as_mut().add_pending(None, NodeId(node), now, request.clone());
        self.world.submit(NodeId(node), request_id, request);

        for _ in 0..REPLY_TIMEOUT.as_millis() {
            self.run_for(Duration::from_millis(1));
            if let Some(reply) = self.world.system.as_mut().raw_reply.take() {
                return reply;
            }
        }
        panic!("a reply")
    }

    /// Ends all faults, and restarts the nodes that are down.
    pub fn heal_all(&mut self) {
        let now = self.world.now();
        self.world.system.on_heal_all(now);
        self.world.heal_all();
    }

    /// Ends all faults, waits for quiescence, verifies the run and returns its probe counts.
    pub fn quiesce_and_verify(&mut self) -> CodeProbes {
        let now = self.world.now();
        self.heal_all();
        while let Err(reason) = self.world.system.check_quiescent(&self.world.view()) {
            assert!(
                self.world.now().since(now) < self.quiescence_timeout,
                "progress: after the faults, {reason}\n{}",
                self.world.report()
            );
            self.run_for(Duration::from_millis(20));
        }

        let mut probes = S::verify(&self.world);
        let stats = self.world.stats;
        probes.add("event", self.world.events);
        probes.add("acknowledged", count_acknowledged(self.history()));
        probes.add("message lost", stats.lost);
        probes.add("message lost in a three-way partition", stats.cut_in_three_way_partition);
        probes.add("message missed by a deaf node", stats.dropped_by_deaf_node);
        probes.add("message delayed by 4-5 s", stats.delayed);
        probes.add("write torn by a power cut", stats.torn_writes);
        probes.add("restart with truncated records", stats.inexact_truncations);
        probes.add("event waited at a slow node", stats.slowed);
        probes.add("start refused without a disk", stats.refused_starts);
        probes.add("state compared with a twin node", stats.twin_comparisons);
        probes.add("duplicate request was idempotent", stats.repeated_requests);
        probes
    }
}

/// Runs `script` once for each of `count` seeds.
///
/// This wrapper is not generic, so `simulator::seeds` is compiled only once for all scripts.
pub fn scenario(count: u64, script: fn(u64)) {
    simulator::seeds(count, script);
}

pub fn get(key: &str) -> Invocation {
    Invocation::Get { key: key.into() }
}

pub fn put(key: &str, value: impl Into<Vec<u8>>) -> Invocation {
    Invocation::Put { key: key.into(), value: value.into() }
}

pub fn append(key: &str, value: impl Into<Vec<u8>>) -> Invocation {
    Invocation::Append { key: key.into(), value: value.into() }
}

/// Counts the appended tokens, such as `[7]`, in a value.
pub fn count_tokens(value: Option<&Vec<u8>>) -> usize {
    value.map_or(0, |value| value.iter().filter(|byte| **byte == b']').count())
}

/// Draws a get, append or put on one of `keys` shared keys. `number` makes the value unique.
pub fn random_action(rng: &mut Rng, keys: u64, number: u64) -> Invocation {
    let key = format!("k{}", rng.below(keys));
    match rng.below(3) {
        0 => get(&key),
        1 => append(&key, format!("[{number}]")),
        _ => put(&key, format!("({number})")),
    }
}

/// Draws a get or append on a key that only `client` uses.
pub fn own_key_action(rng: &mut Rng, client: usize, number: u64) -> Invocation {
    let key = format!("own{client}");
    if rng.chance(333) { get(&key) } else { append(&key, format!("[{number}]")) }
}
