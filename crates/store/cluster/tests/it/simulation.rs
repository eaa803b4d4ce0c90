//! Real nodes on the machines of `virtual-hardware`, for tests that follow a script.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use cluster::{
    Admin, Client, ClusterId, Config, InitError, Node, NodeError,
    health::{Report, StopObstacle, check_stop},
    overview::Overview,
    planner::{Severity, findings, plan},
    registry::{FIRST_SET, GroupId},
};
use futures_util::future::BoxFuture;
use net::{Addr, Connection, Freshness, Listener, NameServer, Network};
use protocol::{Gid, NodeId, Rng};
use tokio::time::{Instant, sleep, timeout};
use virtual_hardware::{Fault, Hardware, Machine, Volume};

use crate::storage::VolumeStorage;

pub const DOWN_AFTER: Duration = Duration::from_secs(5);
/// The time limit for any expected event.
pub const TIMEOUT: Duration = Duration::from_secs(60);
const WILDCARD: &str = "0.0.0.0:7001";

/// The network of a node, which may listen on the wildcard address.
struct NodeNetwork {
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

impl Network for NodeNetwork {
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
    pub hardware: Hardware,
    pub join: Vec<Addr>,
    /// Whether the nodes listen on `0.0.0.0`, and so are not told their addresses.
    pub is_on_wildcard: bool,
    pub nodes: BTreeMap<u16, Node>,
    /// The number of connections that the nodes have opened.
    pub connections: Arc<AtomicUsize>,
    rng: RefCell<Rng>,
}

/// Returns the name by which a fault refers to a machine.
pub fn host(machine: u16) -> String {
    format!("db{machine}")
}

pub fn addr(machine: u16) -> Addr {
    format!("db{machine}:7001").into()
}

fn machine_at(addr: &str) -> u16 {
    addr.strip_circumfix("db", ":7001").unwrap().parse().unwrap()
}

impl Simulation {
    /// Returns a simulation without machines. Their links and disks take no time, unless a fault says so.
    pub fn new() -> Self {
        Self {
            hardware: Hardware::without_latency(),
            join: [1, 2, 3].map(addr).into(),
            is_on_wildcard: false,
            nodes: BTreeMap::new(),
            connections: Arc::default(),
            rng: Rng::new(net::random_nonce()).into(),
        }
    }

    /// Starts `count` machines, and waits until their layout has `sets` replica sets.
    pub async fn with(count: u16, sets: usize) -> Self {
        let mut simulation = Self::new();
        for machine in 1..=count {
            simulation.start(machine).await;
        }
        simulation.init().await.unwrap();
        simulation.wait_for_layout(count.into(), sets).await;
        simulation
    }

    fn rng(&self) -> Rng {
        Rng::new(self.rng.borrow_mut().next_u64())
    }

    /// Returns the machine that is called `name`, which is added at its first use.
    pub fn machine(&self, name: &str) -> Arc<Machine> {
        let add = || self.hardware.add_machine(name, &mut self.rng());
        self.hardware.machine(name).unwrap_or_else(add)
    }

    pub fn network(&self, name: &str) -> Arc<dyn Network> {
        self.machine(name).network()
    }

    /// Returns the data directory of a machine. A machine without one gets an empty one.
    pub fn volume(&self, machine: u16) -> Arc<Volume> {
        self.machine(&host(machine)).volume().unwrap_or_else(|| {
            let empty = Volume::without_latency(self.rng());
            self.insert_volume(machine, Arc::clone(&empty));
            empty
        })
    }

    pub fn insert_volume(&self, machine: u16, volume: Arc<Volume>) {
        self.machine(&host(machine)).insert_volume(volume);
    }

    pub fn remove_volume(&self, machine: u16) -> Arc<Volume> {
        self.machine(&host(machine)).remove_volume().expect("the machine has a volume")
    }

    /// Takes the volumes out of all machines but the `survivors`.
    pub fn remove_volumes_except(&self, survivors: &[u16]) {
        for name in self.hardware.names() {
            if !survivors.iter().any(|&survivor| host(survivor) == name) {
                self.machine(&name).remove_volume();
            }
        }
    }

    /// Returns an image of `volume` on a new disk.
    pub fn copy(&self, volume: &Volume) -> Arc<Volume> {
        volume.copy(self.rng())
    }

    pub fn config(&self, machine: u16) -> Config {
        let hardware = self.machine(&host(machine));
        let network = NodeNetwork {
            network: hardware.network(),
            addr: addr(machine),
            connections: Arc::clone(&self.connections),
        };
        Config {
            clock: Arc::new(move || hardware.time_of_day()),
            listen: if self.is_on_wildcard { WILDCARD.into() } else { addr(machine) },
            join: self.join.clone(),
            down_after: DOWN_AFTER,
            snapshot_bytes: 64 << 10,
            storage: Arc::new(VolumeStorage { volume: self.volume(machine), has_latency: true }),
            network: Arc::new(network),
            ..Config::new("")
        }
    }

    pub async fn start(&mut self, machine: u16) {
        let node = Node::start(self.config(machine)).await.unwrap();
        self.nodes.insert(machine, node);
    }

    /// Runs `synod init`.
    pub async fn init(&self) -> Result<ClusterId, InitError> {
        cluster::init::run(&self.network("admin"), &self.join, Duration::from_secs(5)).await
    }

    /// Cuts the power of a machine.
    pub async fn kill(&mut self, machine: u16) {
        self.machine(&host(machine)).cut_power();
        self.nodes.remove(&machine);
        // Virtual time advances only once the node's tasks have ended.
        sleep(Duration::from_millis(1)).await;
    }

    /// Restarts a machine with an empty disk.
    pub async fn wipe(&mut self, machine: u16) {
        self.kill(machine).await;
        self.remove_volume(machine);
        self.start(machine).await;
    }

    /// Stops the first machine of each pair, and then starts its disk in the second.
    pub async fn move_disks(&mut self, moves: &[(u16, u16)]) {
        let mut disks = Vec::new();
        for (from, to) in moves {
            self.kill(*from).await;
            disks.push((*to, self.remove_volume(*from)));
        }
        for (machine, disk) in disks {
            self.insert_volume(machine, disk);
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

/// Shorthands for the faults that the scripts use most.
impl Simulation {
    /// Cuts the links between two hosts, in both directions.
    pub fn separate(&self, one: &str, other: &str) {
        self.hardware.begin(&Fault::partition(&[one], &[other]));
    }

    pub fn cut(&self, from: &str, to: &str) {
        self.hardware.begin(&Fault::cuts(&[from], &[to]));
    }

    pub fn isolate(&self, host: &str) {
        self.hardware.begin(&[Fault::Isolation { machine: host.into() }]);
    }

    pub fn delay(&self, from: &str, to: &str, latency: Duration) {
        self.hardware.begin(&[Fault::Latency { from: from.into(), to: to.into(), latency }]);
    }

    pub fn limit_packets(&self, from: &str, to: &str, max_bytes: usize) {
        self.hardware.begin(&[Fault::PacketLimit { from: from.into(), to: to.into(), max_bytes }]);
    }

    pub fn set_name_server(&self, host: &str, server: NameServer) {
        self.hardware.begin(&[Fault::NameServer { machine: host.into(), server }]);
    }

    /// Lets `name` stand for `addrs`.
    pub fn set_addrs(&self, name: &Addr, addrs: &[Addr]) {
        let fault = Fault::Name { name: name.clone(), addrs: addrs.into(), seen_by: None };
        self.hardware.begin(&[fault]);
    }

    /// Lets `name` stand for `addrs`, but only on `host`.
    pub fn set_addrs_for(&self, host: &str, name: &Addr, addrs: &[Addr]) {
        let seen_by = Some(host.into());
        self.hardware.begin(&[Fault::Name { name: name.clone(), addrs: addrs.into(), seen_by }]);
    }
}
