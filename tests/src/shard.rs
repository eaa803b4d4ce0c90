//! A sharded store, its shardmaster, their disks, movers, clients and administrator, as a subject of the
//! simulator.

pub mod admin;
pub mod clients;
pub mod day;
mod deals;
mod errands;
mod going;
pub mod market;
pub mod orders;
mod post;
pub mod scene;
pub mod shape;
mod subject;
pub mod tower;
pub mod traders;
mod verdict;
mod watch;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use paxos::Paxos;
use paxosrsm::{Clerk, Coded, Replica, Sessions, clerk::Heard};
use protocol::{Gid, NodeId, Time};
use shardkv::{Group, mover::Mover};
use shardmaster::{Master, Question};
use sim::{Fault, Io, Plan, world::Record};

pub use admin::Admin;
pub use clients::Clients;
pub use orders::Orders;
pub use shape::Shape;
pub use traders::Traders;

use crate::{
    group::ReplicaGroup,
    hosts::{Hosts, Timers},
    rare::Rare,
};
use clients::{Around, Want};
use deals::Deals;
use errands::{Errands, Purpose, Way};
use post::{Letter, Post};
use tower::{Machine, Witnessed, bare, gid_of};
use watch::Moves;

/// One node: a shardmaster or a group, replicated over Multi-Paxos.
pub type Node = Replica<Paxos, Machine>;

/// Something that is going to happen outside the nodes.
#[derive(Debug)]
pub(crate) enum Alarm {
    /// A client may begin something.
    Begin(usize),
    /// A letter arrives.
    Deliver(u64, Letter),
    /// A letter has come to its end.
    Back(u64, Heard),
    Pulse,
    /// A client may begin a transaction.
    Trade(usize),
    /// It dies if it is still at this one.
    Die(usize, u64),
}

type Alarms = Timers<Alarm>;

/// The store and everything around it.
#[derive(Debug)]
pub struct Sharded {
    /// What kind of day it is.
    pub shape: Shape,
    seed: u64,
    /// Who asks.
    pub clients: Clients,
    /// Who changes configurations.
    pub admins: Vec<Admin>,
    /// What hardly ever happens.
    pub rare: Rare,
    /// Who has transactions of his own.
    pub traders: Traders,
    /// Transactions that a script wants.
    pub deals_ordered: Orders,
    deals: Deals,
    wardens: BTreeMap<NodeId, u64>,
    groups: BTreeMap<Gid, ReplicaGroup>,
    movers: BTreeMap<NodeId, Mover>,
    moves: Moves,
    /// Every map that the shardmaster made, as its furthest replica knows them.
    maps: BTreeMap<shardkv::ConfigNum, shardmaster::ShardMap>,
    newest: (shardkv::ConfigNum, paxosrsm::Index),
    leads: BTreeSet<NodeId>,
    errands: Errands,
    post: Post,
    alarms: Alarms,
    storm_until: Time,
    hosts: Hosts,
    next_tick: Time,
}

impl Sharded {
    /// A store of this shape on the day of `plan`.
    pub fn new(shape: Shape, plan: &Plan) -> Self {
        let group = |gid| (Gid(gid), ReplicaGroup::new(&shape.group, shape.members(Gid(gid))));
        let mut deals = Deals::default();
        Self {
            traders: Traders::new(&shape, plan.seed, plan.storm_until, &mut deals),
            deals_ordered: Orders::default(),
            deals,
            wardens: BTreeMap::new(),
            clients: Clients::new(&shape, plan.seed, plan.storm_until),
            admins: vec![Admin::new(&shape, plan.seed, plan.storm_until)],
            rare: Rare::default(),
            groups: (0..=shape.groups).map(group).collect(),
            movers: BTreeMap::new(),
            moves: Moves::default(),
            maps: BTreeMap::new(),
            newest: Default::default(),
            leads: BTreeSet::new(),
            errands: Errands::default(),
            post: Post::new(shape.load.loss, shape.load.patience, plan),
            alarms: Timers::new(0),
            storm_until: plan.storm_until,
            hosts: Hosts::new(plan),
            next_tick: Time::ZERO,
            seed: plan.seed,
            shape,
        }
    }

    /// One more administrator, who does what a script orders.
    pub fn hire(&mut self) -> usize {
        let number = self.admins.len();
        self.admins.push(Admin::idle(&self.shape, self.seed ^ (number as u64 + 1)));
        number
    }

    /// The size of a replica's newest image, in bytes.
    pub fn image_bytes(&self, node: NodeId) -> u64 {
        let newest = self.groups[&gid_of(node)].disks.newest(node);
        newest.map_or(0, |(_, image)| image.len() as u64)
    }

    /// Something happens to the world that letters must know of as well.
    pub fn struck(&mut self, now: Time, fault: &Fault) {
        self.hosts.faults.push((now, fault.clone()));
        self.post.struck(now, fault);
    }

    /// A node's next life, from its disk.
    fn born(&self, node: NodeId, seed: u64, records: Vec<Record<Node>>) -> Node {
        let gid = gid_of(node);
        let empty = if gid.is_some() {
            Machine::Group(Box::new(Witnessed::new(Group::new(gid))))
        } else {
            let master = Master::new(self.shape.scheme, self.shape.shards);
            Machine::Master(Box::new(Sessions::new(master)))
        };
        self.groups[&gid].recover(node, seed, records, empty)
    }

    fn with_clients(&mut self, io: &mut Io<Node>, act: impl FnOnce(&mut Clients, &mut Around<'_>)) {
        let mut around = Around {
            io,
            alarms: &mut self.alarms,
            post: &mut self.post,
            rare: &mut self.rare,
            wants: Vec::new(),
        };
        act(&mut self.clients, &mut around);
        let wants = around.wants;
        self.satisfy(io, wants);
    }

    fn with_traders(
        &mut self,
        io: &mut Io<Node>,
        act: impl FnOnce(&mut Traders, &mut Deals, &mut Around<'_>),
    ) {
        let mut around = Around {
            io,
            alarms: &mut self.alarms,
            post: &mut self.post,
            rare: &mut self.rare,
            wants: Vec::new(),
        };
        act(&mut self.traders, &mut self.deals, &mut around);
        let mut ended = self.deals.ended();
        while let Some(one) = ended.pop() {
            self.deals_ordered.ended(around.io.now, &one);
            self.traders.ended(one, &mut self.deals, &mut around);
            ended.extend(self.deals.ended());
        }
        let wants = around.wants;
        self.satisfy(io, wants);
    }

    /// One more client with transactions, that does what a script orders.
    pub fn trader(&mut self, from: Option<NodeId>) -> u64 {
        self.deals.hire(self.seed ^ 0xDEA1, from)
    }

    /// Transactions that were brought to their end by those who live beside the replicas now.
    pub fn resolved(&self) -> u64 {
        self.wardens.values().map(|warden| self.deals.resolved(*warden)).sum()
    }

    /// A client with transactions dies. What it has sent arrives all the same.
    pub fn bury(&mut self, trader: u64) {
        self.bury_with(trader, |_| false);
    }

    /// A client with transactions dies, and of the letters that are on their way some with it. They are
    /// counted from 0, in the order in which they were sent. How many got lost.
    pub fn bury_with(&mut self, trader: u64, lost: impl Fn(usize) -> bool) -> usize {
        self.deals.dismiss(trader);
        let open: Vec<u64> = self.post.of(trader).collect();
        let before = self.alarms.set.len();
        self.alarms.set.retain(|_, alarm| {
            let Alarm::Deliver(number, _) = alarm else { return true };
            !open.iter().position(|it| it == number).is_some_and(&lost)
        });
        before - self.alarms.set.len()
    }

    fn satisfy(&mut self, io: &mut Io<Node>, wants: Vec<Want>) {
        for want in wants {
            let map = || (Way::Ask, Question::Map(None).to_bytes());
            let name = || (Way::Plain, bare(shardmaster::Command::Register));
            let (purpose, way, after) = match want {
                Want::Map(client, pause) => (Purpose::Map(client), map(), pause),
                Want::DealerMap(agent, pause) => (Purpose::DealerMap(agent), map(), pause),
                Want::Name(client) => (Purpose::Name(client), name(), Duration::ZERO),
                Want::DealerName(agent) => (Purpose::DealerName(agent), name(), Duration::ZERO),
            };
            self.ask_master(io, (purpose, None), way, after);
        }
    }

    fn ask_master(
        &mut self,
        io: &mut Io<Node>,
        who: (Purpose, Option<NodeId>),
        way: (Way, Bytes),
        after: Duration,
    ) {
        let clerk = Clerk::new(self.shape.members(Gid::NONE), io.rng.next_u64());
        let ways = (io, &mut self.alarms, &mut self.post);
        self.errands.begin(ways, who, clerk, way, (after, going::PATIENCE));
    }

    /// Looks at a shard's way after a replica has applied something.
    fn shards(&mut self, node: NodeId, core: &Node) -> Result<(), String> {
        let (gid, upto) = (gid_of(node), core.applied());
        if let Some(master) = core.machine().master() {
            if upto > self.newest.1 {
                self.newest = (master.newest().num, upto);
                let newest = master.newest();
                for num in (master.oldest().0..=newest.num.0).rev().map(shardkv::ConfigNum) {
                    let Some(map) = master.map(num) else { break };
                    if self.maps.insert(num, map.clone()).is_some() {
                        break;
                    }
                }
            }
            return Ok(());
        }
        let (Some(group), Some(seen)) = (core.machine().group(), core.machine().witnessed()) else {
            return Ok(());
        };
        self.moves.compare(gid, seen)?;
        let map = self.maps.get(&group.map().num);
        self.moves.look(gid, upto, group, map, &mut self.rare)
    }
}
