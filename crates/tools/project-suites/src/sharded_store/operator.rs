//! The operator of a sharded store, which lets groups join and leave, and moves shards.

use std::{collections::BTreeMap, pin::Pin, sync::OnceLock, time::Duration};

use project::{
    Host,
    sharded_store::{GROUPS, members, shard_of, shardmaster_client},
};
use protocol::{Gid, NodeId};
use shardmaster::{Change, JoiningGroup, ShardAssignment, ShardId, ShardMap};

use crate::{
    failure::Failure,
    key_value::Store,
    trace::{self, Kind},
    world::{Task, names},
};

/// The design's [`describe_group`](project::sharded_store::Design::describe_group). A process judges one design.
pub(super) static DESCRIBE_GROUP: OnceLock<DescribeGroup> = OnceLock::new();

type DescribeGroup = fn(Host, Gid) -> Pin<Box<dyn Future<Output = JoiningGroup> + Send>>;

/// A client of the shardmaster, on a machine of its own.
pub(super) struct Operator {
    machine: NodeId,
    groups: BTreeMap<Gid, JoiningGroup>,
    /// The latest configuration.
    pub(super) map: ShardMap,
}

impl Operator {
    /// Starts the operator, and makes configuration 1, in which the groups `gids` join at once.
    pub(super) fn start(world: &mut Store, gids: &[Gid]) -> Self {
        let machine = world.add_client();
        let describe = *DESCRIBE_GROUP.get().expect("`judge` has set it");
        let mut groups = BTreeMap::new();
        for gid in GROUPS {
            let task = world.spawn(machine, move |host| describe(host, gid));
            let Some(group) = world.await_task(task) else {
                let evidence = format!("The operator waits for the description of {gid}.");
                world.fail(Failure::now("`describe_group` must return in time", [evidence]));
            };
            groups.insert(gid, group);
        }

        let mut operator = Self { machine, groups, map: ShardMap::default() };
        operator.join(world, gids);
        operator
    }

    pub(super) fn join(&mut self, world: &mut Store, gids: &[Gid]) {
        self.change(world, self.join_of(gids));
    }

    pub(super) fn leave(&mut self, world: &mut Store, gid: Gid) {
        self.change(world, leave_of(gid));
    }

    pub(super) fn move_shard(&mut self, world: &mut Store, shard: ShardId, to: Gid) {
        self.change(world, Change::Move(shard, to));
    }

    /// Returns a random one of the shards that `gid` owns.
    pub(super) fn pick_shard(&self, world: &mut Store, gid: Gid) -> ShardId {
        world.draws.rng.pick(&self.map.shards_of(gid).collect::<Vec<_>>())
    }

    /// Returns a random join, leave or move that the shardmaster will accept.
    pub(super) fn random_change(&self, world: &mut Store) -> Change {
        loop {
            let gid = world.draws.rng.pick(&GROUPS);
            let (shard, assignment) = world.draws.rng.pick(&self.map.shards().collect::<Vec<_>>());
            if !self.map.groups.contains_key(&gid) {
                return self.join_of(&[gid]);
            } else if assignment.gid != gid {
                return Change::Move(shard, gid);
            } else if self.map.groups.len() > 1 {
                return leave_of(gid);
            }
        }
    }

    /// Has the shardmaster make the next configuration. The groups then need time to move the shards.
    pub(super) fn change(&mut self, world: &mut Store, change: Change) {
        let task = self.begin_change(world, change);
        self.finish_change(world, task);
    }

    /// Sends a change to the shardmaster, and goes on without its answer. A fault may hold the change up.
    pub(super) fn begin_change(&self, world: &mut Store, change: Change) -> Task<ShardMap> {
        let before = self.map.clone();
        world.spawn(self.machine, move |host| async move {
            let mut client = shardmaster_client(&host);
            client.timeout = Duration::MAX;
            let num = client.change(change).await.expect("the shardmaster accepts the change");
            let map = client.map(Some(num)).await.expect("the shardmaster has the configuration");
            trace::record(Kind::Fault, None, describe_change(&before, &map));
            map
        })
    }

    pub(super) fn finish_change(&mut self, world: &mut Store, task: Task<ShardMap>) {
        self.map = world.await_task(task).expect("the shardmaster never fails");
        self.explain_timeouts(world, None);
    }

    /// Runs `steps`, and blames `requirement` if one of their operations is not answered.
    pub(super) fn require(
        &self,
        world: &mut Store,
        requirement: Requirement,
        steps: impl FnOnce(&mut Store),
    ) {
        self.explain_timeouts(world, Some(requirement));
        steps(world);
        self.explain_timeouts(world, None);
    }

    /// Lets the failure of an unanswered operation say where its key belongs.
    fn explain_timeouts(&self, world: &mut Store, requirement: Option<Requirement>) {
        let map = self.map.clone();
        world.explain_timeout = Box::new(move |_, delayed, failure| {
            failure.evidence.push(describe_key(&map, delayed.request.key()));
            if let Some(Requirement { rule, advice }) = requirement {
                rule.clone_into(&mut failure.rule);
                failure.evidence.push(advice.to_owned());
            }
        });
    }

    fn join_of(&self, gids: &[Gid]) -> Change {
        Change::Join(gids.iter().map(|gid| (*gid, self.groups[gid].clone())).collect())
    }
}

/// The reason why an operation must be answered in spite of a fault.
#[derive(Clone, Copy)]
pub(super) struct Requirement {
    /// The rule, as a sentence without capital and period.
    pub(super) rule: &'static str,
    /// The usual causes of a failure.
    pub(super) advice: &'static str,
}

fn leave_of(gid: Gid) -> Change {
    Change::Leave { gids: [gid].into(), allow_empty: false }
}

fn describe_key(map: &ShardMap, key: &str) -> String {
    let shard = shard_of(key);
    let ShardAssignment { gid, since, previous_owner } =
        map.assignment(shard).expect("the shard exists");
    let servers = names(&members(gid));
    let origin = if previous_owner.is_some() {
        format!("Before {since}, it belonged to {previous_owner}.")
    } else {
        "It has never moved.".to_owned()
    };
    format!("The key {key} is in {shard}, which {gid} ({servers}) owns in {}. {origin}", map.num)
}

/// Returns a line such as "configuration 3: group 2 leaves; shards [4, 6] go from group 2 to 1".
fn describe_change(before: &ShardMap, after: &ShardMap) -> String {
    let mut parts = Vec::new();
    for gid in GROUPS {
        match (before.groups.contains_key(&gid), after.groups.contains_key(&gid)) {
            (false, true) if before.groups.is_empty() => {
                let shards: Vec<u16> = after.shards_of(gid).map(|shard| shard.0).collect();
                parts.push(format!("{gid} gets shards {shards:?}"));
            }
            (false, true) => parts.push(format!("{gid} joins")),
            (true, false) => parts.push(format!("{gid} leaves")),
            _ => {}
        }
    }

    for from in GROUPS {
        for to in GROUPS.into_iter().filter(|to| *to != from) {
            let moved = before.shards_of(from).filter(|shard| after.owner(*shard) == to);
            match moved.map(|shard| shard.0).collect::<Vec<_>>()[..] {
                [] => {}
                [shard] => parts.push(format!("shard {shard} goes from {from} to {}", to.0)),
                ref shards => parts.push(format!("shards {shards:?} go from {from} to {}", to.0)),
            }
        }
    }
    format!("{}: {}", after.num, parts.join("; "))
}
