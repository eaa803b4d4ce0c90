//! A sharded store with a script: who asks what, which groups come and go, who is killed.

use std::time::Duration;

use bytes::Bytes;
use histcheck::{Action, Operation, Outcome};
use paxosrsm::{Codec, StateMachine};
use protocol::{Gid, NodeId};
use shardmaster::{
    Change, Command, ConfigNum, Overview, Query, QueryResult, Response, Scheme, ShardId, ShardMap,
    ShardMaster,
};
use sim::Fault;

use super::{
    Params, ShardedStore,
    admin::{AdminRequest, join_change},
};
use crate::sim_cluster::{SimCluster, get, lossy_plan, put};

/// How long anybody in a script waits for something that must happen.
const WAIT_TIMEOUT: Duration = Duration::from_secs(50);

/// Ten keys, each in a shard of its own if there are ten and first bytes decide.
pub const KEYS: [&str; 10] = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"];

/// A sharded store with a script.
pub type ShardedCluster = SimCluster<ShardedStore>;

impl SimCluster<ShardedStore> {
    /// Ten shards by the first byte of a key, groups of this many replicas that have yet to join, and
    /// messages lost between everybody, per mille.
    pub fn with_groups(groups: u32, replicas: u16, seed: u64, loss: u64) -> Self {
        let mut params = Params::new(groups, replicas, 10);
        params.load.loss = loss;
        Self::with_params(params, seed)
    }

    /// A store of this shape on an endless day without faults.
    pub fn with_params(mut params: Params, seed: u64) -> Self {
        params.scheme = Scheme::FirstByte;
        let plan = lossy_plan(seed, params.load.loss);
        Self::new(params, plan)
    }

    /// So many more clients.
    pub fn add_clients(&mut self, count: usize) -> Vec<usize> {
        self.add_txn_clients(count)
            .into_iter()
            .map(|client| self.world.system.add_stream(client))
            .collect()
    }

    /// Adds `count` clients, which store each of the ten keys as its own value.
    pub fn populate(&mut self, count: usize) -> Vec<usize> {
        let clients = self.add_clients(count);
        self.execute_per_key(&clients, &keys(10), |key| put(key, key));
        clients
    }

    /// Lets each client do the thing beside it, all at once, and says how each ended.
    pub fn execute_all(&mut self, actions: Vec<(usize, Action)>) -> Vec<Operation> {
        let before = self.history().len();
        let clients: Vec<usize> = actions.iter().map(|(client, _)| *client).collect();
        actions.iter().for_each(|(client, action)| self.submit(*client, action.clone()));
        self.wait_until_idle(&clients, WAIT_TIMEOUT);
        let mut completed = self.history()[before..].to_vec();
        let position = |operation: &Operation| {
            actions.iter().position(|(_, action)| *action == operation.action)
        };
        completed.sort_by_key(position);
        assert!(completed.len() == actions.len(), "{} of {} ended", completed.len(), actions.len());
        completed
    }

    /// Lets clients do one thing for each key, as many at a time as there are clients.
    pub fn execute_per_key(
        &mut self,
        clients: &[usize],
        keys: &[String],
        action: impl Fn(&str) -> Action,
    ) -> Vec<Operation> {
        let mut operations = Vec::new();
        for batch in keys.chunks(clients.len()) {
            let batch = clients.iter().zip(batch).map(|(client, key)| (*client, action(key)));
            let completed = self.execute_all(batch.collect());
            for operation in &completed {
                let is_ok = matches!(operation.outcome, Outcome::Ok(_));
                assert!(is_ok, "{operation}");
            }
            operations.extend(completed);
        }
        operations
    }

    /// Demands that each key has this value.
    pub fn assert_values(
        &mut self,
        clients: &[usize],
        keys: &[String],
        value: impl Fn(&str) -> String,
    ) {
        for operation in self.execute_per_key(clients, keys, get) {
            let Action::Get { key } = &operation.action else { continue };
            let expected = value(&String::from_utf8_lossy(key)).into_bytes();
            let answer = histcheck::OpResult::Value(Some(expected));
            assert!(operation.outcome == Outcome::Ok(answer), "{operation}");
        }
    }

    /// Orders something of the first administrator, and does not wait.
    pub fn submit_change(&mut self, change: Change) {
        self.submit_admin(0, AdminRequest::Command(Command::Change(change)));
    }

    /// Orders something of an administrator, and does not wait.
    pub fn submit_admin(&mut self, admin: usize, request: AdminRequest) {
        self.world.system.admins[admin].queue.push_back(request);
    }

    /// Waits until no administrator has anything to do.
    pub fn wait_for_admins(&mut self) {
        let is_idle =
            |with_groups: &Self| with_groups.world.system.admins.iter().all(super::Admin::is_idle);
        self.wait_until(WAIT_TIMEOUT, "administrators done", is_idle);
    }

    /// What an administrator heard last.
    pub fn admin_reply(&self, admin: usize) -> Option<&Bytes> {
        self.world.system.admins[admin].last_reply.as_ref()
    }

    /// Lets the first administrator do something and waits for what the shardmaster says.
    pub fn execute_admin(&mut self, command: Command) -> Response {
        self.submit_admin(0, AdminRequest::Command(command));
        self.wait_for_admins();
        let response = self.admin_reply(0).and_then(Response::decode);
        response.expect("the shardmaster says nothing")
    }

    /// Lets the first administrator ask something.
    pub fn query_master(&mut self, query_master: Query) -> QueryResult {
        self.submit_admin(0, AdminRequest::Query(query_master));
        self.wait_for_admins();
        let reply = self.admin_reply(0).and_then(QueryResult::decode);
        reply.expect("the shardmaster answers nothing")
    }

    /// Changes who serves what. What is so already is left so.
    pub fn change(&mut self, change: Change) -> ConfigNum {
        match self.execute_admin(Command::Change(change)) {
            Response::Changed(num) => num,
            Response::Refused(shardmaster::Refusal::AlreadyOwned(..)) => self.map().num,
            other => panic!("a change is answered with {other:?}"),
        }
    }

    /// These groups come.
    pub fn join(&mut self, gids: &[u32]) -> ConfigNum {
        let gids: Vec<Gid> = gids.iter().copied().map(Gid).collect();
        self.change(join_change(&self.world.system.params, &gids))
    }

    /// These groups leave, and are still needed for a while.
    pub fn leave(&mut self, gids: &[u32]) -> ConfigNum {
        self.change(Change::Leave(gids.iter().copied().map(Gid).collect()))
    }

    /// A shard goes to this group.
    pub fn move_shard(&mut self, shard: u16, gid: u32) -> ConfigNum {
        self.change(Change::Move(ShardId(shard), Gid(gid)))
    }

    /// These groups leave, and may be stopped for ever when that returns.
    pub fn drain(&mut self, gids: &[u32]) -> Duration {
        self.leave(gids);
        self.wait_until_installed()
    }

    /// Waits until everything is where the newest configuration wants it.
    pub fn wait_until_installed(&mut self) -> Duration {
        self.wait_until(WAIT_TIMEOUT, "every shard in its place", Self::is_installed)
    }

    /// Whether everything is where the newest configuration wants it.
    pub fn is_installed(&self) -> bool {
        self.overview().is_some_and(|overview| overview.is_installed(overview.map.num))
    }

    /// What the shardmaster's furthest replica knows.
    pub fn overview(&self) -> Option<Overview> {
        match self.inspect_master(|master| master.query(Query::Overview))? {
            QueryResult::Overview(overview) => Some(overview),
            _ => None,
        }
    }

    fn inspect_master<T>(&self, inspect: impl FnOnce(&ShardMaster) -> T) -> Option<T> {
        let view = self.world.view();
        let masters = view.cores().filter(|(_, core)| core.machine().master().is_some());
        let (_, most_recent) = masters.max_by_key(|(_, core)| core.applied())?;
        most_recent.machine().master().map(inspect)
    }

    /// The newest configuration.
    pub fn map(&self) -> ShardMap {
        self.inspect_master(|master| master.latest().clone()).unwrap_or_default()
    }

    /// The group that the newest configuration gives a key to.
    pub fn owner(&self, key: &str) -> u32 {
        let map = self.map();
        map.owner(map.shard_of(key.as_bytes())).0
    }

    /// Does something to the world, movers included.
    pub fn inject_link_fault(&mut self, fault: Fault) {
        let now = self.world.now();
        self.world.system.hosts.faults.push((now, fault.clone()));
        self.inject(fault);
    }

    /// A whole group loses power; 0 is the shardmaster.
    pub fn stop_group(&mut self, gid: u32) {
        for node in self.world.system.params.members(Gid(gid)) {
            self.inject(Fault::Crash(node));
        }
    }

    /// It comes back.
    pub fn start_group(&mut self, gid: u32) {
        for node in self.world.system.params.members(Gid(gid)) {
            self.inject(Fault::Restart(node));
        }
    }

    /// Who leads a group, if somebody does.
    pub fn leader(&self, gid: u32) -> Option<NodeId> {
        self.world.system.groups[&Gid(gid)].leader(&self.world.view())
    }
}

/// The ten keys, and as many more that begin with each of the ten digits in turn.
pub fn keys(count: usize) -> Vec<String> {
    let more = (KEYS.len()..).map(|n| format!("{}.{n}", KEYS[n % KEYS.len()]));
    KEYS.map(str::to_owned).into_iter().chain(more).take(count).collect()
}
