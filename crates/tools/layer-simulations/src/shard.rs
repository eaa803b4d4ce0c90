//! The simulated sharded store: a shardmaster, replica groups, migrators, clients and
//! administrators.
//!
//! [`Params::layer`] chooses the groups' state machine. Each layer above `shardkv` adds its clients
//! and invariants as an `Extension`: `transactions.rs` and `data_model.rs`.
//!
//! The clients and the background tasks are the async code that ships, which `process.rs` runs in virtual
//! time. The simulation around them uses callbacks: each timer and request carries the code to run when
//! it completes.

pub mod admin;
pub mod background;
pub mod clients;
#[cfg(feature = "datastore")]
mod data_model;
mod extension;
mod invariants;
mod limits;
pub mod memory;
pub mod network;
pub mod node;
pub mod params;
mod present;
mod process;
pub mod random_run;
pub mod script;
#[cfg(feature = "full")]
pub mod throughput;
#[cfg(feature = "txn2pc")]
mod transactions;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use group_simulation::{ReplicaGroup, consensus::CheckedPaxos};
use paxos::core::Paxos;
use paxosrsm::{
    MultiPaxos,
    consensus::Consensus,
    core::Replica,
    message::{Output, Reply, Request},
    sessions::Sessions,
};
use protocol::{Action, Gid, NodeId, Rng, Time};
use shardmaster::ShardMaster;
use simulator::{
    CheckResult, ClusterView, CodeProbes, Fault, FaultPlan, Hosts, LinkProfile, Record,
    SystemUnderTest, Timers, World, observation::Presenter,
};

use crate::{
    present::Groups,
    sim_cluster::{SimStore, StoreParams},
    workload::Workload,
};
use extension::Extension;
use node::{Machine, gid_of};

pub use admin::Admin;
pub use params::Params;
#[cfg(feature = "txn2pc")]
pub use transactions::script as txn_script;

/// The extensions of the layers above `shardkv`, the lowest first.
const EXTENSIONS: &[&dyn Extension] = &[
    #[cfg(feature = "txn2pc")]
    &transactions::Txn2pc,
    #[cfg(feature = "datastore")]
    &data_model::Datastore,
];

/// A Multi-Paxos replica of the shardmaster or of a group.
pub type Node = Replica<Paxos>;

type Io = simulator::Io<Node>;

/// The code to run when the result of a request arrives.
type Callback<T> = Box<dyn FnOnce(&mut ShardedStore, &mut Io, T)>;

/// The clients, background tasks and checkers of the store. The simulator owns the nodes.
pub struct ShardedStore {
    pub params: Params,
    pub probes: CodeProbes,
    rng: Rng,
    admins: Vec<Admin>,
    clients: Vec<clients::Client>,
    executor: process::Executor,
    /// The client of each caller. A caller runs one operation at a time; a client may have several.
    caller_clients: Vec<usize>,
    workload: Workload,
    /// The keys that are also written outside `workload`. The linearizability check skips them.
    shared_keys: BTreeSet<Bytes>,
    #[cfg(feature = "txn2pc")]
    pub txns: transactions::Transactions,
    #[cfg(feature = "datastore")]
    data_model: data_model::DataModel,
    /// While this is set, the invariants are not checked, because that takes most of a run's time.
    is_unchecked: bool,
    #[cfg(feature = "full")]
    measurement: Option<throughput::Measurement>,
    groups: BTreeMap<Gid, ReplicaGroup>,
    /// The background tasks of each running replica of a group.
    replicas: BTreeMap<NodeId, background::Background>,
    migration_checker: invariants::MigrationChecker,
    /// Every configuration that any shardmaster replica has created.
    maps: BTreeMap<shardkv::ConfigNum, shardmaster::ShardMap>,
    leaders: BTreeSet<NodeId>,
    memory: memory::Measurements,
    pending: network::PendingRequests,
    timers: Timers<Callback<()>>,
    link_profile: LinkProfile,
    fault_phase_end: Time,
    hosts: Hosts,
    /// The groups whose crashed replicas do not even refuse a connection.
    silent_groups: BTreeSet<Gid>,
    /// When the shardmaster's clock ticks next.
    next_tick: Time,
    /// When the next random configuration change is due.
    next_change: Time,
}

impl ShardedStore {
    pub fn new(params: Params, plan: &FaultPlan) -> Self {
        let mut groups = BTreeMap::new();
        for gid in (0..=params.groups).map(Gid) {
            let protocol = CheckedPaxos::boxed(&params.group);
            groups.insert(gid, ReplicaGroup::new(&params.group, params.members(gid), protocol));
        }

        let mut store = Self {
            probes: CodeProbes::default(),
            rng: Rng::new(plan.seed).fork(0xC1_1E_48),
            admins: Vec::new(),
            clients: Vec::new(),
            executor: process::Executor::new(),
            caller_clients: Vec::new(),
            workload: Workload::new(
                params.workload,
                params.workload.clients * params.callers_per_client,
                plan.fault_phase_end,
            ),
            shared_keys: BTreeSet::new(),
            #[cfg(feature = "txn2pc")]
            txns: Default::default(),
            #[cfg(feature = "datastore")]
            data_model: Default::default(),
            is_unchecked: false,
            #[cfg(feature = "full")]
            measurement: None,
            groups,
            replicas: BTreeMap::new(),
            migration_checker: Default::default(),
            maps: BTreeMap::new(),
            leaders: BTreeSet::new(),
            memory: Default::default(),
            pending: Default::default(),
            timers: Timers::new(0),
            link_profile: plan.profile.clone(),
            fault_phase_end: plan.fault_phase_end,
            hosts: Hosts::new(plan),
            silent_groups: BTreeSet::new(),
            next_tick: Time::ZERO,
            next_change: Time::ZERO,
            params,
        };

        store.add_admin();
        for _ in 0..store.params.workload.clients {
            let client = store.add_random_client();
            for _ in 0..store.params.callers_per_client {
                store.add_caller(client);
            }
        }
        store
    }

    /// Returns the extensions of the layers that this store has. `shardkv` is layer 0 and has none.
    fn extensions(&self) -> &'static [&'static dyn Extension] {
        &EXTENSIONS[..self.params.layer as usize]
    }

    /// Calls `callback` after `delay`.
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

    /// Returns the present replicas of a group, or of the shardmaster for `Gid::NONE`.
    fn members(&self, gid: Gid) -> Vec<NodeId> {
        self.groups[&gid].members.clone()
    }

    /// Returns the storage and the checkers of the group to which `node` belongs.
    fn group_mut(&mut self, node: NodeId) -> &mut ReplicaGroup {
        self.groups.get_mut(&gid_of(node)).expect("a known group")
    }

    /// Returns the size of a replica's newest snapshot.
    pub fn snapshot_bytes(&self, node: NodeId) -> u64 {
        let newest = self.groups[&gid_of(node)].snapshots.newest(node);
        newest.map_or(0, |(_, snapshot)| snapshot.len() as u64)
    }

    /// Rebuilds a node from its snapshot and durable records.
    fn recover_node(&self, node: NodeId, seed: u64, records: Vec<Record<Node>>) -> Node {
        let gid = gid_of(node);
        let empty = if gid == Gid::NONE {
            let master = ShardMaster::new(self.params.scheme, self.params.shards);
            Machine::Master(Box::new(Sessions::new(master)))
        } else {
            Machine::new_group(self.params.layer, gid, &self.params.limits)
        };
        self.groups[&gid].recover(node, seed, records, empty)
    }

    /// Starts the random clients of all layers, and the work that repeats throughout the run.
    fn start(&mut self, io: &mut Io) {
        for caller in self.workload.random_clients.clone() {
            self.schedule_within(io, Duration::from_millis(50), move |store, io| {
                store.begin_operation(io, caller);
            });
        }
        for extension in self.extensions() {
            extension.start(self, io);
        }

        self.poll(io);
        self.measure_space(io);
    }

    /// Hits the probes for what `core` has found unfinished when it replaced another leader.
    fn probe_new_leader(&mut self, gid: Gid, core: &Node) {
        if self.migration_checker.is_receiving(gid) {
            self.probes.hit("leader replaced while receiving a shard");
        }
        if self.migration_checker.is_sending(gid) {
            self.probes.hit("leader replaced while sending a shard");
        }
        for extension in self.extensions() {
            extension.on_new_leader(self, core);
        }
    }

    /// Checks the migration invariants at a group's replica, or records a shardmaster's new
    /// configurations.
    fn check_migration(&mut self, node: NodeId, core: &Node) -> CheckResult {
        let Some(machine) = core.machine::<Machine>() else { return Ok(()) };
        match machine {
            Machine::Master(master) => {
                self.record_new_maps(master.service());
                Ok(())
            }
            Machine::Group { group, .. } => {
                let gid = gid_of(node);
                self.migration_checker.check_transfers(gid, group.transfers())?;

                let map = self.maps.get(&group.map().num);
                self.migration_checker.check(gid, core.applied(), &**group, map, &mut self.probes)
            }
        }
    }

    /// Records the configurations that `master` is the first replica to have created.
    fn record_new_maps(&mut self, master: &ShardMaster) {
        let first_new = self.maps.keys().next_back().map_or(0, |num| num.0 + 1);
        for num in (first_new..=master.latest().num.0).map(shardkv::ConfigNum) {
            if let Some(map) = master.map(num) {
                self.maps.insert(num, map.clone());
            }
        }
    }
}

impl SystemUnderTest for ShardedStore {
    type Core = Node;

    fn recover(&mut self, node: NodeId, seed: u64, records: Vec<Record<Node>>) -> Node {
        self.hosts.on_start(node, &mut self.probes);
        self.hosts.end_pause(node, self.now());
        self.leaders.remove(&node);

        let core = self.recover_node(node, seed, records);
        if let Some(group) = core.machine().and_then(Machine::group)
            && group.owned().any(|(_, owned)| !owned.phase.is_serving() && !owned.table.is_empty())
        {
            self.probes.hit("snapshot restored with a partially received shard");
        }

        self.group_mut(node).on_start(node, &core);
        if gid_of(node) != Gid::NONE {
            self.start_background_tasks(node);
        }
        core
    }

    fn size(&self, payload: simulator::Payload<'_, Node>) -> u64 {
        payload.encoded_size()
    }

    fn may_duplicate(&self, request: &Request<paxos::core::Request>) -> bool {
        !matches!(request, Request::Client(forwarded) if forwarded.is_command)
    }

    fn call_timeout(&self, request: &Request<paxos::core::Request>) -> Option<Duration> {
        Some(paxosrsm::server::call_timeout::<MultiPaxos>(request))
    }

    fn describe(&self, _: NodeId, core: &Node) -> String {
        let status = Consensus::status(core.consensus());
        let applied = core.applied().0;
        let details = core.machine().map(describe_machine).unwrap_or_default();
        format!("{} in term {}, applied {applied}{details}", status.role, status.term)
    }

    fn pending_work(&self, _: Time) -> Vec<String> {
        let mut pending = self.workload.describe_pending();
        for extension in self.extensions() {
            pending.extend(extension.pending_work(self));
        }
        pending
    }

    fn on_output(&mut self, node: NodeId, output: Output, io: &mut Io) {
        self.measure_new_replica(io, node);
        if let Output::Notification(notification) = &output {
            for extension in self.extensions() {
                extension.on_notification(self, node, notification);
            }
            self.run_processes(io);
        }
        if let Output::Membership { membership, addresses } = &output
            && let Some(background) = self.replicas.get_mut(&node)
        {
            background.members = paxosrsm::Members::new(membership, addresses);
        }

        let group = self.groups.get_mut(&gid_of(node)).expect("a known group");
        group.on_output(node, output, &self.hosts, &mut self.probes, io);
    }

    fn on_reply(&mut self, request_id: u64, reply: Reply<paxos::core::Reply>, io: &mut Io) {
        self.deliver_reply(io, request_id, reply);
    }

    fn on_timer(&mut self, token: u64, io: &mut Io) {
        if token == 0 {
            // The simulator fires timer 0 once, when the run starts.
            self.start(io);
        } else if let Some(callback) = self.timers.pending.remove(&token) {
            callback(self, io, ());
        } else {
            // The timer belongs to the snapshot worker of one group. The other groups ignore it.
            for group in self.groups.values_mut() {
                group.on_timer::<Machine>(token, &self.hosts, &mut self.probes, io);
            }
        }

        self.run_processes(io);
    }

    fn on_crash(&mut self, node: NodeId) {
        self.hosts.down.insert(node);
        self.memory.replicas.remove(&node);
        if let Some(background) = self.replicas.remove(&node) {
            // The requests that the background tasks have already sent still arrive.
            self.kill_client(background.client, |_| false);
        }
    }

    fn check_action(
        &mut self,
        node: NodeId,
        action: &Action<Node>,
        durable: &[Record<Node>],
    ) -> CheckResult {
        if self.is_unchecked {
            return Ok(());
        }
        let group = self.groups.get_mut(&gid_of(node)).expect("a known group");
        group.check_action(node, action, durable, &mut self.probes)
    }

    fn check_invariants(&mut self, node: NodeId, view: &ClusterView<'_, Node>) -> CheckResult {
        let Some(core) = view.core(node) else { return Ok(()) };

        // The background tasks ask who leads, so even an unchecked run must track the leaders.
        let is_leader = core.consensus().is_leader();
        if is_leader {
            self.leaders.insert(node);
        } else {
            self.leaders.remove(&node);
        }
        if self.is_unchecked {
            return Ok(());
        }

        let gid = gid_of(node);
        let group = self.groups.get_mut(&gid).expect("a known group");
        let deposed = group.check(node, view, &mut self.probes)?;
        if is_leader && deposed.is_some_and(|old| old != node) {
            self.probe_new_leader(gid, core);
        }

        self.check_migration(node, core)?;
        self.check_memory(node, core)?;
        for extension in self.extensions() {
            extension.check(self, node, core)?;
        }
        Ok(())
    }

    fn check_quiescent(&self, view: &ClusterView<'_, Node>) -> CheckResult {
        self.workload.check_quiescent()?;

        let must_join = self.params.change_interval.is_some() && !self.absent_groups().is_empty();
        if must_join || !self.admins.iter().all(Admin::is_idle) {
            return Err("configurations are still being changed".into());
        }
        invariants::check_quiescent(view, self.maps.values().next_back())?;

        for group in self.groups.values() {
            group.check_quiescent::<Machine>(view)?;
        }
        for extension in self.extensions() {
            extension.check_quiescent(self, view)?;
        }
        Ok(())
    }
}

/// Describes the configuration of a replica, and in a group also its shards.
fn describe_machine(machine: &Machine) -> String {
    let group = match machine {
        Machine::Master(master) => return format!("; {}", master.service().latest().num),
        Machine::Group { group, .. } => group,
    };

    let owned: Vec<String> =
        group.owned().map(|(shard, owned)| format!("{} {:?}", shard.0, owned.phase)).collect();
    let former: Vec<String> = group
        .former()
        .map(|(shard, former)| format!("{} at {}: {:?}", shard.0, former.config.0, former.fate))
        .collect();
    format!("; {}: {owned:?}, former {former:?}", group.map().num)
}

impl StoreParams for Params {
    type Store = ShardedStore;

    fn nodes(&self) -> Vec<NodeId> {
        Self::nodes(self)
    }

    fn store(&self, plan: &FaultPlan) -> ShardedStore {
        ShardedStore::new(self.clone(), plan)
    }

    fn presenter(&self) -> Option<Box<dyn Presenter<Self::Store>>> {
        Some(Box::new(Groups::WithoutPaxos))
    }
}

impl SimStore for ShardedStore {
    fn workload(&self) -> &Workload {
        &self.workload
    }

    fn workload_mut(&mut self) -> &mut Workload {
        &mut self.workload
    }

    fn on_heal_all(&mut self, now: Time) {
        self.hosts.faults.push((now, Fault::Heal));
        self.params.workload.loss = 0;
        self.link_profile.duplication = 0;
        self.link_profile.stragglers = 0;
    }

    fn on_submit(&mut self, client: usize, io: &mut Io) {
        self.begin_operation(io, client);
        self.run_processes(io);
    }

    fn verify(world: &World<Self>) -> CodeProbes {
        invariants::verify(world)
    }
}
