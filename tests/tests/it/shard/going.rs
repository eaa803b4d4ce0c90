//! Periodic work: the mover and the warden beside each replica, and the shardmaster's clock.

use std::{rc::Rc, time::Duration};

use paxosrsm::Coded;
use protocol::{Gid, NodeId};
use shardkv::mover::{Errand, Errands, Heard, Mover};
use shardmaster::{Command, Question, roster::LIFETIME_TICKS};
use txn2pc::{Sort, Warden};

use super::{
    Io, Sharded,
    clerks::Handler,
    post::{PATIENCE, command, query},
    tower::{bare, gid_of},
};

/// How often movers and scripts look whether there is something to do.
const PULSE: Duration = Duration::from_millis(5);
/// How long a mover retries a request.
const MOVER_PATIENCE: Duration = Duration::from_millis(800);

/// What runs beside a replica of a group until its node crashes.
pub struct Tasks {
    pub mover: Mover,
    pub warden: Warden,
    /// The warden's client. It differs in each life of the node.
    pub client: usize,
}

impl Sharded {
    pub fn pulse(&mut self, io: &mut Io) {
        while let Some(&lane) = self.workload.orders.keys().next() {
            self.begin(io, lane);
        }
        self.run_admins(io);
        self.begin_orders(io);
        // The clock stops with the faults, so that the store can become idle.
        if io.now >= self.next_tick && io.now < self.storm_until {
            self.next_tick = io.now.plus(self.shape.tick);
            self.call(io, (None, Gid::NONE), command(bare(Command::Tick)), PATIENCE, |_, _, _| {});
            // On average after half of an id's lifetime.
            if self.shape.sleepy > 0 && io.rng.below((LIFETIME_TICKS / 2).into()) == 0 {
                self.renewing.clone().into_iter().for_each(|client| self.register(io, client));
            }
        }
        for node in self.tasks.keys().copied().collect::<Vec<_>>() {
            let (leads, now) = (self.leads.contains(&node), io.now);
            if self.hosts.paused(node, now).is_none() {
                let errands = self.tasks.get_mut(&node).expect("it runs").mover.wake(now, leads);
                self.run_mover(io, node, errands);
                self.run_warden(io, node, |warden, _| warden.wake(now, leads));
            }
        }
        self.after(io, PULSE, Self::pulse);
    }

    pub fn run_warden(
        &mut self,
        io: &mut Io,
        node: NodeId,
        act: impl FnOnce(&mut Warden, Sort<'_>) -> Vec<txn2pc::Errand>,
    ) {
        let Some(tasks) = self.tasks.get_mut(&node) else { return };
        let client = tasks.client;
        let errands = act(&mut tasks.warden, &|shards| self.clients[client].clerk.sorted(shards));
        let handler: Handler = Rc::new(move |store, _, no, heard| {
            let warden = &mut store.tasks.get_mut(&node).expect("its client is alive").warden;
            let errands = warden.heard(no, heard, &|it| store.clients[client].clerk.sorted(it));
            store.rare.add("transaction ended by others", std::mem::take(&mut warden.resolved));
            errands
        });
        self.send_all(io, client, errands, &handler);
    }

    fn run_mover(&mut self, io: &mut Io, node: NodeId, errands: Errands) {
        let life = self.tasks[&node].client;
        let ask_master = |question: Question| (Gid::NONE, query(question.to_bytes()));
        for (no, errand) in errands {
            if let Errand::AskGroup(gid, members, _) | Errand::TellGroup(gid, members, _) = &errand
            {
                assert!(members.keys().eq(&self.shape.members(*gid)), "{errand:?}");
            }
            let (to, ask) = match errand {
                Errand::Ask(it) => (gid_of(node), query(it.to_bytes())),
                Errand::Tell(it) => (gid_of(node), command(it.to_bytes())),
                Errand::AskGroup(gid, _, it) => (gid, query(it.to_bytes())),
                Errand::TellGroup(gid, _, it) => (gid, command(it.to_bytes())),
                Errand::News(gid, has) => ask_master(Question::News { gid, has }),
                Errand::Have(all) => ask_master(Question::Have(all)),
                Errand::Newest => ask_master(Question::Map(None)),
                Errand::Report(it) => (Gid::NONE, command(bare(Command::Report(it)))),
            };
            self.call(io, (Some(node), to), ask, MOVER_PATIENCE, move |store, io, answer| {
                let tasks = store.tasks.get_mut(&node).filter(|tasks| tasks.client == life);
                let Some(Tasks { mover, .. }) = tasks else { return };
                let heard = answer.map_or(Heard::Nothing, |bytes| mover.understand(no, &bytes));
                let errands = mover.heard(io.now, no, heard);
                store.run_mover(io, node, errands);
            });
        }
    }
}
