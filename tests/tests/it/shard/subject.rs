//! How the simulator sees a sharded store.

use std::time::Duration;

use paxosrsm::{
    Agreement, Coded,
    message::{Output, Reply},
};
use protocol::{NodeId, Time, Word};
use shardkv::{admission::Stuck, mover::Mover};
use sim::{Checked, Fault, Io, Plan, Subject, View, World, world::Record};
use txn2pc::Warden;

use super::{Admin, Node, Shape, Sharded, going::Tasks, tower::gid_of, verdict};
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
            let client = self.add_client(Some(node));
            let (mover, warden) = (Mover::new(gid), Warden::new(gid));
            self.tasks.insert(node, Tasks { mover, warden, client });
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
        let mut waits = self.workload.waits();
        waits.extend(self.traders.open.iter().map(|open| format!("transaction {open:?}")));
        waits
    }

    fn output(&mut self, node: NodeId, output: Output, io: &mut Io<Node>) {
        if let Output::Notice(notice) = &output {
            let stuck = Stuck::decode(notice).expect("a stuck transaction");
            self.run_warden(io, node, |warden, sort| warden.stuck(stuck, sort));
        }
        let group = self.groups.get_mut(&gid_of(node)).expect("a known group");
        group.on_output(node, output, &self.hosts, &mut self.rare, io);
    }

    fn answer(&mut self, ticket: u64, reply: Reply<paxos::Reply>, io: &mut Io<Node>) {
        self.on_reply(io, ticket, reply);
    }

    fn tick(&mut self, token: u64, io: &mut Io<Node>) {
        if token == 0 {
            for lane in self.workload.random.clone() {
                self.within(io, Duration::from_millis(50), move |store, io| store.begin(io, lane));
            }
            for _ in 0..self.shape.traders {
                let client = self.add_client(None);
                self.trade_soon(io, client, None);
            }
            return self.pulse(io);
        }
        match self.timers.set.remove(&token) {
            Some(act) => act(self, io, ()),
            None => {
                for group in self.groups.values_mut() {
                    group.on_timer(token, &self.hosts, &mut self.rare, io);
                }
            }
        }
    }

    fn crashed(&mut self, node: NodeId) {
        self.hosts.down.insert(node);
        if let Some(tasks) = self.tasks.remove(&node) {
            self.kill(tasks.client, |_| false);
        }
    }

    fn witness(&mut self, node: NodeId, word: &Word<Node>, durable: &[Record<Node>]) -> Checked {
        let group = self.groups.get_mut(&gid_of(node)).expect("a known group");
        group.witness(node, word, durable, &self.hosts, &mut self.rare)
    }

    fn check(&mut self, node: NodeId, view: &View<'_, Node>) -> Checked {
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

    fn at_rest(&self, view: &View<'_, Node>) -> Checked {
        self.workload.at_rest()?;
        if self.traders.done < self.shape.traders {
            return Err("transactions are still under way".into());
        }
        let must_join = self.shape.changes.is_some() && !self.absent().is_empty();
        if must_join || !self.admins.iter().all(Admin::is_done) {
            return Err("configurations are still being changed".into());
        }
        verdict::at_rest(view, self.maps.values().next_back())?;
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
        &self.workload
    }

    fn workload_mut(&mut self) -> &mut Workload {
        &mut self.workload
    }

    fn on_calm(&mut self, now: Time) {
        self.hosts.faults.push((now, Fault::Heal));
        (self.shape.load.loss, self.climate.duplication, self.climate.stragglers) = (0, 0, 0);
    }

    fn verify(world: &World<Self>) -> Rare {
        verdict::verify(world)
    }
}
