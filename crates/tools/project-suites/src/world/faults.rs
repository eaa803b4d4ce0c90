//! The faults that a test can ask for. Each is told in the trace, and most are made of those of the hardware.

use std::{collections::BTreeMap, sync::atomic::Ordering::Relaxed, time::Duration};

use project::machine::name;
use protocol::NodeId;
use virtual_hardware::{Condition, Fault};

use super::{Judged, World, millis, names};
use crate::trace::{self, Kind};

/// The share of ticks in which a lossy network stalls a link, per mille. That is three times a second.
const STALL_RATE: u64 = 15;
/// The longest stall of a link.
const MAX_STALL: Duration = millis(400);

/// One direction between two machines.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Link {
    from: NodeId,
    to: NodeId,
}

impl Link {
    fn cut(self) -> [Fault; 1] {
        [Fault::Cut { from: name(self.from), to: name(self.to) }]
    }
}

/// The faults of links that are in force.
#[derive(Default)]
pub(super) struct Links {
    /// The cuts that the test has made.
    pub(super) cuts: Vec<Fault>,
    /// The description of each fault that has made the `cuts`.
    reasons: Vec<String>,
    /// The end of each stall, which is a short cut.
    stalls: BTreeMap<Link, Duration>,
    /// A machine whose links do not stall.
    never_stalled: Option<NodeId>,
}

/// Returns the name of each machine.
fn each_name(machines: &[NodeId]) -> Vec<String> {
    machines.iter().copied().map(name).collect()
}

/// Faults of machines.
impl<Q: Judged> World<Q> {
    /// Cuts the power of machines. Their tasks end, and their disks lose some of what was not synced.
    pub(crate) fn crash(&mut self, machines: &[NodeId]) {
        self.tell(format!("power cut: {}", names(machines)));
        for &id in machines {
            self.power_off(id);
        }
    }

    /// Lets the disks of servers hang for a moment, and then cuts their power. A sync is over so soon that
    /// a plain [`crash`](Self::crash) rarely meets one.
    pub(crate) fn crash_during_sync(&mut self, servers: &[NodeId]) {
        self.tell(format!("syncs hang: {}", names(servers)));
        let hang = |machine| Fault::Disk { machine, condition: Condition::Hung };
        let hangs: Vec<_> = each_name(servers).into_iter().map(hang).collect();
        self.hardware.begin(&hangs);
        self.pass_between(millis(50)..millis(400));
        self.crash(servers);
        self.hardware.end(&hangs);
    }

    /// Lets the design's own logs hang for `time`, while the given layers can sync theirs. Then cuts the power
    /// of all servers.
    pub(crate) fn crash_after_own_logs_hang(&mut self, time: Duration) {
        self.tell("the syncs of all logs from `open_log` hang");
        self.own_logs_hang.store(true, Relaxed);
        self.pass(time);
        self.crash(&self.program.servers.clone());
        self.own_logs_hang.store(false, Relaxed);
    }

    /// Starts those of the `servers` that are down and not destroyed.
    pub(crate) fn restart(&mut self, servers: &[NodeId]) {
        let mut down = servers.to_vec();
        down.retain(|id| {
            let machine = &self.machines[id];
            machine.runtime.is_none() && machine.hardware.volume().is_some()
        });
        if !down.is_empty() {
            self.tell(format!("restart: {}", names(&down)));
        }
        for id in down {
            self.start_server(id);
        }
    }

    /// Takes servers away for good, with their disks.
    pub(crate) fn destroy(&mut self, servers: &[NodeId]) {
        self.tell(format!("destroyed for good: {}", names(servers)));
        for &id in servers {
            self.power_off(id);
            self.machine(id).hardware.remove_volume();
        }
    }

    /// Stops the tasks and timers of machines, as a long garbage collection would. Messages wait for them.
    pub(crate) fn pause(&mut self, machines: &[NodeId]) {
        self.tell(format!("paused: {}", names(machines)));
        for &id in machines {
            let machine = self.machine(id);
            machine.is_paused = machine.runtime.is_some();
        }
    }

    /// Lets all paused machines continue. Their clocks show the present time.
    pub(crate) fn resume(&mut self) {
        let paused = self.machines_where(|machine| machine.is_paused);
        if !paused.is_empty() {
            self.tell(format!("resumed: {}", names(&paused)));
        }
        for id in paused {
            self.machine(id).is_paused = false;
            self.catch_up(id);
        }
    }

    fn power_off(&mut self, id: NodeId) {
        let machine = self.machine(id);
        machine.is_paused = false;
        let Some(runtime) = machine.runtime.take() else { return };

        // The disk goes first, so that no destructor of the design can save anything.
        machine.hardware.cut_power();
        trace::set_running_machine(Some(id));
        drop(runtime);
        trace::set_running_machine(None);
        self.clients.remove(&id);
    }

    fn machines_where(&self, holds: impl Fn(&super::Machine) -> bool) -> Vec<NodeId> {
        self.machines.iter().filter(|(_, machine)| holds(machine)).map(|(&id, _)| id).collect()
    }
}

/// Faults of the network. What is sent over a cut link arrives when the link heals, unless its connection
/// has been given up by then.
impl<Q: Judged> World<Q> {
    /// Separates `side` from all other machines. Those in `side` still reach each other.
    pub(crate) fn cut_off(&mut self, side: &[NodeId]) {
        let others: Vec<_> =
            self.machines.keys().copied().filter(|id| !side.contains(id)).collect();
        let cuts = Fault::partition(&each_name(side), &each_name(&others));
        self.cut(cuts, format!("cut off from all others: {}", names(side)));
    }

    /// Cuts all links between a machine of `a` and one of `b`.
    pub(crate) fn separate(&mut self, a: &[NodeId], b: &[NodeId]) {
        let cuts = Fault::partition(&each_name(a), &each_name(b));
        self.cut(cuts, format!("no link between {} and {}", names(a), names(b)));
    }

    /// Blocks all that the `senders` send to the `receivers`. Open connections still work the other way.
    pub(crate) fn cut_one_way(&mut self, senders: &[NodeId], receivers: &[NodeId]) {
        let cuts = Fault::cuts(&each_name(senders), &each_name(receivers));
        self.cut(cuts, format!("nothing gets from {} to {}", names(senders), names(receivers)));
    }

    /// Ends all cuts.
    pub(crate) fn heal(&mut self) {
        if !self.links.cuts.is_empty() {
            self.tell("all links are healed");
        }
        self.links.reasons.clear();
        self.hardware.end(&std::mem::take(&mut self.links.cuts));
    }

    /// Breaks the open connections between a machine of `a` and one of `b`, which loses what is on its way.
    pub(crate) fn reset_connections(&mut self, a: &[NodeId], b: &[NodeId]) {
        for &one in a {
            for &other in b {
                self.hardware.reset_connections(&name(one), &name(other));
            }
        }
    }

    /// Sets whether the network loses, delays and repeats calls, and stalls and breaks connections.
    pub(crate) fn set_lossy(&mut self, is_lossy: bool) {
        if self.is_lossy.swap(is_lossy, Relaxed) != is_lossy {
            self.tell(if is_lossy { "the network is lossy" } else { "the network is reliable" });
        }
    }

    /// Sets whether each call arrives a second time, up to three seconds later. A lossy network repeats too
    /// few calls to hit one that is rare, such as a state transfer.
    pub(crate) fn set_repeating(&mut self, is_repeating: bool) {
        self.is_repeating.store(is_repeating, Relaxed);
        let calls = if is_repeating { "each call" } else { "no more calls" };
        self.tell(format!("the network repeats {calls}"));
    }

    /// Keeps a lossy network from stalling and breaking the connections of `machine`.
    pub(crate) fn never_stall(&mut self, machine: NodeId) {
        self.links.never_stalled = Some(machine);
    }

    pub(super) fn is_lossy(&self) -> bool {
        self.is_lossy.load(Relaxed)
    }

    fn cut(&mut self, cuts: Vec<Fault>, reason: String) {
        self.hardware.begin(&cuts);
        self.links.cuts.extend(cuts);
        self.tell(&reason);
        self.links.reasons.push(reason);
    }

    /// Begins and ends the stalls of a lossy network. They reach the layers that a project gives too,
    /// whose messages are no calls of a host.
    pub(super) fn disturb_links(&mut self) {
        let ended: Vec<_> = self.links.stalls.extract_if(.., |_, end| *end <= self.now).collect();
        for (link, _) in ended {
            if self.draws.rng.chance(500) {
                self.reset_connections(&[link.from], &[link.to]);
                let text = format!("[network breaks the connections with {}]", name(link.from));
                trace::record(Kind::Call, Some(link.to), text);
            }
            self.hardware.end(&link.cut());
        }

        if self.is_lossy() && self.draws.rng.chance(STALL_RATE) {
            let machines: Vec<_> = self.machines.keys().copied().collect();
            let rng = &mut self.draws.rng;
            let link = Link { from: rng.pick(&self.program.servers), to: rng.pick(&machines) };
            if self.links.never_stalled.is_some_and(|id| id == link.from || id == link.to) {
                return;
            }
            let end = self.now + rng.between(Duration::ZERO, MAX_STALL);
            if self.links.stalls.insert(link, end).is_none() {
                self.hardware.begin(&link.cut());
            }
        }
    }
}

/// Faults of all kinds.
impl<Q: Judged> World<Q> {
    /// Ends all faults, except that destroyed servers and crashed clients stay away.
    pub(crate) fn repair(&mut self) {
        self.set_lossy(false);
        self.heal();
        self.resume();
        self.restart(&self.program.servers.clone());
    }

    /// Begins a random fault of one, some or all of the `servers`.
    pub(crate) fn random_fault(&mut self, servers: &[NodeId]) {
        let mut chosen = self.draws.shuffled(servers);
        let count = self.draws.rng.pick(&[1, 1, 1, 2, servers.len()]);
        chosen.truncate(count);
        chosen.sort();

        match self.draws.rng.below(6) {
            0 => self.crash(&chosen),
            1 => self.crash_during_sync(&chosen),
            2 => self.pause(&chosen),
            3 => {
                let mut others = servers.to_vec();
                others.retain(|server| !chosen.contains(server));
                let clients = self.clients.keys().copied();
                self.cut_one_way(&chosen, &clients.chain(others).collect::<Vec<_>>());
            }
            _ => {
                let clients: Vec<_> = self.clients.keys().copied().collect();
                chosen.extend(clients.into_iter().filter(|_| self.draws.rng.chance(300)));
                self.cut_off(&chosen);
            }
        }
    }

    /// Returns whether a machine is neither down nor paused.
    pub(crate) fn is_running(&self, id: NodeId) -> bool {
        let machine = &self.machines[&id];
        machine.runtime.is_some() && !machine.is_paused
    }

    /// Describes the faults that are in force.
    pub(super) fn describe_faults(&self) -> String {
        let mut faults = self.links.reasons.clone();
        let down = self.machines_where(|machine| machine.runtime.is_none());
        let paused = self.machines_where(|machine| machine.is_paused);
        for (state, machines) in [("down", down), ("paused", paused)] {
            if !machines.is_empty() {
                faults.push(format!("{state}: {}", names(&machines)));
            }
        }
        if self.is_lossy() {
            faults.push("the network is lossy".to_owned());
        }

        if faults.is_empty() { "none".to_owned() } else { faults.join("; ") }
    }
}
