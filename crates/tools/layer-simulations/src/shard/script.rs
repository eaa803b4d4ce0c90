//! Helpers for scripted scenarios on the sharded store.
//!
//! Group 0 is the shardmaster. Replica `r` of group `g` is node `10 * g + r`.

use std::time::Duration;

use bytes::Bytes;
use history_checker::{Completion, Invocation, Operation};
use paxosrsm::{Codec, Service};
use protocol::{Gid, NodeId};
use shardmaster::{
    Change, Command, ConfigNum, Overview, Query, QueryResult, Response, Scheme, ShardId, ShardMap,
    ShardMaster,
};
use simulator::{Fault, lossy_plan, reliable_plan};

use super::{
    Params, ShardedStore,
    admin::{AdminRequest, join_change},
    node::Machine,
};
use crate::{
    Layer,
    scenarios::Setup,
    sim_cluster::{SimCluster, get, put},
};

/// How long a script waits for an operation or a migration.
const WAIT_TIMEOUT: Duration = Duration::from_secs(50);

/// The timeout of a call between nodes on lossy links.
const LOSSY_CALL_TIMEOUT: Duration = Duration::from_millis(20);
/// The timeout of a client's attempt on lossy links.
const LOSSY_CLIENT_TIMEOUT: Duration = Duration::from_millis(80);

/// One key for each of ten shards under `Scheme::FirstByte`.
pub const KEYS: [&str; 10] = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"];

pub type ShardedCluster = SimCluster<ShardedStore>;

impl ShardedCluster {
    /// Starts a cluster with ten shards whose groups have not joined yet. All links lose `loss` per
    /// mille of their messages.
    pub fn with_groups(groups: u32, replicas: u16, seed: u64, loss: u64) -> Self {
        let mut params = Params::new(groups, replicas, 10);
        params.workload.loss = loss;
        Self::with_params(params, seed)
    }

    /// Starts a cluster that shards keys by their first byte and has no scheduled faults.
    pub fn with_params(mut params: Params, seed: u64) -> Self {
        params.scheme = Scheme::FirstByte;
        let plan = lossy_plan(seed, params.workload.loss);
        Self::new(params, plan)
    }

    /// Starts a cluster whose groups have all joined and installed ten shards, round-robin.
    pub fn with_joined_groups(layer: Layer, groups: u32, seed: u64, loss: u64) -> Self {
        Self::joined(Params { layer, ..Params::new(groups, 3, 10) }, seed, loss)
    }

    /// Like [`with_joined_groups`](Self::with_joined_groups), for any parameters with ten shards.
    pub fn joined(mut params: Params, seed: u64, loss: u64) -> Self {
        let groups = params.groups;
        let mut plan = reliable_plan(seed);
        params.scheme = Scheme::FirstByte;
        params.workload.loss = loss;
        plan.profile.loss = loss;
        if loss > 0 {
            // A call takes under 1 ms and choosing a value takes two calls, so short timeouts
            // suffice.
            plan.profile.call_timeout = LOSSY_CALL_TIMEOUT;
            params.workload.timeout = LOSSY_CLIENT_TIMEOUT;
        }

        let mut cluster = Self::new(params, plan);
        cluster.join(&(1..=groups).collect::<Vec<_>>());

        // Scenarios need neighboring keys in different groups, however the shardmaster breaks ties.
        for (shard, gid) in (0..10).zip((1..=groups).cycle()) {
            if cluster.map().owner(ShardId(shard)) != Gid(gid) {
                cluster.move_shard(shard, gid);
            }
        }
        cluster.wait_until_installed();
        cluster
    }

    /// Adds `count` clients for single-key operations.
    pub fn add_clients(&mut self, count: usize) -> Vec<usize> {
        let store = &mut self.world.system;
        let mut callers = Vec::new();
        for _ in 0..count {
            let client = store.add_client(None);
            callers.push(store.add_caller(client));
        }
        callers
    }

    /// Adds `count` clients and uses them to set each of `KEYS` to its own name.
    pub fn populate(&mut self, count: usize) -> Vec<usize> {
        let clients = self.add_clients(count);
        self.execute_per_key(&clients, &keys(10), |key| put(key, key));
        clients
    }

    /// Executes the actions concurrently, and returns the completed operations in the same order.
    pub fn execute_all(&mut self, actions: Vec<(usize, Invocation)>) -> Vec<Operation> {
        let before = self.history().len();
        let clients: Vec<usize> = actions.iter().map(|(client, _)| *client).collect();
        for (client, action) in &actions {
            self.submit(*client, action.clone());
        }
        self.wait_until_idle(&clients, WAIT_TIMEOUT);

        let mut completed = self.history()[before..].to_vec();
        let position = |operation: &Operation| {
            actions.iter().position(|(_, action)| *action == operation.action)
        };
        completed.sort_by_key(position);
        assert!(completed.len() == actions.len(), "{} of {} ended", completed.len(), actions.len());
        completed
    }

    /// Executes one action per key, spread over `clients`, and asserts that all succeed.
    #[track_caller]
    pub fn execute_per_key(
        &mut self,
        clients: &[usize],
        keys: &[String],
        action: impl Fn(&str) -> Invocation,
    ) -> Vec<Operation> {
        let mut operations = Vec::new();
        for batch in keys.chunks(clients.len()) {
            let batch = clients.iter().zip(batch).map(|(client, key)| (*client, action(key)));
            let completed = self.execute_all(batch.collect());
            for operation in &completed {
                let is_ok = matches!(operation.outcome, Completion::Ok(_));
                assert!(is_ok, "an operation has failed: {operation}");
            }
            operations.extend(completed);
        }
        operations
    }

    /// Reads each key and asserts that it holds `value(key)`.
    #[track_caller]
    pub fn assert_values(
        &mut self,
        clients: &[usize],
        keys: &[String],
        value: impl Fn(&str) -> String,
    ) {
        for operation in self.execute_per_key(clients, keys, get) {
            let Invocation::Get { key } = &operation.action else { continue };
            let expected = value(&String::from_utf8_lossy(key)).into_bytes();
            let answer = history_checker::ReturnValue::Value(Some(expected));
            assert!(operation.outcome == Completion::Ok(answer), "a wrong value: {operation}");
        }
    }

    /// Queues a change at the first administrator without waiting for it.
    pub fn submit_change(&mut self, change: Change) {
        self.submit_admin(0, AdminRequest::Command(Command::Change(change)));
    }

    /// Queues a request at an administrator without waiting for it.
    pub fn submit_admin(&mut self, admin: usize, request: AdminRequest) {
        self.world.system.admins[admin].queue.push_back(request);
    }

    /// Waits until all administrators are idle.
    pub fn wait_for_admins(&mut self) {
        let is_idle =
            |cluster: &Self| cluster.world.system.admins.iter().all(super::Admin::is_idle);
        self.wait_until(WAIT_TIMEOUT, "the administrators to finish", is_idle);
    }

    /// Returns the reply to an administrator's latest request.
    pub fn admin_reply(&self, admin: usize) -> Option<&Bytes> {
        self.world.system.admins[admin].last_reply.as_ref()
    }

    /// Executes a shardmaster command through the first administrator.
    pub fn execute_admin(&mut self, command: Command) -> Response {
        self.submit_admin(0, AdminRequest::Command(command));
        self.wait_for_admins();
        let response = self.admin_reply(0).and_then(Response::decode);
        response.expect("a response from the shardmaster")
    }

    /// Queries the shardmaster through the first administrator.
    pub fn query_master(&mut self, query: Query) -> QueryResult {
        self.submit_admin(0, AdminRequest::Query(query));
        self.wait_for_admins();
        let reply = self.admin_reply(0).and_then(QueryResult::decode);
        reply.expect("a query result from the shardmaster")
    }

    /// Executes a change and returns the resulting configuration number. Moving a shard to its
    /// current owner is a no-op.
    pub fn change(&mut self, change: Change) -> ConfigNum {
        match self.execute_admin(Command::Change(change)) {
            Response::Changed(num) => num,
            Response::Refused(shardmaster::Refusal::AlreadyOwned(..)) => self.map().num,
            other => panic!("unexpected response to a change: {other:?}"),
        }
    }

    /// Adds groups without waiting for their shards.
    pub fn join(&mut self, gids: &[u32]) -> ConfigNum {
        let gids: Vec<Gid> = gids.iter().copied().map(Gid).collect();
        self.change(join_change(&self.world.system.params, &gids))
    }

    /// Removes groups. They must keep running until their shards have migrated.
    pub fn leave(&mut self, gids: &[u32]) -> ConfigNum {
        self.change(Change::Leave {
            gids: gids.iter().copied().map(Gid).collect(),
            allow_empty: true,
        })
    }

    /// Assigns a shard to a group without waiting for the migration.
    pub fn move_shard(&mut self, shard: u16, gid: u32) -> ConfigNum {
        self.change(Change::Move(ShardId(shard), Gid(gid)))
    }

    /// Removes groups and waits until they can be stopped safely.
    pub fn drain(&mut self, gids: &[u32]) -> Duration {
        self.leave(gids);
        self.wait_until_installed()
    }

    /// Waits until all groups have installed the latest configuration.
    pub fn wait_until_installed(&mut self) -> Duration {
        self.wait_until(WAIT_TIMEOUT, "the migrations to finish", Self::is_installed)
    }

    /// Returns whether all groups have installed the latest configuration.
    pub fn is_installed(&self) -> bool {
        self.overview().is_some_and(|overview| overview.is_installed(overview.map.num))
    }

    /// Returns the overview from the most up-to-date shardmaster replica.
    pub fn overview(&self) -> Option<Overview> {
        match self.inspect_master(|master| master.query(Query::Overview))? {
            QueryResult::Overview(overview) => Some(overview),
            _ => None,
        }
    }

    fn inspect_master<T>(&self, inspect: impl FnOnce(&ShardMaster) -> T) -> Option<T> {
        let view = self.world.view();
        let masters = view.cores().filter(|(_, core)| {
            core.machine::<Machine>().is_some_and(|machine| machine.master().is_some())
        });
        let (_, most_recent) = masters.max_by_key(|(_, core)| core.applied())?;
        most_recent.machine::<Machine>()?.master().map(inspect)
    }

    /// Returns the latest configuration.
    pub fn map(&self) -> ShardMap {
        self.inspect_master(|master| master.latest().clone()).unwrap_or_default()
    }

    /// Returns the group that owns `key` in the latest configuration.
    pub fn owner(&self, key: &str) -> u32 {
        let map = self.map();
        map.owner(map.shard_of(key.as_bytes())).0
    }

    /// Injects a link fault that also affects migrators and other clients that run on nodes.
    pub fn inject_link_fault(&mut self, fault: Fault) {
        let now = self.world.now();
        self.world.system.hosts.faults.push((now, fault.clone()));
        self.inject(fault);
    }

    /// Cuts the power of all replicas of a group.
    pub fn stop_group(&mut self, gid: u32) {
        for node in self.world.system.params.members(Gid(gid)) {
            self.inject(Fault::Crash(node));
        }
    }

    /// Crashes all replicas of a group with their machines, so that clients get no answer at all.
    pub fn silence_group(&mut self, gid: u32) {
        self.stop_group(gid);
        self.world.system.silent_groups.insert(Gid(gid));
    }

    /// Restarts all replicas of a group.
    pub fn start_group(&mut self, gid: u32) {
        self.world.system.silent_groups.remove(&Gid(gid));
        for node in self.world.system.params.members(Gid(gid)) {
            self.inject(Fault::Restart(node));
        }
    }

    /// Returns every command that a group has applied, in the order of its log.
    pub fn applied_commands(&self, gid: u32) -> impl Iterator<Item = &Bytes> {
        self.world.system.groups[&Gid(gid)].checker.log.iter().flat_map(|entry| &entry.commands)
    }

    pub fn leader(&self, gid: u32) -> Option<NodeId> {
        self.world.system.groups[&Gid(gid)].leader(&self.world.view())
    }
}

/// Returns `count` keys that are spread evenly over ten shards, starting with `KEYS`.
pub fn keys(count: usize) -> Vec<String> {
    let more = (KEYS.len()..).map(|n| format!("{}.{n}", KEYS[n % KEYS.len()]));
    KEYS.map(str::to_owned).into_iter().chain(more).take(count).collect()
}

/// Sets up groups that have not joined yet. `loss` is the message loss rate, per mille.
pub fn unjoined_groups(groups: u32, loss: u64) -> Setup<ShardedCluster> {
    Box::new(move |seed| SimCluster::with_groups(groups, 3, seed, loss))
}

/// Sets up groups that have all joined and installed their shards.
pub fn serving_groups(layer: Layer, groups: u32, loss: u64) -> Setup<ShardedCluster> {
    Box::new(move |seed| SimCluster::with_joined_groups(layer, groups, seed, loss))
}

/// Sets up groups that have not joined yet, with reliable links and custom log compaction.
pub fn compacting_groups(
    groups: u32,
    snapshot_bytes: u64,
    trailing_slots: u64,
) -> Setup<ShardedCluster> {
    Box::new(move |seed| {
        let mut params = Params::new(groups, 3, 10);
        params.group.snapshot_bytes = snapshot_bytes;
        params.group.trailing_slots = trailing_slots;
        SimCluster::with_params(params, seed)
    })
}
