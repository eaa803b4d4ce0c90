//! One run: hosts, links and disks from a seed, the weather over them, and the verdict.

use std::{
    collections::BTreeSet,
    error::Error,
    hash::BuildHasher,
    rc::Rc,
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant, UNIX_EPOCH},
};

use mad_turmoil::time::SimClocksGuard;
use protocol::{NodeId, Rng};
use rand::{SeedableRng, rngs::StdRng};
use turmoil::{Builder, Sim};

use crate::{
    client::{self, Clients},
    disk::Disk,
    event_log::{HASH, now, record},
    history::{acknowledged, assert_linearizable},
    node::{self, Machine},
    weather::{self, CLEAR, Event},
};

/// A step of the simulation. Whole milliseconds: below that the hosts' clocks and the simulation's
/// drift apart.
const TICK: Duration = Duration::from_millis(1);
/// How long anything is on its way.
const TRAVEL: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(5));
/// After the weather has cleared everybody must be served again and all must agree within this.
const SERVED: Duration = Duration::from_secs(20);
/// Bytes on their way on one connection, in segments.
const SEGMENTS: usize = 4096;

/// Runs and checks one seed, and prints a summary. It seeds the randomness of the whole process.
pub(crate) fn run(seed: u64) -> Result<(), Box<dyn Error>> {
    mad_turmoil::rand::set_rng(StdRng::seed_from_u64(seed));
    let _clocks = SimClocksGuard::init();
    let mut world = World::new(seed)?;
    world.live().map_err(|error| format!("at {:?}: {error}", world.sim.elapsed()))?;
    let operations = world.clients.history.borrow().operations();
    assert_linearizable(&operations);
    let acknowledged = acknowledged(&operations);
    assert!(acknowledged >= 200, "only {acknowledged} operations were acknowledged");
    println!(
        "seed {seed} hash {:016x} acknowledged {acknowledged} unknown {} cut_syncs {} snapshots {}",
        HASH.load(Relaxed),
        operations.iter().filter(|it| it.finish.is_none()).count(),
        world.machines.iter().map(|machine| machine.disk.cut_syncs()).sum::<u64>(),
        world.clients.snapshots.get()
    );
    Ok(())
}

struct World {
    sim: Sim<'static>,
    clients: Rc<Clients>,
    machines: Vec<Machine>,
    down: BTreeSet<NodeId>,
    plan: std::vec::IntoIter<(Duration, Event)>,
}

/// What every run begins with: that the clock and the randomness of the C library are the
/// simulation's. Should an update break that, no two runs would be alike, and this says why.
async fn check_overrides() -> Result<(), Box<dyn Error>> {
    let begun = (Instant::now(), tokio::time::Instant::now().into_std());
    tokio::time::sleep(Duration::from_millis(7)).await;
    let passed = (begun.0.elapsed(), begun.1.elapsed());
    if begun.0 != begun.1 || passed.0 != passed.1 || passed.0 != Duration::from_millis(7) {
        return Err(format!("the real clock shows through: {begun:?}, {passed:?}").into());
    }
    let order = std::hash::RandomState::new().hash_one(0_u64);
    record(now(), format_args!("chance begins with {order:016x}"), &[]);
    Ok(())
}

impl World {
    fn new(seed: u64) -> Result<Self, Box<dyn Error>> {
        let rng = Rng::new(seed).fork(0x51_0D);
        let mut sim = Builder::new()
            .epoch(UNIX_EPOCH)
            .rng_seed(seed)
            .tick_duration(TICK)
            .simulation_duration(CLEAR + SERVED + SERVED)
            .min_message_latency(TRAVEL.0)
            .max_message_latency(TRAVEL.1)
            .tcp_capacity(SEGMENTS)
            .build();
        sim.client("check", check_overrides());
        let cluster = rng.fork(1).next_u64();
        let mut machines = Vec::new();
        for me in node::nodes() {
            let host = node::host(me);
            let disk = Disk::new(&host, rng.fork(0x100 + u64::from(me.0)));
            let machine = Machine { me, cluster, disk };
            machine.init()?;
            machines.push(machine.clone());
            sim.host(host, move || machine.clone().live());
        }
        let clients = Rc::<Clients>::default();
        for number in 0..client::HOSTS {
            let rng = rng.fork(0x200 + number);
            sim.client(client::host(number), Rc::clone(&clients).run_host(number, cluster, rng));
        }
        let plan = weather::plan(&mut rng.fork(2)).into_iter();
        Ok(Self { sim, clients, machines, down: BTreeSet::new(), plan })
    }

    /// Until all clients are content.
    fn live(&mut self) -> Result<(), Box<dyn Error>> {
        loop {
            let at = self.sim.elapsed();
            while self.plan.as_slice().first().is_some_and(|(due, _)| *due <= at) {
                if let Some((_, event)) = self.plan.next() {
                    self.happen(at, event);
                }
            }
            if self.sim.step()? {
                return Ok(());
            }
            if at > CLEAR + SERVED {
                return Err(format!("clients still wait {SERVED:?} after the faults ended").into());
            }
        }
    }

    fn happen(&mut self, at: Duration, event: Event) {
        record(at, format_args!("{event:?}"), &[]);
        match event {
            Event::Part(a, b) => self.between(&a, &b, |sim, a, b| sim.partition(a, b)),
            Event::PartOneWay(a, b) => {
                self.between(&a, &b, |sim, a, b| sim.partition_oneway(a, b));
            }
            Event::Hold(a, b) => self.between(&a, &b, |sim, a, b| sim.hold(a, b)),
            // To release is to repair as well.
            Event::Mend(a, b) => self.between(&a, &b, |sim, a, b| sim.release(a, b)),
            Event::Stall(node, pause) => {
                self.machine(node).disk.stall(at, pause);
            }
            Event::Crash(nodes) => {
                for node in nodes {
                    if self.down.insert(node) {
                        // The disk first: no destructor may write what a power cut would not.
                        self.machine(node).disk.cut(at);
                        self.sim.crash(node::host(node));
                    }
                }
            }
            Event::Bounce(nodes) => {
                for node in nodes {
                    if self.down.remove(&node) {
                        self.sim.bounce(node::host(node));
                    }
                }
            }
        }
    }

    fn machine(&self, node: NodeId) -> &Machine {
        &self.machines[usize::from(node.0) - 1]
    }

    fn between(&mut self, a: &[String], b: &[String], act: impl Fn(&Sim<'static>, &str, &str)) {
        for one in a {
            for other in b {
                act(&self.sim, one, other);
            }
        }
    }
}
