//! The machines of a run, the links between them, and the faults that are in force.

use std::{cell::RefCell, collections::BTreeMap, ops::Range, slice, sync::Arc, time::Duration};

use net::{FaultInjector, MemoryNetwork, NameServer, Network};
use protocol::Rng;

use crate::{Condition, Fault, Machine, network::HashedNetwork};

/// The range of the usual latency of a link.
const LATENCY: Range<Duration> = Duration::from_millis(1)..Duration::from_millis(4);

/// All machines of a run, and the network between them.
///
/// Faults may overlap. A link that two faults cut heals when both have ended. If two faults give one disk
/// different conditions, the later one holds while it lasts.
#[derive(Default)]
pub struct Hardware {
    network: MemoryNetwork,
    links: FaultInjector,
    are_links_instant: bool,
    /// In the order in which they were added.
    machines: RefCell<Vec<Arc<Machine>>>,
    /// The usual latency from one machine to another.
    latencies: RefCell<BTreeMap<[String; 2], Duration>>,
    /// The faults that are in force, oldest first.
    faults: RefCell<Vec<Fault>>,
}

impl Hardware {
    /// Returns hardware whose links take no time, for a script that sets each latency on which it depends.
    #[must_use]
    pub fn without_latency() -> Self {
        Self { are_links_instant: true, ..Self::default() }
    }

    /// Adds a machine without a volume, and links it to all machines. `rng` draws the latencies of the links.
    ///
    /// # Panics
    ///
    /// If a machine has that name already.
    pub fn add_machine(&self, name: &str, rng: &mut Rng) -> Arc<Machine> {
        assert!(self.machine(name).is_none(), "there is a machine {name} already");
        for other in self.names().iter().map(String::as_str).chain([name]) {
            let drawn = rng.between(LATENCY.start, LATENCY.end);
            let latency = if self.are_links_instant { Duration::ZERO } else { drawn };
            for [from, to] in [[name, other], [other, name]] {
                self.latencies.borrow_mut().insert([from.into(), to.into()], latency);
                self.links.delay(from, to, latency);
            }
        }

        let view = self.links.wrap(self.faultless_network(), name);
        let network = Arc::new(HashedNetwork::new(view, Rng::new(rng.next_u64())));
        let machine = Arc::new(Machine::new(name, network, self.links.clone()));
        self.machines.borrow_mut().push(Arc::clone(&machine));

        // A fault may begin before its machine exists.
        for fault in self.faults.borrow().iter() {
            if fault.place().contains(&Some(name)) {
                self.apply(fault);
            }
        }
        machine
    }

    /// Returns the machine that is called `name`.
    pub fn machine(&self, name: &str) -> Option<Arc<Machine>> {
        self.machines.borrow().iter().find(|machine| machine.name() == name).cloned()
    }

    /// Returns the names of all machines, in the order in which they were added.
    pub fn names(&self) -> Vec<String> {
        self.machines.borrow().iter().map(|machine| machine.name().to_owned()).collect()
    }

    /// Returns a view of the network without latency or faults, for an observer whom they must not mislead.
    pub fn faultless_network(&self) -> Arc<dyn Network> {
        Arc::new(self.network.clone())
    }

    /// Lets `faults` begin.
    pub fn begin(&self, faults: &[Fault]) {
        for fault in faults {
            self.faults.borrow_mut().push(fault.clone());
            self.apply(fault);
        }
    }

    /// Lets `faults` end.
    ///
    /// # Panics
    ///
    /// If one of them is not in force.
    pub fn end(&self, faults: &[Fault]) {
        let mut in_force = self.faults.borrow_mut();
        for fault in faults {
            let index = in_force.iter().position(|other| other == fault);
            in_force.remove(index.unwrap_or_else(|| panic!("{fault:?} is not in force")));
            match in_force.iter().rfind(|other| other.overlaps(fault)) {
                Some(remaining) => self.apply(remaining),
                None => self.undo(fault),
            }
        }
    }

    /// Ends all faults.
    pub fn repair(&self) {
        let faults = self.faults.borrow().clone();
        self.end(&faults);
    }

    /// Lets `faults` last until `work` returns or is dropped.
    pub async fn during<T>(&self, faults: &[Fault], work: impl Future<Output = T>) -> T {
        struct InForce<'a>(&'a Hardware, &'a [Fault]);
        impl Drop for InForce<'_> {
            fn drop(&mut self) {
                self.0.end(self.1);
            }
        }

        self.begin(faults);
        let _in_force = InForce(self, faults);
        work.await
    }

    /// Breaks the open connections between two machines, which loses what is on its way.
    pub fn reset_connections(&self, one: &str, other: &str) {
        self.links.reset(one, other);
    }

    fn apply(&self, fault: &Fault) {
        match fault {
            Fault::Cut { from, to } => self.links.cut(from, to),
            Fault::Isolation { machine } => self.links.isolate(machine),
            Fault::Latency { from, to, latency } => self.links.delay(from, to, *latency),
            Fault::PacketLimit { from, to, max_bytes } => {
                self.links.limit_packets(from, to, *max_bytes);
            }
            Fault::NameServer { machine, server } => self.links.set_name_server(machine, *server),
            Fault::Name { name, addrs, seen_by: None } => self.links.set_addrs(name, addrs),
            Fault::Name { name, addrs, seen_by: Some(machine) } => {
                self.links.set_addrs_for(machine, name, addrs);
            }
            Fault::Disk { machine, condition } => self.on(machine, |it| it.set_disk(*condition)),
            Fault::SlowDisk { machine, time } => self.on(machine, |it| it.slow_down_disk(*time)),
            Fault::WrongClock { machine, seconds } => {
                self.on(machine, |it| it.set_clock_error(*seconds));
            }
        }
    }

    fn undo(&self, fault: &Fault) {
        match fault {
            Fault::Cut { from, to } => self.links.heal(from, to),
            Fault::Isolation { machine } => self.links.rejoin(machine),
            Fault::Latency { from, to, .. } => {
                let usual = self.latencies.borrow().get(&[from.clone(), to.clone()]).copied();
                self.links.delay(from, to, usual.unwrap_or_default());
            }
            Fault::PacketLimit { from, to, .. } => self.links.limit_packets(from, to, 0),
            Fault::NameServer { machine, .. } => {
                self.links.set_name_server(machine, NameServer::default());
            }
            Fault::Name { name, seen_by: None, .. } => {
                self.links.set_addrs(name, slice::from_ref(name));
            }
            Fault::Name { name, seen_by: Some(machine), .. } => {
                self.links.forget_addrs_for(machine, name);
            }
            Fault::Disk { machine, .. } => self.on(machine, |it| it.set_disk(Condition::Sound)),
            Fault::SlowDisk { machine, .. } => {
                self.on(machine, |it| it.slow_down_disk(Duration::ZERO));
            }
            Fault::WrongClock { machine, .. } => self.on(machine, |it| it.set_clock_error(0)),
        }
    }

    /// Changes the machine that is called `name`, if it has been added.
    fn on(&self, name: &str, change: impl FnOnce(&Machine)) {
        if let Some(machine) = self.machine(name) {
            change(&machine);
        }
    }
}
