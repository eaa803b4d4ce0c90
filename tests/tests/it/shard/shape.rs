//! What kind of day a seed makes for a sharded store.

use std::time::Duration;

use protocol::{Gid, NodeId, Rng};
use shardmaster::Scheme;

use super::tower::replicas;
use crate::{group::Settings, workload::Load};

/// Sizes and knobs of one day.
#[derive(Clone, Debug)]
pub struct Shape {
    /// Groups that there are; whether they have joined is another matter.
    pub groups: u32,
    /// The settings of each group, and of the shardmaster.
    pub group: Settings,
    pub load: Load,
    /// Shards.
    pub shards: u16,
    /// How keys are spread over them.
    pub scheme: Scheme,
    /// Requests that each client may have under way.
    pub lanes: usize,
    /// The longest pause between two changes of configuration; `None`: nobody changes anything but
    /// in the beginning and at the end.
    pub changes: Option<Duration>,
    /// All groups come at first and none goes: only single shards move.
    pub steady: bool,
    /// How often time passes for the shardmaster.
    pub tick: Duration,
    /// How many clients of a thousand use their id until it has expired.
    pub sleepy: u64,
    /// Clients with transactions, one at a time each.
    pub traders: usize,
    /// How many of a thousand transactions lose their client in the middle.
    pub deadly: u64,
}

impl Shape {
    /// The defaults of every layer, and no clients but those of a script.
    pub fn plain(groups: u32, replicas: u16, shards: u16) -> Self {
        Self {
            groups,
            group: Settings::plain(replicas),
            load: Load::NONE,
            shards,
            scheme: Scheme::Tagged,
            lanes: 1,
            changes: None,
            steady: false,
            tick: shardmaster::TICK,
            sleepy: 0,
            traders: 0,
            deadly: 0,
        }
    }

    /// The shape of this seed's day with transactions: few other clients, and much in each other's way.
    pub fn trading(seed: u64) -> Self {
        let mut rng = Rng::new(seed).fork(0x7_AD_E5);
        let mut shape = Self::of_seed(seed);
        shape.load.clients = rng.below(3) as usize;
        shape.lanes = 1;
        shape.traders = 2 + rng.below(5) as usize;
        shape.deadly = [0, 20, 100][rng.below(3) as usize];
        shape
    }

    /// The shape of this seed's day.
    pub fn of_seed(seed: u64) -> Self {
        let mut rng = Rng::new(seed).fork(0x5_4A_9E);
        let replicas = [1, 1, 3, 3, 3, 3, 3, 3][rng.below(8) as usize];
        let shards = [1, 2, 4, 8, 10][rng.below(5) as usize];
        let mut shape = Self::plain(3, replicas, shards);
        shape.load = Load::random(&mut rng, 8, 16);
        shape.lanes = 1 + rng.below(3) as usize;
        if rng.chance(500) {
            shape.group.timeout = Some(Duration::from_millis(40 << rng.below(3)));
        }
        if rng.chance(600) {
            shape.group.snapshot_bytes = 400 << rng.below(9);
            shape.group.trailing = rng.below(51) * rng.below(2);
        }
        shape.group.write_time = Duration::from_millis(1 << rng.below(6));
        shape.load.think = Duration::from_millis(6 << rng.below(4));
        shape.load.patience = Duration::from_millis(60 << rng.below(3));
        shape.load.hasty = [0, 0, 100, 500][rng.below(4) as usize];
        shape.changes = Some(Duration::from_millis(20 << rng.below(6)));
        if rng.chance(300) {
            shape.tick = Duration::from_millis(4);
            shape.sleepy = 500;
        }
        shape
    }

    /// Every group that may join.
    pub fn gids(&self) -> impl Iterator<Item = Gid> {
        (1..=self.groups).map(Gid)
    }

    /// The replicas of a group, or of the shardmaster.
    pub fn members(&self, gid: Gid) -> Vec<NodeId> {
        replicas(gid, self.group.replicas)
    }

    /// Every node.
    pub fn nodes(&self) -> Vec<NodeId> {
        (0..=self.groups).flat_map(|gid| self.members(Gid(gid))).collect()
    }
}
