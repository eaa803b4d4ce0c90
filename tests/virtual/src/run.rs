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
    disk::VirtualDisk,
    event_log::{HASH, now, record},
    fault_plan::{self, FAULTS_END, Fault},
    history::{assert_linearizable, count_acknowledged},
    server::{self, ServerHost},
};

/// A step of the simulation. Whole milliseconds: below that the hosts' clocks and the simulation's
/// drift apart.
const TICK: Duration = Duration::from_millis(1);
/// How long anything is on its way.
const LATENCY: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(5));
/// After the weather has cleared everybody must be served again and all must agree within this.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
/// Bytes on their way on one connection, in segments.
const TCP_CAPACITY: usize = 4096;

/// Runs and checks one seed, and prints a summary. It seeds the randomness of the whole process.
pub(crate) fn run(seed: u64) -> Result<(), Box<dyn Error>> {
    mad_turmoil::rand::set_rng(StdRng::seed_from_u64(seed));
    let _clocks = SimClocksGuard::init();
    let mut world = World::new(seed)?;
    world.run_to_completion().map_err(|error| format!("at {:?}: {error}", world.sim.elapsed()))?;
    let operations = world.clients.history.borrow().operations();
    assert_linearizable(&operations);
    let acknowledged = count_acknowledged(&operations);
    assert!(acknowledged >= 200, "only {acknowledged} operations were acknowledged");
    println!(
        "seed {seed} hash {:016x} acknowledged {acknowledged} unknown {} cut_syncs {} snapshots {}",
        HASH.load(Relaxed),
        operations.iter().filter(|op| op.return_time.is_none()).count(),
        world.servers.iter().map(|server| server.disk.interrupted_syncs()).sum::<u64>(),
        world.clients.snapshots.get()
    );
    Ok(())
}

struct World {
    sim: Sim<'static>,
    clients: Rc<Clients>,
    servers: Vec<ServerHost>,
    down: BTreeSet<NodeId>,
    plan: std::vec::IntoIter<(Duration, Fault)>,
}

/// What every run begins with: that the clock and the randomness of the C library are the
/// simulation's. Should an update break that, no two runs would be alike, and this says why.
async fn check_overrides() -> Result<(), Box<dyn Error>> {
    let start = (Instant::now(), tokio::time::Instant::now().into_std());
    tokio::time::sleep(Duration::from_millis(7)).await;
    let elapsed = (start.0.elapsed(), start.1.elapsed());
    if start.0 != start.1 || elapsed.0 != elapsed.1 || elapsed.0 != Duration::from_millis(7) {
        return Err(format!("the real clock shows through: {start:?}, {elapsed:?}").into());
    }
    let hash = std::hash::RandomState::new().hash_one(0_u64);
    record(now(), format_args!("chance begins with {hash:016x}"), &[]);
    Ok(())
}

impl World {
    fn new(seed: u64) -> Result<Self, Box<dyn Error>> {
        let rng = Rng::new(seed).fork(0x51_0D);
        let mut sim = Builder::new()
            .epoch(UNIX_EPOCH)
            .rng_seed(seed)
            .tick_duration(TICK)
            .simulation_duration(FAULTS_END + RECOVERY_TIMEOUT + RECOVERY_TIMEOUT)
            .min_message_latency(LATENCY.0)
            .max_message_latency(LATENCY.1)
            .tcp_capacity(TCP_CAPACITY)
            .build();
        sim.client("check", check_overrides());
        let cluster = rng.fork(1).next_u64();
        let mut servers = Vec::new();
        for me in server::nodes() {
            let host = server::host_name(me);
            let disk = VirtualDisk::new(&host, rng.fork(0x100 + u64::from(me.0)));
            let server = ServerHost { me, cluster, disk };
            server.init()?;
            servers.push(server.clone());
            sim.host(host, move || server.clone().run());
        }
        let clients = Rc::<Clients>::default();
        for number in 0..client::HOSTS {
            let rng = rng.fork(0x200 + number);
            sim.client(
                client::host_name(number),
                Rc::clone(&clients).run_host(number, cluster, rng),
            );
        }
        let plan = fault_plan::random_plan(&mut rng.fork(2)).into_iter();
        Ok(Self { sim, clients, servers, down: BTreeSet::new(), plan })
    }

    /// Until all clients are content.
    fn run_to_completion(&mut self) -> Result<(), Box<dyn Error>> {
        loop {
            let at = self.sim.elapsed();
            while self.plan.as_slice().first().is_some_and(|(due, _)| *due <= at) {
                if let Some((_, fault)) = self.plan.next() {
                    self.inject(at, fault);
                }
            }
            if self.sim.step()? {
                return Ok(());
            }
            if at > FAULTS_END + RECOVERY_TIMEOUT {
                return Err(format!(
                    "clients still wait {RECOVERY_TIMEOUT:?} after the faults ended"
                )
                .into());
            }
        }
    }

    fn inject(&mut self, at: Duration, fault: Fault) {
        record(at, format_args!("{fault:?}"), &[]);
        match fault {
            Fault::Partition(a, b) => self.for_each_link(&a, &b, |sim, a, b| sim.partition(a, b)),
            Fault::PartitionOneWay(a, b) => {
                self.for_each_link(&a, &b, |sim, a, b| sim.partition_oneway(a, b));
            }
            Fault::Hold(a, b) => self.for_each_link(&a, &b, |sim, a, b| sim.hold(a, b)),
            // To release is to repair as well.
            Fault::Heal(a, b) => self.for_each_link(&a, &b, |sim, a, b| sim.release(a, b)),
            Fault::StallDisk(node, pause) => {
                self.server(node).disk.stall(at, pause);
            }
            Fault::Crash(nodes) => {
                for node in nodes {
                    if self.down.insert(node) {
                        // The disk first: no destructor may write what a power cut would not.
                        self.server(node).disk.cut_power(at);
                        self.sim.crash(server::host_name(node));
                    }
                }
            }
            Fault::Restart(nodes) => {
                for node in nodes {
                    if self.down.remove(&node) {
                        self.sim.bounce(server::host_name(node));
                    }
                }
            }
        }
    }

    fn server(&self, node: NodeId) -> &ServerHost {
        &self.servers[usize::from(node.0) - 1]
    }

    fn for_each_link(
        &mut self,
        a: &[String],
        b: &[String],
        apply: impl Fn(&Sim<'static>, &str, &str),
    ) {
        for from in a {
            for to in b {
                apply(&self.sim, from, to);
            }
        }
    }
}
