//! The simulated sharded store: a shardmaster, replica groups, migrators, clients and
//! administrators.
//!
//! Everything outside the nodes runs on callbacks: each timer and request carries the code to run
//! when it completes.

pub mod admin;
mod background;
mod clerks;
mod clients;
pub mod fault_plan;
mod invariants;
mod network;
pub mod node;
pub mod params;
pub mod script;
mod subject;
pub mod txn_script;
pub mod txn_workload;
mod verdict;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use paxos::Paxos;
use paxosrsm::{Replica, Sessions};
use protocol::{Gid, NodeId, Rng, Time};
use shardkv::Group;
use shardmaster::ShardMaster;
use sim::{CheckResult, FaultPlan, LinkProfile, world::Record};

pub use admin::Admin;
pub use params::Params;

use crate::{
    code_probes::CodeProbes,
    group::ReplicaGroup,
    hosts::{Hosts, Timers},
    workload::Workload,
};
use node::{Machine, ObservedGroup, gid_of};

/// A Multi-Paxos replica of the shardmaster or of a group.
pub type Node = Replica<Paxos, Machine>;

type Io = sim::Io<Node>;

/// Continues with the result of a request.
type Callback<T> = Box<dyn FnOnce(&mut ShardedStore, &mut Io, T)>;

/// The clients, background tasks and checkers of the store. The simulator owns the nodes.
pub struct ShardedStore {
    pub params: Params,
    pub probes: CodeProbes,
    rng: Rng,
    admins: Vec<Admin>,
    clients: Vec<clerks::Client>,
    /// The clients that register a new id before the old one expires.
    renewing_clients: Vec<usize>,
    /// The client that runs each stream of sequential operations.
    stream_clients: Vec<usize>,
    workload: Workload,
    txn_workload: txn_workload::TxnWorkload,
    scripted_txns: txn_script::ScriptedTxns,
    groups: BTreeMap<Gid, ReplicaGroup>,
    tasks: BTreeMap<NodeId, background::BackgroundTasks>,
    migration_checker: invariants::MigrationChecker,
    /// Every configuration that any shardmaster replica has created.
    maps: BTreeMap<shardkv::ConfigNum, shardmaster::ShardMap>,
    leaders: BTreeSet<NodeId>,
    pending: network::PendingRequests,
    timers: Timers<Callback<()>>,
    link_profile: LinkProfile,
    fault_phase_end: Time,
    hosts: Hosts,
    next_tick: Time,
    next_change: Time,
}

impl ShardedStore {
    pub fn new(params: Params, plan: &FaultPlan) -> Self {
        let group = |gid| (Gid(gid), ReplicaGroup::new(&params.group, params.members(Gid(gid))));
        let mut store = Self {
            probes: CodeProbes::default(),
            rng: Rng::new(plan.seed).fork(0xC1_1E_48),
            admins: Vec::new(),
            clients: Vec::new(),
            renewing_clients: Vec::new(),
            stream_clients: Vec::new(),
            workload: Workload::new(
                params.load,
                params.load.clients * params.streams_per_client,
                plan.fault_phase_end,
            ),
            txn_workload: Default::default(),
            scripted_txns: Default::default(),
            groups: (0..=params.groups).map(group).collect(),
            tasks: BTreeMap::new(),
            migration_checker: Default::default(),
            maps: BTreeMap::new(),
            leaders: BTreeSet::new(),
            pending: Default::default(),
            timers: Timers::new(0),
            link_profile: plan.profile.clone(),
            fault_phase_end: plan.fault_phase_end,
            hosts: Hosts::new(plan),
            next_tick: Time::ZERO,
            next_change: Time::ZERO,
            params,
        };
        store.add_admin();
        for _ in 0..store.params.load.clients {
            let client = store.add_client(None);
            store
                .renewing_clients
                .extend((!store.rng.chance(store.params.expiring_client_rate)).then_some(client));
            for _ in 0..store.params.streams_per_client {
                store.add_stream(client);
            }
        }
        store
    }

    fn schedule(
        &mut self,
        io: &mut Io,
        delay: Duration,
        callback: impl FnOnce(&mut Self, &mut Io) + 'static,
    ) {
        self.timers.schedule(io, delay, Box::new(|store, io, ()| callback(store, io)));
    }

    /// Calls `callback` after a random delay of at most `max_delay`.
    fn schedule_within(
        &mut self,
        io: &mut Io,
        max_delay: Duration,
        callback: impl FnOnce(&mut Self, &mut Io) + 'static,
    ) {
        let delay = io.rng.between(Duration::from_micros(1), max_delay);
        self.schedule(io, delay, callback);
    }

    /// Returns the size of a replica's newest snapshot.
    pub fn snapshot_bytes(&self, node: NodeId) -> u64 {
        let newest = self.groups[&gid_of(node)].snapshots.newest(node);
        newest.map_or(0, |(_, snapshot)| snapshot.len() as u64)
    }

    /// Rebuilds a node from its snapshot and durable records.
    fn recover_node(&self, node: NodeId, seed: u64, records: Vec<Record<Node>>) -> Node {
        let gid = gid_of(node);
        let empty = if gid.is_some() {
            Machine::Group(Box::new(ObservedGroup::new(Group::new(gid))))
        } else {
            let master = ShardMaster::new(self.params.scheme, self.params.shards);
            Machine::Master(Box::new(Sessions::new(master)))
        };
        self.groups[&gid].recover(node, seed, records, empty)
    }

    /// Checks the migration invariants at a group's replica, or records a shardmaster's new
    /// configurations.
    fn check_migration(&mut self, node: NodeId, core: &Node) -> CheckResult {
        let (gid, upto) = (gid_of(node), core.applied());
        if let Some(master) = core.machine().master() {
            let first_new = self.maps.keys().next_back().map_or(0, |num| num.0 + 1);
            let new = (first_new..=master.latest().num.0).map(shardkv::ConfigNum);
            self.maps.extend(new.filter_map(|num| Some((num, master.map(num)?.clone()))));
            return Ok(());
        }
        let (Some(group), Some(observed)) = (core.machine().group(), core.machine().observed())
        else {
            return Ok(());
        };
        self.migration_checker.check_transfers(gid, observed)?;
        let map = self.maps.get(&group.map().num);
        self.migration_checker.check(gid, upto, group, map, &mut self.probes)
    }
}
