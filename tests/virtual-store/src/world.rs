//! The machines of a run, and the options with which the operator starts their nodes.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use cluster::{Admin, Config, init::Order};
use net::{Addr, Network};
use protocol::{Gid, NodeId, Rng};
use tokio::time::sleep;
use virtual_hardware::{Fault, Hardware, Volume};

use crate::{machine::Machine, placement::Placement, workload::Workload};

/// The `--down-after` of all nodes.
pub const DOWN_AFTER: Duration = Duration::from_secs(10);
/// The `--timeout` of the operator's commands.
pub const TIMEOUT: Duration = Duration::from_secs(5);
/// An address at which nothing ever answers.
pub const DEAD_ADDR: &str = "dead:7001";

pub type Machines = Vec<Rc<Machine>>;

pub struct World {
    /// It has all machines and clients that there have ever been.
    pub hardware: Rc<Hardware>,
    pub workload: Rc<Workload>,
    /// The options with which the operator starts each node.
    pub options: RefCell<Config>,
    pub placement: Placement,
    /// The network of the operator, which no fault affects.
    pub network: Arc<dyn Network>,
    /// The number of the present episode, from 0.
    pub episode: Cell<usize>,
    /// The set that has lost its majority for good, until the operator has dealt with it.
    pub lost_set: Cell<Option<Gid>>,
    /// Whether the operator has given a group up.
    pub has_lost_keys: Cell<bool>,
    /// A request to found the store that was never delivered.
    pub late_init: RefCell<Option<Order>>,
    machines: RefCell<Machines>,
    rng: RefCell<Rng>,
    last_machine: Cell<u16>,
}

impl World {
    pub fn new(options: Config, placement: Placement, rng: Rng) -> Self {
        let hardware = Rc::new(Hardware::default());
        hardware.begin(&[Fault::Isolation { machine: DEAD_ADDR.into() }]);
        Self {
            network: hardware.faultless_network(),
            hardware,
            workload: Rc::new(Workload::new(rng.fork(1))),
            options: options.into(),
            placement,
            episode: Cell::new(0),
            lost_set: Cell::new(None),
            has_lost_keys: Cell::new(false),
            late_init: RefCell::default(),
            machines: RefCell::default(),
            rng: rng.into(),
            last_machine: Cell::new(0),
        }
    }

    /// Returns a new generator.
    pub fn rng(&self) -> Rng {
        Rng::new(self.rng.borrow_mut().next_u64())
    }

    pub fn chance(&self, per_mille: u64) -> bool {
        self.rng().chance(per_mille)
    }

    pub fn pick<T: Clone>(&self, items: &[T]) -> T {
        self.rng().pick(items)
    }

    /// Returns between `least` and `most` of the `machines`, in a random order.
    pub fn some_of(&self, mut machines: Machines, least: usize, most: usize) -> Machines {
        machines.sort_by_cached_key(|_| self.rng().next_u64());
        machines.truncate(least + self.rng().below((most - least + 1) as u64) as usize);
        machines
    }

    /// Waits for a random time of up to `millis` milliseconds.
    pub async fn wait_up_to(&self, millis: u64) {
        sleep(Duration::from_millis(self.rng().below(millis + 1))).await;
    }

    /// Adds a machine on which no node runs, and returns its network.
    pub fn add_host(&self, name: &str) -> Arc<dyn Network> {
        self.hardware.add_machine(name, &mut self.rng()).network()
    }

    pub fn empty_volume(&self) -> Arc<Volume> {
        Volume::empty(self.rng())
    }

    /// Adds a machine with a new address. It does not run yet.
    pub fn add_machine(&self, zone: &'static str, volume: Arc<Volume>) -> Rc<Machine> {
        self.last_machine.update(|number| number + 1);
        let addr = format!("db{}:7001", self.last_machine.get());
        let hardware = self.hardware.add_machine(&addr, &mut self.rng());
        hardware.insert_volume(volume);
        let machine = Machine::new(hardware, zone);
        self.machines.borrow_mut().push(Rc::clone(&machine));
        machine
    }

    /// Takes a machine away for good.
    pub async fn discard(&self, machine: &Rc<Machine>) {
        self.machines.borrow_mut().retain(|other| !Rc::ptr_eq(other, machine));
        machine.crash().await;
    }

    /// Starts the process of a machine, unless it runs or the machine is gone.
    pub fn start(&self, machine: &Rc<Machine>) {
        if self.machines().iter().any(|other| Rc::ptr_eq(other, machine)) {
            machine.start(self.options.borrow().clone(), Rc::clone(&self.workload));
        }
    }

    /// Returns the machines whose nodes have not been removed.
    pub fn machines(&self) -> Machines {
        self.machines.borrow().iter().filter(|machine| !machine.is_removed.get()).cloned().collect()
    }

    pub fn machines_of(&self, set: Option<Gid>) -> Machines {
        self.machines().into_iter().filter(|machine| machine.set() == set).collect()
    }

    pub fn machine_of(&self, node: NodeId) -> Option<Rc<Machine>> {
        self.machines().into_iter().find(|machine| machine.node() == Some(node))
    }

    /// Returns the set of a random machine that has one.
    pub fn random_set(&self) -> Gid {
        self.pick(&self.machines().iter().filter_map(|machine| machine.set()).collect::<Vec<_>>())
    }

    pub fn addrs(&self) -> Vec<Addr> {
        self.machines().iter().map(|machine| machine.addr.clone()).collect()
    }

    /// Puts the first three machines into `--join`, for all later starts. Old addresses fill the list up.
    pub fn update_join(&self) {
        let join = &mut self.options.borrow_mut().join;
        let addrs = self.addrs();
        join.retain(|old| !addrs.contains(old));
        *join = addrs.into_iter().chain(join.clone()).take(3).collect();
    }

    pub async fn admin(&self) -> Option<Admin> {
        Admin::connect(&self.network, &self.addrs(), TIMEOUT).await.ok()
    }
}

/// Returns the names of `machines`, for the story.
pub fn names(machines: &[Rc<Machine>]) -> String {
    machines.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Returns the names by which faults refer to `machines`.
pub fn hosts(machines: &[Rc<Machine>]) -> Vec<String> {
    machines.iter().map(|machine| machine.addr.to_string()).collect()
}
