//! A sharded store, its shardmaster, their disks, movers, clients and administrator, as a subject of the
//! simulator.
//!
//! Everything outside the nodes runs on callbacks: a timer or a request carries the code that
//! continues when it ends.

pub mod admin;
mod clerks;
mod clients;
pub mod day;
mod going;
pub mod market;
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

use paxos::Paxos;
use paxosrsm::{Replica, Sessions};
use protocol::{Gid, NodeId, Rng, Time};
use shardkv::Group;
use shardmaster::Master;
use sim::{Checked, Climate, Plan, world::Record};

pub use admin::Admin;
pub use shape::Shape;

use crate::{
    group::ReplicaGroup,
    hosts::{Hosts, Timers},
    rare::Rare,
    workload::Workload,
};
use tower::{Machine, Witnessed, gid_of};

/// One node: a shardmaster or a group, replicated over Multi-Paxos.
pub type Node = Replica<Paxos, Machine>;

type Io = sim::Io<Node>;

/// Continues with the result of a request.
type Callback<T> = Box<dyn FnOnce(&mut Sharded, &mut Io, T)>;

/// The store and everything around it.
pub struct Sharded {
    pub shape: Shape,
    pub rare: Rare,
    rng: Rng,
    admins: Vec<Admin>,
    clients: Vec<clerks::Client>,
    /// The clients that take a new id before theirs expires.
    renewing: Vec<usize>,
    /// The client of each lane.
    lanes: Vec<usize>,
    workload: Workload,
    traders: traders::Traders,
    orders: market::Orders,
    groups: BTreeMap<Gid, ReplicaGroup>,
    tasks: BTreeMap<NodeId, going::Tasks>,
    moves: watch::Moves,
    /// Every map that the shardmaster made, as its furthest replica knows them.
    maps: BTreeMap<shardkv::ConfigNum, shardmaster::ShardMap>,
    leads: BTreeSet<NodeId>,
    post: post::Post,
    timers: Timers<Callback<()>>,
    climate: Climate,
    storm_until: Time,
    hosts: Hosts,
    next_tick: Time,
    next_change: Time,
}

impl Sharded {
    /// A store of this shape on the day of `plan`.
    pub fn new(shape: Shape, plan: &Plan) -> Self {
        let group = |gid| (Gid(gid), ReplicaGroup::new(&shape.group, shape.members(Gid(gid))));
        let mut store = Self {
            rare: Rare::default(),
            rng: Rng::new(plan.seed).fork(0xC1_1E_48),
            admins: Vec::new(),
            clients: Vec::new(),
            renewing: Vec::new(),
            lanes: Vec::new(),
            workload: Workload::new(shape.load, shape.load.clients * shape.lanes, plan.storm_until),
            traders: Default::default(),
            orders: Default::default(),
            groups: (0..=shape.groups).map(group).collect(),
            tasks: BTreeMap::new(),
            moves: Default::default(),
            maps: BTreeMap::new(),
            leads: BTreeSet::new(),
            post: Default::default(),
            timers: Timers::new(0),
            climate: plan.climate.clone(),
            storm_until: plan.storm_until,
            hosts: Hosts::new(plan),
            next_tick: Time::ZERO,
            next_change: Time::ZERO,
            shape,
        };
        store.hire();
        for _ in 0..store.shape.load.clients {
            let client = store.add_client(None);
            store.renewing.extend((!store.rng.chance(store.shape.sleepy)).then_some(client));
            for _ in 0..store.shape.lanes {
                store.add_lane(client);
            }
        }
        store
    }

    fn after(
        &mut self,
        io: &mut Io,
        delay: Duration,
        act: impl FnOnce(&mut Self, &mut Io) + 'static,
    ) {
        self.timers.set(io, delay, Box::new(|store, io, ()| act(store, io)));
    }

    /// Calls `act` after a random delay of at most `limit`.
    fn within(
        &mut self,
        io: &mut Io,
        limit: Duration,
        act: impl FnOnce(&mut Self, &mut Io) + 'static,
    ) {
        let delay = io.rng.between(Duration::from_micros(1), limit);
        self.after(io, delay, act);
    }

    /// The size of a replica's newest image, in bytes.
    pub fn image_bytes(&self, node: NodeId) -> u64 {
        let newest = self.groups[&gid_of(node)].disks.newest(node);
        newest.map_or(0, |(_, image)| image.len() as u64)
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

    /// Looks at a shard's way after a replica has applied something.
    fn shards(&mut self, node: NodeId, core: &Node) -> Checked {
        let (gid, upto) = (gid_of(node), core.applied());
        if let Some(master) = core.machine().master() {
            let known = self.maps.keys().next_back().map_or(0, |num| num.0 + 1);
            let new = (known..=master.newest().num.0).map(shardkv::ConfigNum);
            self.maps.extend(new.filter_map(|num| Some((num, master.map(num)?.clone()))));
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
