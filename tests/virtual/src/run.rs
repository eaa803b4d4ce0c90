//! Runs one seed: builds the hosts, injects the faults and checks the history.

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
use testkit::simulation::history::{assert_linearizable, count_acknowledged};
use turmoil::{Builder, Sim};

use crate::{
    client::{self, Clients},
    disk::VirtualDisk,
    event_log::{HASH, now, record},
    fault_plan::{self, FAULTS_END, Fault},
    server::{self, ServerHost},
};

/// The simulation step. It must be a whole number of milliseconds, or the hosts' clocks drift from
/// the simulation's.
const TICK: Duration = Duration::from_millis(1);
/// The range of network latency.
const LATENCY: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(5));
/// After the fault phase, clients must finish and replicas must converge within this time.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum number of TCP segments in flight on one connection.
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
        "seed {seed} hash {:016x} acknowledged {acknowledged} unknown {} \
         interrupted_syncs {} snapshots {}",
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

/// Checks that the simulation overrides the C library's clock. Also adds a random number to the
/// run's hash, which then varies unless the library's randomness is overridden too.
///
/// A dependency update could break either override and make runs nondeterministic.
async fn check_overrides() -> Result<(), Box<dyn Error>> {
    let start = (Instant::now(), tokio::time::Instant::now().into_std());
    tokio::time::sleep(Duration::from_millis(7)).await;
    let elapsed = (start.0.elapsed(), start.1.elapsed());
    if start.0 != start.1 || elapsed.0 != elapsed.1 || elapsed.0 != Duration::from_millis(7) {
        return Err(format!("the clock is not simulated: {start:?}, {elapsed:?}").into());
    }
    let hash = std::hash::RandomState::new().hash_one(0_u64);
    record(now(), format_args!("first random hash is {hash:016x}"), &[]);
    Ok(())
}

impl World {
    fn new(seed: u64) -> Result<Self, Box<dyn Error>> {
        let rng = Rng::new(seed).fork(0x51_0D);
        let mut sim = Builder::new()
            .epoch(UNIX_EPOCH)
            .rng_seed(seed)
            .tick_duration(TICK)
            // Longer than the limit in `run_to_completion`, which has the clearer error.
            .simulation_duration(FAULTS_END + RECOVERY_TIMEOUT + RECOVERY_TIMEOUT)
            .min_message_latency(LATENCY.0)
            .max_message_latency(LATENCY.1)
            .tcp_capacity(TCP_CAPACITY)
            .build();
        sim.client("check", check_overrides());
        let mut disk_ids = rng.fork(1);
        let mut servers = Vec::new();
        for me in server::nodes() {
            let host = server::host_name(me);
            let disk = VirtualDisk::new(&host, rng.fork(0x100 + u64::from(me.0)));
            let server = ServerHost { me, disk_id: protocol::DiskId(disk_ids.next_u64()), disk };
            server.init()?;
            servers.push(server.clone());
            sim.host(host, move || server.clone().run());
        }
        let clients = Rc::<Clients>::default();
        for number in 0..client::HOSTS {
            let rng = rng.fork(0x200 + number);
            sim.client(client::host_name(number), Rc::clone(&clients).run_host(number, rng));
        }
        let plan = fault_plan::random_plan(&mut rng.fork(2)).into_iter();
        Ok(Self { sim, clients, servers, down: BTreeSet::new(), plan })
    }

    /// Steps the simulation until all clients have finished.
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
            // In turmoil, `release` also repairs partitions.
            Fault::Heal(a, b) => self.for_each_link(&a, &b, |sim, a, b| sim.release(a, b)),
            Fault::StallDisk(node, pause) => {
                self.server(node).disk.stall(at, pause);
            }
            Fault::Crash(nodes) => {
                for node in nodes {
                    if self.down.insert(node) {
                        // Cut the disk's power first, so that destructors cannot write to it.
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
