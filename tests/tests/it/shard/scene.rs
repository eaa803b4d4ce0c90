//! A sharded store with a script: who asks what, which groups come and go, who is killed.

use std::time::Duration;

use bytes::Bytes;
use histcheck::{Action, Operation, Outcome};
use paxosrsm::{Coded, StateMachine};
use protocol::{Gid, NodeId};
use shardmaster::{
    Answer, Change, Command, ConfigNum, Master, Overview, Question, Response, Scheme, ShardId,
    ShardMap,
};
use sim::Fault;

use super::{
    Shape, Sharded,
    admin::{Order, joining},
};
use crate::scene::{Scene, get, lossy, put};

/// How long anybody in a script waits for something that must happen.
const LONG: Duration = Duration::from_secs(50);

/// Ten keys, each in a shard of its own if there are ten and first bytes decide.
pub const KEYS: [&str; 10] = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"];

/// A sharded store with a script.
pub type Town = Scene<Sharded>;

impl Scene<Sharded> {
    /// Ten shards by the first byte of a key, groups of this many replicas that have yet to join, and
    /// messages lost between everybody, per mille.
    pub fn town(groups: u32, replicas: u16, seed: u64, loss: u64) -> Self {
        let mut shape = Shape::plain(groups, replicas, 10);
        shape.load.loss = loss;
        Self::built(shape, seed)
    }

    /// A store of this shape on an endless day without faults.
    pub fn built(mut shape: Shape, seed: u64) -> Self {
        shape.scheme = Scheme::FirstByte;
        let plan = lossy(seed, shape.load.loss);
        Self::new(shape, plan)
    }

    /// So many more clients.
    pub fn guests(&mut self, count: usize) -> Vec<usize> {
        self.traders(count).into_iter().map(|it| self.world.subject.add_lane(it)).collect()
    }

    /// Adds `count` clients, which store each of the ten keys as its own value.
    pub fn fill(&mut self, count: usize) -> Vec<usize> {
        let clients = self.guests(count);
        self.each(&clients, &keys(10), |key| put(key, key));
        clients
    }

    /// Lets each client do the thing beside it, all at once, and says how each ended.
    pub fn together(&mut self, all: Vec<(usize, Action)>) -> Vec<Operation> {
        let before = self.history().len();
        let clients: Vec<usize> = all.iter().map(|(client, _)| *client).collect();
        all.iter().for_each(|(client, action)| self.begin(*client, action.clone()));
        self.finish(&clients, LONG);
        let mut ended = self.history()[before..].to_vec();
        let place = |operation: &Operation| all.iter().position(|(_, it)| *it == operation.action);
        ended.sort_by_key(place);
        assert!(ended.len() == all.len(), "{} of {} ended", ended.len(), all.len());
        ended
    }

    /// Lets clients do one thing for each key, as many at a time as there are clients.
    pub fn each(
        &mut self,
        clients: &[usize],
        keys: &[String],
        action: impl Fn(&str) -> Action,
    ) -> Vec<Operation> {
        let mut all = Vec::new();
        for some in keys.chunks(clients.len()) {
            let some = clients.iter().zip(some).map(|(client, key)| (*client, action(key)));
            let ended = self.together(some.collect());
            for operation in &ended {
                let done = matches!(operation.outcome, Outcome::Ok(_));
                assert!(done, "{operation}");
            }
            all.extend(ended);
        }
        all
    }

    /// Demands that each key has this value.
    pub fn exact(&mut self, clients: &[usize], keys: &[String], value: impl Fn(&str) -> String) {
        for operation in self.each(clients, keys, get) {
            let Action::Get { key } = &operation.action else { continue };
            let wanted = value(&String::from_utf8_lossy(key)).into_bytes();
            let answer = histcheck::Answer::Value(Some(wanted));
            assert!(operation.outcome == Outcome::Ok(answer), "{operation}");
        }
    }

    /// Orders something of the first administrator, and does not wait.
    pub fn order(&mut self, change: Change) {
        self.order_of(0, Order::Tell(Command::Change(change)));
    }

    /// Orders something of an administrator, and does not wait.
    pub fn order_of(&mut self, admin: usize, order: Order) {
        self.world.subject.admins[admin].orders.push_back(order);
    }

    /// Waits until no administrator has anything to do.
    pub fn ordered(&mut self) {
        let done = |town: &Self| town.world.subject.admins.iter().all(super::Admin::is_done);
        self.until(LONG, "administrators done", done);
    }

    /// What an administrator heard last.
    pub fn said(&self, admin: usize) -> Option<&Bytes> {
        self.world.subject.admins[admin].answer.as_ref()
    }

    /// Lets the first administrator do something and waits for what the shardmaster says.
    pub fn tell(&mut self, command: Command) -> Response {
        self.order_of(0, Order::Tell(command));
        self.ordered();
        let response = self.said(0).and_then(Response::decode);
        response.expect("the shardmaster says nothing")
    }

    /// Lets the first administrator ask something.
    pub fn question(&mut self, question: Question) -> Answer {
        self.order_of(0, Order::Ask(question));
        self.ordered();
        let answer = self.said(0).and_then(Answer::decode);
        answer.expect("the shardmaster answers nothing")
    }

    /// Changes who serves what. What is so already is left so.
    pub fn change(&mut self, change: Change) -> ConfigNum {
        match self.tell(Command::Change(change)) {
            Response::Changed(num) => num,
            Response::Refused(shardmaster::Refusal::There(..)) => self.map().num,
            other => panic!("a change is answered with {other:?}"),
        }
    }

    /// These groups come.
    pub fn join(&mut self, gids: &[u32]) -> ConfigNum {
        let gids: Vec<Gid> = gids.iter().copied().map(Gid).collect();
        self.change(joining(&self.world.subject.shape, &gids))
    }

    /// These groups leave, and are still needed for a while.
    pub fn leave(&mut self, gids: &[u32]) -> ConfigNum {
        self.change(Change::Leave(gids.iter().copied().map(Gid).collect()))
    }

    /// A shard goes to this group.
    pub fn shift(&mut self, shard: u16, gid: u32) -> ConfigNum {
        self.change(Change::Move(ShardId(shard), Gid(gid)))
    }

    /// These groups leave, and may be stopped for ever when that returns.
    pub fn drain(&mut self, gids: &[u32]) -> Duration {
        self.leave(gids);
        self.installed()
    }

    /// Waits until everything is where the newest configuration wants it.
    pub fn installed(&mut self) -> Duration {
        self.until(LONG, "every shard in its place", Self::is_installed)
    }

    /// Whether everything is where the newest configuration wants it.
    pub fn is_installed(&self) -> bool {
        self.overview().is_some_and(|overview| overview.is_installed(overview.map.num))
    }

    /// What the shardmaster's furthest replica knows.
    pub fn overview(&self) -> Option<Overview> {
        match self.master(|master| master.query(Question::Overview))? {
            Answer::Overview(overview) => Some(overview),
            _ => None,
        }
    }

    fn master<T>(&self, look: impl FnOnce(&Master) -> T) -> Option<T> {
        let view = self.world.view();
        let masters = view.cores().filter(|(_, core)| core.machine().master().is_some());
        let (_, furthest) = masters.max_by_key(|(_, core)| core.applied())?;
        furthest.machine().master().map(look)
    }

    /// The newest configuration.
    pub fn map(&self) -> ShardMap {
        self.master(|master| master.newest().clone()).unwrap_or_default()
    }

    /// The group that the newest configuration gives a key to.
    pub fn owner(&self, key: &str) -> u32 {
        let map = self.map();
        map.owner(map.shard_of(key.as_bytes())).0
    }

    /// Does something to the world, movers included.
    pub fn strike(&mut self, fault: Fault) {
        let now = self.world.now();
        self.world.subject.hosts.faults.push((now, fault.clone()));
        self.fault(fault);
    }

    /// A whole group loses power; 0 is the shardmaster.
    pub fn stop(&mut self, gid: u32) {
        for node in self.world.subject.shape.members(Gid(gid)) {
            self.fault(Fault::Crash(node));
        }
    }

    /// It comes back.
    pub fn start(&mut self, gid: u32) {
        for node in self.world.subject.shape.members(Gid(gid)) {
            self.fault(Fault::Restart(node));
        }
    }

    /// Who leads a group, if somebody does.
    pub fn leader(&self, gid: u32) -> Option<NodeId> {
        self.world.subject.groups[&Gid(gid)].leader(&self.world.view())
    }
}

/// The ten keys, and as many more that begin with each of the ten digits in turn.
pub fn keys(count: usize) -> Vec<String> {
    let more = (KEYS.len()..).map(|n| format!("{}.{n}", KEYS[n % KEYS.len()]));
    KEYS.map(str::to_owned).into_iter().chain(more).take(count).collect()
}
