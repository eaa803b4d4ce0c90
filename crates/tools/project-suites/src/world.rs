//! What runs on the machines of `virtual-hardware`, and how their time passes.
//!
//! Each machine has a tokio runtime of its own, whose clock is paused. Time passes in *ticks*: one machine
//! after the other runs its tasks until the end of the tick. A crash drops the machine's runtime, and with it
//! each task that the design has spawned. A paused machine misses its ticks.
//!
//! A test runs between the ticks, outside of any runtime, so it is ordinary code without `await`.

mod clients;
mod faults;

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use project::{Program, machine::name};
use protocol::{NodeId, Rng};
use tokio::runtime::Runtime;
use virtual_hardware::{Hardware, Volume};
use virtual_time::new_runtime;

pub(crate) use clients::{Entry, Judged, Load, Task};

use crate::{
    failure::Failure,
    machine::SimulatedMachine,
    token::Draws,
    trace::{self, Kind},
};

/// The time for which one machine runs before the next one does. A message can be late by that much.
const TICK: Duration = Duration::from_millis(5);
/// The time at the start of each run in which the servers find each other, without clients or faults.
const START_TIME: Duration = Duration::from_secs(3);

/// Returns a number of seconds. Tests are full of them.
pub(crate) const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Returns a number of milliseconds.
pub(crate) const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// The servers and clients of a design that performs requests of the type `Q`.
pub(crate) struct World<Q: Judged> {
    pub(crate) draws: Draws,
    pub(crate) explain_timeout: clients::ExplainTimeout<Q>,
    program: Arc<Program<Q>>,
    now: Duration,
    machines: BTreeMap<NodeId, Machine>,
    hardware: Hardware,
    links: faults::Links,
    is_lossy: Arc<AtomicBool>,
    is_repeating: Arc<AtomicBool>,
    own_logs_hang: Arc<AtomicBool>,
    clients: BTreeMap<NodeId, clients::ClientState<Q>>,
    history: Vec<Entry<Q>>,
}

struct Machine {
    /// `None` while the machine is down.
    runtime: Option<Runtime>,
    is_paused: bool,
    /// It has no volume on a client, and on a server that was destroyed.
    hardware: Arc<virtual_hardware::Machine>,
}

impl<Q: Judged> World<Q> {
    /// Starts all servers with empty disks, and gives them time to find each other.
    pub(crate) fn new(program: Program<Q>, seed: u64) -> Self {
        new_runtime().block_on(virtual_time::begin_run());

        let servers = program.servers.clone();
        let mut world = Self {
            draws: Draws::new(Rng::new(seed)),
            explain_timeout: Box::new(Q::explain_timeout),
            program: Arc::new(program),
            now: Duration::ZERO,
            machines: BTreeMap::new(),
            hardware: Hardware::default(),
            links: faults::Links::default(),
            is_lossy: Arc::default(),
            is_repeating: Arc::default(),
            own_logs_hang: Arc::default(),
            clients: BTreeMap::new(),
            history: Vec::new(),
        };
        for server in servers {
            let volume = Volume::empty(world.new_rng());
            world.add_machine(server);
            world.machine(server).hardware.insert_volume(volume);
            world.start_server(server);
        }

        world.pass(START_TIME);
        world
    }

    /// Returns the time since the start of the run.
    pub(crate) fn now(&self) -> Duration {
        self.now
    }

    /// Lets `time` pass.
    pub(crate) fn pass(&mut self, time: Duration) {
        self.pass_until(time, |_| false);
    }

    /// Lets a random time in `range` pass.
    pub(crate) fn pass_between(&mut self, range: Range<Duration>) {
        let time = self.draws.rng.between(range.start, range.end);
        self.pass(time);
    }

    /// Lets time pass until `is_done` holds, but at most `limit`. Returns whether it holds.
    pub(crate) fn pass_until(
        &mut self,
        limit: Duration,
        mut is_done: impl FnMut(&Self) -> bool,
    ) -> bool {
        let deadline = self.now + limit;
        while !is_done(self) {
            if self.now >= deadline {
                return false;
            }
            self.tick();
        }
        true
    }

    /// Returns the size of all files of a server, in bytes.
    pub(crate) fn disk_bytes(&self, server: NodeId) -> u64 {
        self.machines[&server].hardware.volume().map_or(0, |volume| volume.used_bytes())
    }

    /// Adds an act of the test to the trace, where the explanation of a failure finds it.
    pub(crate) fn tell(&self, act: impl Into<String>) {
        trace::record(Kind::Fault, None, act.into());
    }

    /// Ends the run with `failure`. If a result was wrong before, that comes first: it is the better clue.
    pub(crate) fn fail(&self, failure: Failure) -> ! {
        self.check_history();
        failure.exit()
    }

    fn tick(&mut self) {
        self.disturb_links();
        self.continue_loads();

        let end = self.now + TICK;
        for (&id, machine) in &self.machines {
            if let Some(runtime) = &machine.runtime
                && !machine.is_paused
            {
                trace::set_running_machine(Some(id));
                runtime.block_on(async { tokio::time::sleep(end - virtual_time::now()).await });
            }
        }
        trace::set_running_machine(None);

        self.now = end;
        trace::set_now(end);
        self.collect_results();
    }

    /// Connects a new machine to all others. It is still down.
    fn add_machine(&mut self, id: NodeId) {
        let hardware = self.hardware.add_machine(&name(id), &mut self.draws.rng);
        self.machines.insert(id, Machine { runtime: None, is_paused: false, hardware });
    }

    /// Gives a machine a new runtime, and returns its hardware.
    fn power_on(&mut self, id: NodeId) -> Arc<SimulatedMachine> {
        let seed = self.draws.rng.next_u64();
        let machine = self.machine(id);
        machine.runtime = Some(new_runtime());
        let network = machine.hardware.network();
        let volume = machine.hardware.volume();

        self.catch_up(id);
        Arc::new(SimulatedMachine {
            id,
            network,
            volume,
            is_lossy: Arc::clone(&self.is_lossy),
            is_repeating: Arc::clone(&self.is_repeating),
            own_logs_hang: Arc::clone(&self.own_logs_hang),
            seed,
        })
    }

    fn start_server(&mut self, id: NodeId) {
        let hardware = self.power_on(id);
        let program = Arc::clone(&self.program);
        let seed = self.draws.rng.next_u64();
        self.runtime(id).spawn(async move {
            let error = program.run_server(id, hardware, seed).await;
            let evidence = format!("{} has stopped: {error:#}", name(id));
            Failure::now("a server must run until it crashes", [evidence]).about(Some(id)).exit()
        });
    }

    /// Moves the clock of a machine to the present in one step, so that all timers in between are late.
    fn catch_up(&self, id: NodeId) {
        trace::set_running_machine(Some(id));
        self.runtime(id).block_on(async {
            tokio::time::advance(self.now.saturating_sub(virtual_time::now())).await;
        });
        trace::set_running_machine(None);
    }

    fn machine(&mut self, id: NodeId) -> &mut Machine {
        self.machines.get_mut(&id).expect("the machine exists")
    }

    fn runtime(&self, id: NodeId) -> &Runtime {
        self.machines[&id].runtime.as_ref().expect("the machine is up")
    }

    fn new_rng(&mut self) -> Rng {
        Rng::new(self.draws.rng.next_u64())
    }
}

/// Returns the names of machines, such as "n1, n2, c1".
pub(crate) fn names(machines: &[NodeId]) -> String {
    machines.iter().map(|&machine| name(machine)).collect::<Vec<_>>().join(", ")
}
