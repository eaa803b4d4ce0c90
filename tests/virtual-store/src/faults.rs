//! Faults of links, names, processes, disks and clocks. Each lasts for a given time, and loses no disk.

use std::{ops::Range, rc::Rc, sync::atomic::Ordering::Relaxed, time::Duration};

use cluster::{Client, registry::FIRST_SET};
use futures_util::future::join_all;
use net::NameServer;
use protocol::Gid;
use tokio::time::{sleep, timeout};
use virtual_hardware::{disk::Condition, event_log::tell};

use crate::{
    machine::Machine,
    slow_disks::SYNC_TIMES,
    world::{DEAD_ADDR, World, names},
};

/// A fault of one machine that keeps its replicas from working.
#[derive(Clone, Copy, Debug)]
pub enum Outage {
    PowerCut,
    /// The process is killed soon after each start.
    CrashLoop,
    /// Nothing reaches the process or leaves it, and its disk stands still.
    Pause,
    Isolation,
    Disk(Condition),
}

pub const OUTAGES: [Outage; 6] = [
    Outage::PowerCut,
    Outage::CrashLoop,
    Outage::Pause,
    Outage::Isolation,
    Outage::Disk(Condition::Hung),
    Outage::Disk(Condition::Unwritable),
];

/// The directions in which a machine's links are cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    Both,
    /// The machine cannot send.
    Outward,
    /// The machine hears nothing.
    Inward,
}

impl Cut {
    /// Returns the links between `machine` and `hosts` that are cut, as pairs of sender and
    /// receiver.
    fn links<'a>(self, machine: &'a Machine, hosts: &'a [String]) -> Vec<(&'a str, &'a str)> {
        let me = machine.addr.as_str();
        let mut links = Vec::new();
        for host in hosts.iter().filter(|host| *host != me) {
            if self != Self::Inward {
                links.push((me, host.as_str()));
            }
            if self != Self::Outward {
                links.push((host.as_str(), me));
            }
        }
        links
    }
}

/// The range of the length of a whole set's outage. Every coordinator gives up before its end.
const LONG_OUTAGE: Range<Duration> = Duration::from_secs(21)..Duration::from_secs(30);
/// The number of calls that one client starts just before such an outage.
const CALLS_BEFORE_OUTAGE: usize = 12;

/// The size above which a faulty link drops packets. Heartbeats pass, and so does the test of the links.
pub const MAX_PACKET_BYTES: usize = 12 << 10;

/// The set that a long outage hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    /// The shardmaster is down too.
    First,
    Later,
    /// A later set, whose group leaves before it can hand its shards over.
    Leaving,
}

const VICTIMS: [Victim; 3] = [Victim::First, Victim::Later, Victim::Leaving];
/// The ways in which a whole set fails.
const SET_OUTAGES: [Outage; 3] = [Outage::Isolation, Outage::Pause, Outage::PowerCut];

impl World {
    /// Stops all nodes of one set for a long time, while `client` is in the middle of transactions.
    /// The users of a gateway must go on meanwhile.
    ///
    /// Few seeds have such an outage, so its kind is not left to chance. Three successive values of
    /// `variant` have each victim and each way to fail, and nine have all pairs.
    pub async fn long_outage(&self, client: &Client, variant: usize) {
        let victim = VICTIMS[variant % VICTIMS.len()];
        let outage = SET_OUTAGES[(variant + variant / VICTIMS.len()) % SET_OUTAGES.len()];
        let last_set = self.machines().iter().filter_map(|machine| machine.set()).max();
        let set = match victim {
            Victim::First => FIRST_SET,
            Victim::Later | Victim::Leaving => last_set.unwrap_or(FIRST_SET),
        };
        let victims = self.machines_of(Some(set));
        let mut users = self.outage_users(set).await;

        let time = self.rng().between(LONG_OUTAGE.start, LONG_OUTAGE.end);
        let fault = async {
            self.wait_up_to(100).await;
            let outages = victims.iter().map(|machine| self.outage(machine, outage, sleep(time)));
            let leave = async {
                if victim == Victim::Leaving {
                    self.let_group_leave(set).await;
                }
            };
            tokio::join!(biased; join_all(outages), users.check_outage(time), leave);
        };
        tokio::join!(self.workload.run_concurrently(client, CALLS_BEFORE_OUTAGE), fault);
        users.check_return(client, &self.workload.accounts()).await;
    }

    /// Runs `synod shard leave`.
    async fn let_group_leave(&self, group: Gid) {
        tell(&format!("the operator lets {group} leave"));
        let change = shardmaster::Change::Leave { gids: [group].into(), allow_empty: false };
        self.shardmaster().await.change(change).await.expect("the first set works");
    }

    /// Lets one random fault last for `time`.
    pub async fn random_fault(&self, time: Duration) {
        let machine = self.pick(&self.machines());
        let end = sleep(time);
        if self.chance(150) {
            return self.name_server_outage(&self.some_of(self.machines(), 1, 12), end).await;
        }
        match self.rng().below(11) {
            0..4 => self.outage(&machine, self.pick(&OUTAGES), end).await,
            4 => self.outage(&machine, Outage::Disk(Condition::Full), end).await,
            5..7 => {
                let victims = self.some_of(self.machines(), 2, 12);
                // A second cut may hit a node that is still recovering.
                for time in [time / 2, time / 4] {
                    let cut = |machine| self.outage(machine, Outage::PowerCut, sleep(time));
                    join_all(victims.iter().map(cut)).await;
                    self.wait_up_to(30).await;
                }
            }
            7 => self.slow_disks(self.pick(&SYNC_TIMES), end).await,
            _ => {
                let others = self.some_of(self.machines(), 1, 6);
                let cut = self.pick(&[Cut::Both, Cut::Outward, Cut::Inward]);
                self.partition(&machine, &others, cut, end).await;
            }
        }
    }

    /// Lets `outage` last until `end` returns.
    pub async fn outage(
        &self,
        machine: &Rc<Machine>,
        outage: Outage,
        end: impl Future<Output = ()>,
    ) {
        tell(&format!("fault: {outage:?} of {machine}"));
        let set_disk = |condition| machine.volume.borrow().set(condition);
        let is_cut = matches!(outage, Outage::Pause | Outage::Isolation);
        let hosts = if is_cut { self.hosts() } else { Vec::new() };
        self.cut(machine, &hosts, Cut::Both);
        // An act of the operator may have stopped the process, and then also starts it.
        let must_restart =
            matches!(outage, Outage::PowerCut | Outage::CrashLoop) && machine.is_running();
        match outage {
            Outage::PowerCut | Outage::CrashLoop if must_restart => machine.crash().await,
            Outage::Pause => set_disk(Condition::Hung),
            Outage::Disk(condition) => set_disk(condition),
            _ => {}
        }

        tokio::select! {
            () = end => {}
            () = self.crash_loop(machine), if must_restart && matches!(outage, Outage::CrashLoop) => {}
        }

        tell(&format!("end of {outage:?} of {machine}"));
        self.heal(machine, &hosts, Cut::Both);
        set_disk(Condition::Sound);
        if must_restart {
            sleep(Duration::from_millis(1)).await;
            self.start(machine);
        }
    }

    async fn crash_loop(&self, machine: &Rc<Machine>) {
        loop {
            sleep(Duration::from_millis(1500)).await;
            self.start(machine);
            self.wait_up_to(800).await;
            machine.crash().await;
        }
    }

    /// Cuts the links between `machine` and `others` in the given directions, until `end` returns.
    pub async fn partition(
        &self,
        machine: &Machine,
        others: &[Rc<Machine>],
        cut: Cut,
        end: impl Future<Output = ()>,
    ) {
        let verb = match cut {
            Cut::Both => "is cut off from",
            Cut::Outward => "cannot send to",
            Cut::Inward => "hears nothing from",
        };
        tell(&format!("fault: {machine} {verb} {}", names(others)));
        let hosts: Vec<_> = others.iter().map(|other| other.addr.to_string()).collect();
        self.cut(machine, &hosts, cut);

        end.await;

        tell(&format!("end of the partition of {machine}"));
        self.heal(machine, &hosts, cut);
    }

    fn cut(&self, machine: &Machine, hosts: &[String], cut: Cut) {
        for (from, to) in cut.links(machine, hosts) {
            self.links.cut(from, to);
        }
    }

    fn heal(&self, machine: &Machine, hosts: &[String], cut: Cut) {
        for (from, to) in cut.links(machine, hosts) {
            self.links.heal(from, to);
        }
    }

    /// Drops the large packets from all machines to `machine`, until `end` returns.
    pub async fn drop_large_packets(&self, machine: &Machine, end: impl Future<Output = ()>) {
        let set_limit = |max_bytes| {
            for other in self.machines() {
                self.links.limit_packets(other.addr.as_str(), machine.addr.as_str(), max_bytes);
            }
        };
        tell(&format!("fault: no large packet reaches {machine}"));
        set_limit(MAX_PACKET_BYTES);

        end.await;

        tell(&format!("end of the limit on the packets to {machine}"));
        set_limit(0);
    }

    /// Lets the name servers of `machines` fail or be slow, until `end` returns.
    pub async fn name_server_outage(
        &self,
        machines: &[Rc<Machine>],
        end: impl Future<Output = ()>,
    ) {
        let delay = Duration::from_millis(self.pick(&[0, 300, 5000]));
        let server = NameServer { delay, is_failing: delay.is_zero() || self.chance(500) };
        tell(&format!("fault: {} have {server:?}", names(machines)));
        for machine in machines {
            self.links.set_name_server(machine.addr.as_str(), server);
        }

        end.await;

        tell(&format!("end of the fault of the name servers of {}", names(machines)));
        for machine in machines {
            self.links.set_name_server(machine.addr.as_str(), NameServer::default());
        }
    }

    /// Puts a dead address first in the names of some machines, until `end` returns.
    pub async fn dead_addresses(&self, end: impl Future<Output = ()>) {
        let machines = self.some_of(self.machines(), 1, 7);
        tell(&format!("fault: the names of {} have a dead address", names(&machines)));
        for Machine { addr, .. } in machines.iter().map(Rc::as_ref) {
            self.links.set_addrs(addr, &[DEAD_ADDR.into(), addr.clone()]);
        }

        end.await;

        for Machine { addr, .. } in machines.iter().map(Rc::as_ref) {
            self.links.set_addrs(addr, std::slice::from_ref(addr));
        }
    }

    /// Lets the clock of one machine be wrong until `end` returns.
    pub async fn wrong_clock(&self, end: impl Future<Output = ()>) {
        let machine = self.pick(&self.machines());
        let seconds = self.pick(&[-3600, -30, 30, 3600]);
        tell(&format!("fault: the clock of {machine} is {seconds} s ahead"));
        machine.clock_error.store(seconds, Relaxed);
        end.await;
        machine.clock_error.store(0, Relaxed);
    }
}

/// Repeats `is_done` until it holds, and returns whether it has within `limit`.
pub async fn within(limit: Duration, mut is_done: impl AsyncFnMut() -> bool) -> bool {
    let wait = async {
        while !is_done().await {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(limit, wait).await.is_ok()
}
