//! How the simulator sees a sharded store.

use paxosrsm::{
    Agreement,
    message::{Output, Reply},
};
use protocol::{NodeId, Time, Word};
use shardkv::mover::Mover;
use sim::{Fault, Io, Plan, Subject, View, World, world::Record};
use txn2pc::Warden;

use super::{Admin, Alarm, Clients, Node, Shape, Sharded, tower::gid_of, verdict};
use crate::{rare::Rare, scene::System, workload::Workload};

impl Subject for Sharded {
    type Core = Node;

    fn recover(&mut self, node: NodeId, seed: u64, records: Vec<Record<Node>>) -> Node {
        let gid = gid_of(node);
        self.hosts.on_start(node, &mut self.rare);
        self.leads.remove(&node);
        let core = self.born(node, seed, records);
        if let Some(group) = core.machine().group()
            && group.held().any(|(_, held)| !held.phase.serves() && !held.shard.is_empty())
        {
            self.rare.saw("snapshot restored with a shard half there");
        }
        self.groups.get_mut(&gid_of(node)).expect("a known group").on_start(node, &core);
        if gid.is_some() {
            self.movers.insert(node, Mover::new(gid));
            let warden = self.deals.hire(seed ^ 0x3A4D, Some(node));
            self.deals.post(warden, Warden::new(gid));
            self.wardens.insert(node, warden);
        }
        core
    }

    fn describe(&self, _: NodeId, core: &Node) -> String {
        let status = Agreement::status(core.agreement());
        let group = core.machine().group().map(|group| {
            let held: Vec<String> =
                group.held().map(|(shard, held)| format!("{} {:?}", shard.0, held.phase)).collect();
            let left: Vec<String> = group
                .left()
                .map(|(shard, at, left)| format!("{} at {} to {:?}", shard.0, at.0, left.to))
                .collect();
            format!("; {}: {held:?}, left {left:?}", group.map().num)
        });
        let newest = core.machine().master().map(|master| format!("; {}", master.newest().num));
        let applied = core.applied().0;
        let more = group.or(newest).unwrap_or_default();
        format!("{} in {}, applied {applied}{more}", status.role, status.ballot)
    }

    fn waits(&self, _: Time) -> Vec<String> {
        let mut waits = self.clients.workload.waits();
        waits.extend(self.traders.waits());
        waits.extend(self.deals.waits());
        waits
    }

    fn output(&mut self, node: NodeId, output: Output, io: &mut Io<Node>) {
        if let Output::Notice(notice) = &output {
            self.noticed(node, notice, io);
        }
        let group = self.groups.get_mut(&gid_of(node)).expect("a known group");
        group.on_output(node, output, &self.hosts, &mut self.rare, io);
    }

    fn answer(&mut self, ticket: u64, reply: Reply<paxos::Reply>, io: &mut Io<Node>) {
        self.post.answered(io, &mut self.alarms, ticket, reply);
    }

    fn tick(&mut self, token: u64, io: &mut Io<Node>) {
        if token == 0 {
            self.with_clients(io, Clients::start);
            self.with_traders(io, |traders, _, around| traders.start(around));
            return self.pulse(io);
        }
        match self.alarms.set.remove(&token) {
            Some(Alarm::Begin(lane)) => {
                self.with_clients(io, |clients, around| clients.begin(lane, around));
            }
            Some(Alarm::Deliver(number, letter)) => {
                let down = self.hosts.down.contains(&letter.to);
                self.post.deliver(io, &mut self.alarms, (number, letter), down);
            }
            Some(Alarm::Back(number, heard)) => self.back(number, heard, io),
            Some(Alarm::Pulse) => self.pulse(io),
            Some(Alarm::Trade(trader)) => {
                self.with_traders(io, |it, deals, around| it.next(trader, deals, around));
            }
            Some(Alarm::Die(trader, deal)) => {
                self.with_traders(io, |it, deals, around| it.die((trader, deal), deals, around));
            }
            None => {
                for group in self.groups.values_mut() {
                    group.on_timer(token, &self.hosts, &mut self.rare, io);
                }
            }
        }
    }

    fn crashed(&mut self, node: NodeId) {
        self.hosts.down.insert(node);
        self.movers.remove(&node);
        if let Some(warden) = self.wardens.remove(&node) {
            self.rare.add("transaction ended by others", self.deals.resolved(warden));
            self.deals.dismiss(warden);
        }
    }

    fn witness(
        &mut self,
        node: NodeId,
        word: &Word<Node>,
        durable: &[Record<Node>],
    ) -> Result<(), String> {
        let group = self.groups.get_mut(&gid_of(node)).expect("a known group");
        group.witness(node, word, durable, &self.hosts, &mut self.rare)
    }

    fn check(&mut self, node: NodeId, view: &View<'_, Node>) -> Result<(), String> {
        let Some(core) = view.core(node) else { return Ok(()) };
        let gid = gid_of(node);
        let group = self.groups.get_mut(&gid).expect("a known group");
        let replaced = group.check(node, view, &mut self.rare)?;
        if core.agreement().leads() {
            self.leads.insert(node);
            if replaced.is_some_and(|old| old != node) {
                if self.moves.is_receiving(gid) {
                    self.rare.saw("leader replaced while a shard came");
                }
                if self.moves.is_giving(gid) {
                    self.rare.saw("leader replaced while a shard went");
                }
                if core.machine().group().is_some_and(|group| !group.prepared().is_empty()) {
                    self.rare.saw("leader replaced with something prepared");
                }
            }
        } else {
            self.leads.remove(&node);
        }
        self.shards(node, core)
    }

    fn at_rest(&self, view: &View<'_, Node>) -> Result<(), String> {
        self.clients.workload.at_rest()?;
        self.traders.at_rest()?;
        if !self.admins.iter().all(Admin::is_done) {
            return Err("configurations are still being changed".into());
        }
        verdict::at_rest(view, self.maps.get(&self.newest.0))?;
        self.groups.values().try_for_each(|group| group.at_rest(view))
    }
}

impl System for Sharded {
    type Shape = Shape;

    fn world(shape: Shape, plan: Plan) -> World<Self> {
        let nodes = shape.nodes();
        World::new(Self::new(shape, &plan), &nodes, plan)
    }

    fn workload(&self) -> &Workload {
        &self.clients.workload
    }

    fn workload_mut(&mut self) -> &mut Workload {
        &mut self.clients.workload
    }

    fn on_calm(&mut self, now: Time) {
        self.struck(now, &Fault::Heal);
        self.post.still();
    }

    fn verify(world: &World<Self>) -> Rare {
        verdict::verify(world)
    }
}
