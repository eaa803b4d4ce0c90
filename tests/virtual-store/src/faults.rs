//! Draws the faults of a run from those of the hardware. Each lasts for a given time, and loses no disk.

use std::{ops::Range, rc::Rc, time::Duration};

use cluster::{Client, registry::FIRST_SET};
use futures_util::future::join_all;
use net::NameServer;
use protocol::Gid;
use tokio::time::{sleep, timeout};
use virtual_hardware::{Condition, Fault};
use virtual_time::event_log::tell;

use crate::{
    machine::Machine,
    slow_disks::SYNC_TIMES,
    world::{DEAD_ADDR, World, hosts, names},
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
    /// Returns the cuts between `machine` and the other `hosts`.
    fn faults(self, machine: &Machine, mut hosts: Vec<String>) -> Vec<Fault> {
        let me = machine.addr.as_str();
        hosts.retain(|host| host != me);
        match self {
            Self::Both => Fault::partition(&[me], &hosts),
            Self::Outward => Fault::cuts(&[me], &hosts),
            Self::Inward => Fault::cuts(&hosts, &[me]),
        }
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
        let disk = |condition| vec![Fault::Disk { machine: machine.addr.to_string(), condition }];
        let cuts = || Cut::Both.faults(machine, self.hardware.names());
        let faults = match outage {
            Outage::PowerCut | Outage::CrashLoop => Vec::new(),
            Outage::Pause => [cuts(), disk(Condition::Hung)].concat(),
            Outage::Isolation => cuts(),
            Outage::Disk(condition) => disk(condition),
        };
        // An act of the operator may have stopped the process, and then also starts it.
        let must_restart =
            matches!(outage, Outage::PowerCut | Outage::CrashLoop) && machine.is_running();
        if must_restart {
            machine.crash().await;
        }

        tokio::select! {
            () = self.hardware.during(&faults, end) => {}
            () = self.crash_loop(machine), if must_restart && matches!(outage, Outage::CrashLoop) => {}
        }

        tell(&format!("end of {outage:?} of {machine}"));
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
        self.hardware.during(&cut.faults(machine, hosts(others)), end).await;
        tell(&format!("end of the partition of {machine}"));
    }

    /// Drops the large packets from all machines to `machine`, until `end` returns.
    pub async fn drop_large_packets(&self, machine: &Machine, end: impl Future<Output = ()>) {
        tell(&format!("fault: no large packet reaches {machine}"));
        let to = machine.addr.as_str();
        let limit = |from| Fault::PacketLimit { from, to: to.into(), max_bytes: MAX_PACKET_BYTES };
        let faults: Vec<_> = hosts(&self.machines()).into_iter().map(limit).collect();
        self.hardware.during(&faults, end).await;
        tell(&format!("end of the limit on the packets to {machine}"));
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
        let fault = |machine| Fault::NameServer { machine, server };
        let faults: Vec<_> = hosts(machines).into_iter().map(fault).collect();
        self.hardware.during(&faults, end).await;
        tell(&format!("end of the fault of the name servers of {}", names(machines)));
    }

    /// Puts a dead address first in the names of some machines, until `end` returns.
    pub async fn dead_addresses(&self, end: impl Future<Output = ()>) {
        let machines = self.some_of(self.machines(), 1, 7);
        tell(&format!("fault: the names of {} have a dead address", names(&machines)));
        let fault = |machine: &Rc<Machine>| Fault::Name {
            name: machine.addr.clone(),
            addrs: vec![DEAD_ADDR.into(), machine.addr.clone()],
            seen_by: None,
        };
        let faults: Vec<_> = machines.iter().map(fault).collect();
        self.hardware.during(&faults, end).await;
    }

    /// Lets the clock of one machine be wrong until `end` returns.
    pub async fn wrong_clock(&self, end: impl Future<Output = ()>) {
        let machine = self.pick(&self.machines());
        let seconds = self.pick(&[-3600, -30, 30, 3600]);
        tell(&format!("fault: the clock of {machine} is {seconds} s ahead"));
        let fault = Fault::WrongClock { machine: machine.addr.to_string(), seconds };
        self.hardware.during(&[fault], end).await;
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
