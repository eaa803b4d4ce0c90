//! What kind of day a seed makes for a sharded store.

use std::time::Duration;

use protocol::{Gid, NodeId, Rng};
use shardmaster::Scheme;

use super::node::replicas;
use crate::{group::GroupParams, workload::WorkloadParams};

/// Sizes and knobs of one day.
#[derive(Clone, Debug)]
pub struct Params {
    /// Groups that there are; whether they have joined is another matter.
    pub groups: u32,
    /// The settings of each group, and of the shardmaster.
    pub group: GroupParams,
    pub load: WorkloadParams,
    /// Shards.
    pub shards: u16,
    /// How keys are spread over them.
    pub scheme: Scheme,
    /// Requests that each client may have under way.
    pub streams_per_client: usize,
    /// The longest pause between two changes of configuration; `None`: nobody changes anything but
    /// in the beginning and at the end.
    pub change_interval: Option<Duration>,
    /// All groups come at first and none goes: only single shards move.
    pub has_fixed_groups: bool,
    /// How often time passes for the shardmaster.
    pub tick_interval: Duration,
    /// How many clients of a thousand use their id until it has expired.
    pub expiring_client_rate: u64,
    /// Clients with transactions, one at a time each.
    pub txn_clients: usize,
    /// How many of a thousand transactions lose their client in the middle.
    pub txn_crash_rate: u64,
}

impl Params {
    /// The defaults of every layer, and no clients but those of a script.
    pub fn new(groups: u32, replicas: u16, shards: u16) -> Self {
        Self {
            groups,
            group: GroupParams::new(replicas),
            load: WorkloadParams::SCRIPTED,
            shards,
            scheme: Scheme::HashTag,
            streams_per_client: 1,
            change_interval: None,
            has_fixed_groups: false,
            tick_interval: shardmaster::TICK_INTERVAL,
            expiring_client_rate: 0,
            txn_clients: 0,
            txn_crash_rate: 0,
        }
    }

    /// The shape of this seed's day with transactions: few other clients, and much in each other's way.
    pub fn with_transactions(seed: u64) -> Self {
        let mut rng = Rng::new(seed).fork(0x7_AD_E5);
        let mut params = Self::from_seed(seed);
        params.load.clients = rng.below(3) as usize;
        params.streams_per_client = 1;
        params.txn_clients = 2 + rng.below(5) as usize;
        params.txn_crash_rate = [0, 20, 100][rng.below(3) as usize];
        params
    }

    /// The shape of this seed's day.
    pub fn from_seed(seed: u64) -> Self {
        let mut rng = Rng::new(seed).fork(0x5_4A_9E);
        let replicas = [1, 1, 3, 3, 3, 3, 3, 3][rng.below(8) as usize];
        let shards = [1, 2, 4, 8, 10][rng.below(5) as usize];
        let mut params = Self::new(3, replicas, shards);
        params.load = WorkloadParams::random(&mut rng, 8, 16);
        params.streams_per_client = 1 + rng.below(3) as usize;
        if rng.chance(500) {
            params.group.election_timeout = Some(Duration::from_millis(40 << rng.below(3)));
        }
        if rng.chance(600) {
            params.group.snapshot_bytes = 400 << rng.below(9);
            params.group.trailing_slots = rng.below(51) * rng.below(2);
        }
        params.group.max_write_time = Duration::from_millis(1 << rng.below(6));
        params.load.max_think_time = Duration::from_millis(6 << rng.below(4));
        params.load.timeout = Duration::from_millis(60 << rng.below(3));
        params.load.abandon_rate = [0, 0, 100, 500][rng.below(4) as usize];
        params.change_interval = Some(Duration::from_millis(20 << rng.below(6)));
        if rng.chance(300) {
            params.tick_interval = Duration::from_millis(4);
            params.expiring_client_rate = 500;
        }
        params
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
