//! Real nodes on a network and on disks in memory, for tests in virtual time.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, UNIX_EPOCH},
};

use cluster::{
    Admin, Client, Config, Node, NodeError,
    health::{Report, StopObstacle, check_stop},
    overview::Overview,
    planner::{Severity, findings, plan},
    registry::{FIRST_SET, GroupId},
    storage::Storage,
};
use futures_util::future::BoxFuture;
use net::{Addr, Connection, FaultInjector, Freshness, Listener, MemoryNetwork, Network};
use protocol::{Gid, NodeId, Rng};
use tokio::time::{Instant, sleep, timeout};
use wal::{Disk, NodeStorage, OpenError, SimDisk, storage::SnapshotExecutor};

pub const DOWN_AFTER: Duration = Duration::from_secs(5);
/// The time limit for any expected event.
pub const TIMEOUT: Duration = Duration::from_secs(60);
const WILDCARD: &str = "0.0.0.0:7001";

#[derive(Default)]
pub struct SimStorage {
    pub disks: Mutex<BTreeMap<String, SimDisk>>,
    /// Whether the deletion of a subdirectory fails after its first file, as if the node had crashed.
    pub is_removal_cut_short: AtomicBool,
}

impl SimStorage {
    /// Returns what a power cut would leave.
    pub fn crash_image(&self, seed: u64) -> Arc<Self> {
        let disks = self.disks.lock().unwrap();
        let disks = disks.iter().map(|(name, disk)| (name.clone(), disk.crash_image(seed)));
        Arc::new(Self { disks: Mutex::new(disks.collect()), ..Self::default() })
    }
}

impl Storage for SimStorage {
    fn disk(&self, name: &str) -> Result<Arc<dyn Disk>, OpenError> {
        Ok(Arc::new(self.disks.lock().unwrap().entry(name.to_owned()).or_default().clone()))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.disks.lock().unwrap().keys().filter(|name| !name.is_empty()).cloned().collect())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut disks = self.disks.lock().unwrap();
        if self.is_removal_cut_short.load(Relaxed) {
            disks[name]
                .remove(wal::directory::IDENTITY_FILE)
                .and_then(|()| disks[name].sync_dir())?;
            return Err(io::Error::other("the power has failed"));
        }
        disks.remove(name);
        Ok(())
    }

    fn log_config(&self, _: GroupId) -> wal::Config {
        wal::Config { inline: true, ..wal::Config::small() }
    }

    fn adapt(&self, replica: NodeStorage) -> NodeStorage {
        let executor = SnapshotExecutor::Task(Arc::new(|| Box::pin(std::future::ready(()))));
        NodeStorage { snapshot_executor: executor, ..replica }
    }
}

/// The network of one machine.
struct Machine {
    network: Arc<dyn Network>,
    /// The address that a node on the machine really listens on.
    addr: Addr,
    /// Counts the connections that the machine opens.
    connections: Arc<AtomicUsize>,
}

/// A listener that reports the address that was asked for.
struct Bound {
    listener: Box<dyn Listener>,
    addr: Addr,
}

impl Network for Machine {
    fn listen<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async {
            let listener = self.network.listen(&self.addr).await?;
            Ok(Box::new(Bound { listener, addr: addr.clone() }) as _)
        })
    }

    fn connect<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async {
            let connection = self.network.connect(addr).await?;
            self.connections.fetch_add(1, Relaxed);
            Ok(connection)
        })
    }

    fn resolve<'a>(
        &'a self,
        name: &'a Addr,
        freshness: Freshness,
    ) -> BoxFuture<'a, io::Result<Vec<Addr>>> {
        self.network.resolve(name, freshness)
    }
}

impl Listener for Bound {
    fn addr(&self) -> Addr {
        self.addr.clone()
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        self.listener.accept()
    }
}

/// Machines with the names `db1`, `db2` and so on, of which the first three are in `--join`.
pub struct Simulation {
    pub faults: FaultInjector,
    pub rng: Rng,
    pub join: Vec<Addr>,
    /// Whether the nodes listen on `0.0.0.0`, and so are not told their addresses.
    pub is_on_wildcard: bool,
    pub storages: BTreeMap<u16, Arc<SimStorage>>,
    pub nodes: BTreeMap<u16, Node>,
    /// How far the clock of a machine is ahead, from its next start on.
    pub clock_errors: BTreeMap<u16, Duration>,
    /// The number of connections that the nodes have opened.
    pub connections: Arc<AtomicUsize>,
    started: Instant,
    network: Arc<dyn Network>,
}

pub fn addr(machine: u16) -> Addr {
    format!("db{machine}:7001").into()
}

fn machine_at(addr: &str) -> u16 {
    addr.strip_circumfix("db", ":7001").unwrap().parse().unwrap()
}

impl Simulation {
    pub async fn new(seed: u64) -> Self {
        // tarpc compares deadlines with the real clock, which a slow run must not let overtake this one.
        sleep(Duration::from_secs(3600)).await;
        Self {
            faults: FaultInjector::new(),
            rng: Rng::new(seed),
            join: [1, 2, 3].map(addr).into(),
            is_on_wildcard: false,
            storages: BTreeMap::new(),
            nodes: BTreeMap::new(),
            clock_errors: BTreeMap::new(),
            connections: Arc::default(),
            started: Instant::now(),
            network: Arc::new(MemoryNetwork::new()),
        }
    }

    /// Starts `count` machines, and waits until their layout has `sets` replica sets.
    pub async fn with(count: u16, sets: usize) -> Self {
        let mut simulation = Self::new(0).await;
        for machine in 1..=count {
            simulation.start(machine).await;
        }
        simulation.wait_for_layout(count.into(), sets).await;
        simulation
    }

    pub fn network(&self, label: &str) -> Arc<dyn Network> {
        Arc::new(self.faults.wrap(Arc::clone(&self.network), label))
    }

    pub fn config(&mut self, machine: u16) -> Config {
        let error = self.clock_errors.get(&machine).copied().unwrap_or_default();
        let started = self.started;
        let epoch = UNIX_EPOCH + Duration::from_secs(1_000_000) + error;
        let network = self.network(&format!("db{machine}"));
        Config {
            clock: Arc::new(move || epoch + started.elapsed()),
            listen: if self.is_on_wildcard { WILDCARD.into() } else { addr(machine) },
            join: self.join.clone(),
            down_after: DOWN_AFTER,
            snapshot_bytes: 64 << 10,
            storage: self.storages.entry(machine).or_default().clone(),
            network: Arc::new(Machine {
                network,
                addr: addr(machine),
                connections: Arc::clone(&self.connections),
            }),
            ..Config::new("")
        }
    }

    pub async fn start(&mut self, machine: u16) {
        let node = Node::start(self.config(machine)).await.unwrap();
        self.nodes.insert(machine, node);
    }

    /// Cuts the power of a machine.
    pub async fn kill(&mut self, machine: u16) {
        let image = self.storages[&machine].crash_image(self.rng.next_u64());
        self.storages.insert(machine, image);
        self.nodes.remove(&machine);
        // Virtual time advances only once the node's tasks have ended.
        sleep(Duration::from_millis(1)).await;
    }

    /// Restarts a machine with an empty disk.
    pub async fn wipe(&mut self, machine: u16) {
        self.kill(machine).await;
        self.storages.remove(&machine);
        self.start(machine).await;
    }

    /// Stops the first machine of each pair, and then starts its disk in the second.
    pub async fn move_disks(&mut self, moves: &[(u16, u16)]) {
        let mut disks = Vec::new();
        for (from, to) in moves {
            self.kill(*from).await;
            disks.push((*to, self.storages.remove(from).unwrap()));
        }
        for (machine, disk) in disks {
            self.storages.insert(machine, disk);
            self.start(machine).await;
        }
    }

    /// Waits until a node stops by itself.
    pub async fn exit(&mut self, machine: u16) -> Result<(), NodeError> {
        timeout(TIMEOUT, self.nodes.remove(&machine).unwrap().wait()).await.expect("the node stops")
    }

    fn addrs(&self) -> Vec<Addr> {
        self.nodes.keys().copied().map(addr).collect()
    }

    pub async fn client(&self) -> Client {
        let addrs = self.addrs().iter().map(Addr::to_string).collect::<Vec<_>>().join(",");
        Client::connect_over(self.network("client"), &addrs).await.unwrap()
    }

    pub async fn admin(&self) -> Admin {
        Admin::connect(&self.network("admin"), &self.addrs(), TIMEOUT).await.unwrap()
    }

    /// Returns the verdict and the findings of `synod status`.
    pub async fn status(&self) -> String {
        self.inspect().await.summary()
    }

    pub async fn inspect(&self) -> Report {
        let time_limit = Duration::from_secs(3);
        cluster::inspect::cluster(&self.network("admin"), &self.addrs(), None, time_limit).await
    }

    /// Judges once, as `synod node safe-to-stop` does, whether the node on a machine can be stopped.
    pub async fn check_stop(&self, machine: u16) -> Result<(), StopObstacle> {
        let admin = self.admin().await;
        let mut nodes = admin.registry().nodes.iter();
        let (node, _) = nodes.rfind(|(_, entry)| entry.address == addr(machine).as_str()).unwrap();
        check_stop(admin.registry(), &self.inspect().await, *node)
    }

    /// Cuts the links between two hosts, in both directions.
    pub fn cut(&self, one: &str, other: &str) {
        self.faults.cut(one, other);
        self.faults.cut(other, one);
    }

    /// Returns the machines of the first set, of which the first leads its shards.
    pub async fn by_role(&self) -> Vec<u16> {
        let view = self.admin().await.overview().await;
        let leader = view.leader(GroupId::Shards(FIRST_SET)).unwrap().node;
        let mut nodes: Vec<_> = view.registry.nodes_of(FIRST_SET).collect();
        nodes.sort_by_key(|node| *node != leader);
        nodes.iter().map(|node| machine_at(&view.registry.nodes[node].address)).collect()
    }

    /// Returns the machines of the set `gid`.
    pub async fn machines_of(&self, gid: Gid) -> Vec<u16> {
        let registry = self.admin().await.overview().await.registry;
        registry.nodes_of(gid).map(|node| machine_at(&registry.nodes[&node].address)).collect()
    }

    /// Returns the id of the node that runs on a machine.
    pub async fn id(&self, machine: u16) -> NodeId {
        let nodes = self.admin().await.overview().await.registry.nodes;
        *nodes.iter().rfind(|(_, entry)| entry.address == addr(machine).as_str()).unwrap().0
    }

    /// Removes the node on a machine, which must then stop without an error.
    pub async fn remove(&mut self, machine: u16) {
        let id = self.id(machine).await;
        self.admin().await.remove(id).await.unwrap();
        self.exit(machine).await.unwrap();
    }

    /// Waits until the registry lists `nodes` running nodes in `sets` sets, and the planner is at rest.
    pub async fn wait_for_layout(&self, nodes: usize, sets: usize) -> Overview {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            // The leader sees the latest fault only in its next round, up to 400 ms later.
            sleep(Duration::from_millis(600)).await;
            let view = self.admin().await.overview().await;

            let all_nodes_answer =
                |(group, report): (&GroupId, &cluster::overview::GroupReport)| {
                    report.replicas.keys().copied().eq(view.registry.nodes_of(group.set()))
                };
            if view.registry.nodes.len() == nodes
                && view.registry.sets.len() == sets
                && view.groups.iter().all(all_nodes_answer)
                && view.shards.is_some()
                && findings(&view).iter().all(|finding| finding.severity == Severity::Remark)
            {
                return view;
            }
            assert!(
                Instant::now() < deadline,
                "{:?}\n{:?}\n{view:?}",
                findings(&view),
                plan(&view)
            );
        }
    }
}
