//! Whoever goes somewhere: movers, clients who need the shardmaster, the administrator.

use std::time::Duration;

use bytes::Bytes;
use paxosrsm::{Clerk, ClientId, Coded, clerk::Heard};
use protocol::{Gid, NodeId};
use shardkv::{
    admission::Stuck,
    mover::{self, Errand, ErrandNo},
};
use shardmaster::{Question, ShardMap};
use sim::Io;

use super::{
    Alarm, Node, Sharded,
    admin::Order,
    errands::{Ended, Purpose, Way},
    post::Owner,
    tower::{bare, gid_of},
};

/// How often movers and scripts look whether there is something to do.
const PULSE: Duration = Duration::from_millis(5);
/// How long a mover tries to reach somebody.
const MOVER_PATIENCE: Duration = Duration::from_millis(800);
/// How long others try to reach the shardmaster.
pub(super) const PATIENCE: Duration = Duration::from_secs(2);

impl Sharded {
    /// Everybody who looks now and then does so.
    pub(super) fn pulse(&mut self, io: &mut Io<Node>) {
        while let Some(&lane) = self.clients.workload.orders.keys().next() {
            self.with_clients(io, |clients, around| clients.begin(lane, around));
        }
        // A script wants to know what came of it.
        let patience = if self.shape.changes.is_some() { PATIENCE } else { PATIENCE * 20 };
        for (number, admin) in self.admins.iter_mut().enumerate() {
            let Some(order) = admin.next(io.now) else { continue };
            let Some(clerk) = admin.clerk.take() else { continue };
            let ways = (&mut *io, &mut self.alarms, &mut self.post);
            let way = match order {
                Order::Tell(command) => (Way::Once, command.to_bytes()),
                Order::Ask(question) => (Way::Ask, question.to_bytes()),
            };
            let times = (Duration::ZERO, patience);
            self.errands.begin(ways, (Purpose::Admin(number), None), clerk, way, times);
        }
        // Who never rests cannot be seen to be at rest.
        if io.now >= self.next_tick && io.now < self.storm_until {
            self.next_tick = io.now.plus(self.shape.tick);
            let tick = (Way::Plain, bare(shardmaster::Command::Tick));
            self.ask_master(io, (Purpose::Nobody, None), tick, Duration::ZERO);
            // On average after half of an id's lifetime.
            let renewal = u64::from(shardmaster::roster::LIFETIME_TICKS / 2);
            if self.shape.sleepy > 0 && io.rng.below(renewal) == 0 {
                for client in self.clients.lively() {
                    let register = (Way::Plain, bare(shardmaster::Command::Register));
                    self.ask_master(io, (Purpose::Name(client), None), register, Duration::ZERO);
                }
            }
        }
        let nodes: Vec<NodeId> = self.movers.keys().copied().collect();
        for node in nodes {
            if !self.hosts.down.contains(&node) && self.hosts.paused(node, io.now).is_none() {
                let leads = self.leads.contains(&node);
                let errands = self.movers.get_mut(&node).map(|mover| mover.wake(io.now, leads));
                self.run(node, errands.unwrap_or_default(), io);
            }
        }
        self.watch_over(io);
        self.alarms.set(io, PULSE, Alarm::Pulse);
    }

    /// Wardens look whether there is something to do, and scripts begin their transactions.
    fn watch_over(&mut self, io: &mut Io<Node>) {
        let mut orders = std::mem::take(&mut self.deals_ordered);
        self.with_traders(io, |_, deals, around| orders.pulse(deals, around));
        self.deals_ordered = orders;
        let wardens: Vec<(NodeId, u64)> = self.wardens.iter().map(|(a, b)| (*a, *b)).collect();
        for (node, agent) in wardens {
            if self.hosts.paused(node, io.now).is_none() {
                let (leads, now) = (self.leads.contains(&node), io.now);
                self.with_traders(io, |_, deals, around| {
                    deals.watch(agent, |warden, _| warden.wake(now, leads), around);
                });
            }
        }
    }

    /// A leader names what somebody should see to.
    pub(super) fn noticed(&mut self, node: NodeId, notice: &Bytes, io: &mut Io<Node>) {
        let Some(stuck) = Stuck::decode(notice) else { return };
        let Some(agent) = self.wardens.get(&node).copied() else { return };
        self.with_traders(io, |_, deals, around| {
            deals.watch(agent, |warden, sort| warden.stuck(stuck, sort), around);
        });
    }

    /// Goes for what a mover wants.
    fn run(&mut self, node: NodeId, errands: mover::Errands, io: &mut Io<Node>) {
        let own = self.shape.members(gid_of(node));
        let master = self.shape.members(Gid::NONE);
        for (no, errand) in errands {
            let (to, way, bytes) = match errand {
                Errand::Ask(question) => (own.clone(), Way::Ask, question.to_bytes()),
                Errand::Tell(command) => (own.clone(), Way::Plain, command.to_bytes()),
                Errand::AskGroup(_, members, question) => {
                    (members.into_keys().collect(), Way::Ask, question.to_bytes())
                }
                Errand::TellGroup(_, members, command) => {
                    (members.into_keys().collect(), Way::Plain, command.to_bytes())
                }
                Errand::News(gid, has) => {
                    (master.clone(), Way::Ask, Question::News { gid, has }.to_bytes())
                }
                Errand::Have(all) => (master.clone(), Way::Ask, Question::Have(all).to_bytes()),
                Errand::Newest => (master.clone(), Way::Ask, Question::Map(None).to_bytes()),
                Errand::Report(report) => {
                    (master.clone(), Way::Plain, bare(shardmaster::Command::Report(report)))
                }
            };
            let life = self.hosts.lives.get(&node).copied().unwrap_or_default();
            let purpose = Purpose::Mover { whose: (node, life), no };
            let clerk = Clerk::new(to, io.rng.next_u64());
            let ways = (&mut *io, &mut self.alarms, &mut self.post);
            let times = (Duration::ZERO, MOVER_PATIENCE);
            self.errands.begin(ways, (purpose, Some(node)), clerk, (way, bytes), times);
        }
    }

    /// A letter has come to its end.
    pub(super) fn back(&mut self, number: u64, heard: Heard, io: &mut Io<Node>) {
        match self.post.take(number) {
            Some(Owner::Client(lane)) => self.with_clients(io, |clients, around| {
                clients.heard(lane, (number, heard), around);
            }),
            Some(Owner::Errand(errand)) => {
                let ways = (&mut *io, &mut self.alarms, &mut self.post);
                if let Some(ended) = self.errands.heard(ways, errand, (number, heard)) {
                    self.ended(ended, io);
                }
            }
            Some(Owner::Deal(agent, deal, no)) => self.with_traders(io, |_, deals, around| {
                deals.heard((agent, deal, no), (number, heard), around);
            }),
            None => {}
        }
    }

    fn ended(&mut self, Ended { purpose, answer, clerk }: Ended, io: &mut Io<Node>) {
        match purpose {
            Purpose::Nobody => {}
            Purpose::Admin(number) => self.admins[number].heard(clerk, answer),
            Purpose::Map(client) => {
                let map = answer.as_ref().and_then(map_of);
                self.with_clients(io, |it, around| it.told(client, (map, None), false, around));
            }
            Purpose::Name(client) => {
                let name = answer.as_ref().and_then(name_of);
                self.with_clients(io, |it, around| it.told(client, (None, name), true, around));
            }
            Purpose::DealerMap(agent) => {
                let map = answer.as_ref().and_then(map_of);
                self.with_traders(io, |_, it, around| it.told(agent, (map, None), false, around));
            }
            Purpose::DealerName(agent) => {
                let name = answer.as_ref().and_then(name_of);
                self.with_traders(io, |_, it, around| it.told(agent, (None, name), true, around));
            }
            Purpose::Mover { whose: (node, life), no } => {
                if self.hosts.lives.get(&node) == Some(&life) && !self.hosts.down.contains(&node) {
                    self.mover_hears(node, no, answer.as_ref(), io);
                }
            }
        }
    }

    fn mover_hears(
        &mut self,
        node: NodeId,
        no: ErrandNo,
        answer: Option<&Bytes>,
        io: &mut Io<Node>,
    ) {
        let Some(mover) = self.movers.get_mut(&node) else { return };
        let heard = answer.map_or(mover::Heard::Nothing, |bytes| mover.understand(no, bytes));
        let errands = mover.heard(io.now, no, heard);
        self.run(node, errands, io);
    }
}

fn map_of(bytes: &Bytes) -> Option<ShardMap> {
    match shardmaster::Answer::decode(bytes)? {
        shardmaster::Answer::Map(map) => Some(map),
        _ => None,
    }
}

fn name_of(bytes: &Bytes) -> Option<ClientId> {
    match response_of(bytes)? {
        shardmaster::Response::Registered(name) => Some(name),
        _ => None,
    }
}

/// The shardmaster's response to a bare command, which wears the coat of its sessions.
fn response_of(bytes: &Bytes) -> Option<shardmaster::Response> {
    match paxosrsm::sessions::Response::<shardmaster::Response>::decode(bytes)? {
        paxosrsm::sessions::Response::Done(response) => Some(response),
        _ => None,
    }
}
