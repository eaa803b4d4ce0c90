//! The parameters and the random fault plan of a run of the sharded store.

use std::time::Duration;

use protocol::{Gid, NodeId, Rng};
use shardmaster::Scheme;
use sim::{Fault, FaultPlan};

use super::node::replicas;
use crate::{
    Layer,
    simulation::{group::GroupParams, workload::WorkloadParams},
};

#[derive(Clone, Debug)]
pub struct Params {
    /// The state machine of the groups.
    pub layer: Layer,
    /// The number of running groups, joined or not.
    pub groups: u32,
    /// The parameters of each group and of the shardmaster.
    pub group: GroupParams,
    pub workload: WorkloadParams,
    pub shards: u16,
    pub scheme: Scheme,
    /// The number of concurrent operations per client.
    pub streams_per_client: usize,
    /// The mean time between random configuration changes; `None` if only the script makes changes.
    pub change_interval: Option<Duration>,
    /// Whether all groups join at the start and stay, so that only single shards move.
    pub has_fixed_groups: bool,
    /// The interval of the shardmaster's clock, whose ticks make client ids expire.
    pub tick_interval: Duration,
    /// The share of clients that let their id expire instead of renewing it, per mille.
    pub expiring_client_rate: u64,
    /// The number of clients that run random transactions. A client runs one transaction at a time.
    /// If there are any, the other random clients of `txn2pc` and `datastore` run beside them.
    pub txn_clients: usize,
    /// The share of transactions during which the client crashes, per mille.
    pub txn_crash_rate: u64,
}

impl Params {
    /// Returns the defaults: `shardkv`, with scripted clients only.
    pub fn new(groups: u32, replicas: u16, shards: u16) -> Self {
        Self {
            layer: Layer::Shardkv,
            groups,
            group: GroupParams::new(replicas),
            workload: WorkloadParams::SCRIPTED,
            shards,
            scheme: Scheme::HashTag,
            streams_per_client: 1,
            change_interval: None,
            has_fixed_groups: false,
            tick_interval: shardmaster::server::TICK_INTERVAL,
            expiring_client_rate: 0,
            txn_clients: 0,
            txn_crash_rate: 0,
        }
    }

    /// Draws random parameters with contending transactions and few other clients.
    #[cfg(feature = "txn2pc")]
    pub fn with_transactions(seed: u64) -> Self {
        let mut rng = Rng::new(seed).fork(0x7_AD_E5);
        let mut params = Self { layer: Layer::Txn2pc, ..Self::from_seed(seed) };
        params.workload.clients = rng.below(3) as usize;
        params.streams_per_client = 1;
        params.txn_clients = 2 + rng.below(5) as usize;
        params.txn_crash_rate = [0, 20, 100][rng.below(3) as usize];
        params
    }

    /// Draws random parameters with transactions, listings, watches, backups and keys that expire.
    #[cfg(feature = "datastore")]
    pub fn with_data_model(seed: u64) -> Self {
        Self { layer: Layer::Datastore, ..Self::with_transactions(seed) }
    }

    /// Draws random parameters for `shardkv` alone.
    pub fn from_seed(seed: u64) -> Self {
        let mut rng = Rng::new(seed).fork(0x5_4A_9E);
        let replicas = [1, 1, 3, 3, 3, 3, 3, 3][rng.below(8) as usize];
        let shards = [1, 2, 4, 8, 10][rng.below(5) as usize];
        let mut params = Self::new(3, replicas, shards);
        params.workload = WorkloadParams::random(&mut rng, 8, 16);
        params.streams_per_client = 1 + rng.below(3) as usize;
        if rng.chance(500) {
            params.group.election_timeout = Some(Duration::from_millis(40 << rng.below(3)));
        }
        if rng.chance(600) {
            params.group.snapshot_bytes = 400 << rng.below(9);
            // Zero in half of these runs.
            params.group.trailing_slots = rng.below(51) * rng.below(2);
        }
        params.group.max_write_time = Duration::from_millis(1 << rng.below(6));
        params.workload.max_think_time = Duration::from_millis(6 << rng.below(4));
        params.workload.timeout = Duration::from_millis(60 << rng.below(3));
        params.workload.abandon_rate = [0, 0, 100, 500][rng.below(4) as usize];
        params.change_interval = Some(Duration::from_millis(20 << rng.below(6)));
        if rng.chance(300) {
            params.tick_interval = Duration::from_millis(4);
            params.expiring_client_rate = 500;
        }
        params
    }

    /// Returns the ids of all groups, without the shardmaster.
    pub fn gids(&self) -> impl Iterator<Item = Gid> {
        (1..=self.groups).map(Gid)
    }

    /// Returns the founders of a group, or of the shardmaster for `Gid::NONE`.
    pub fn members(&self, gid: Gid) -> Vec<NodeId> {
        replicas(gid, self.group.replicas)
    }

    pub fn nodes(&self) -> Vec<NodeId> {
        let count = self.group.replicas + self.group.spares;
        (0..=self.groups).flat_map(|gid| replicas(Gid(gid), count)).collect()
    }
}

pub const FAULT_PHASE: Duration = Duration::from_millis(2000);

/// Draws the fault plan for `seed`. Most plans target one group, because the same number of faults
/// spread over all nodes would rarely overlap within a group.
pub fn random_plan(seed: u64, params: &Params) -> FaultPlan {
    let mut rng = Rng::new(seed).fork(0x91_A6);
    let nodes = params.nodes();
    let targets = match rng.below(3) {
        0 => nodes.clone(),
        _ => params.members(Gid(rng.below(u64::from(params.groups) + 1) as u32)),
    };
    let mut plan = FaultPlan::random(seed, &targets, FAULT_PHASE);
    if params.expiring_client_rate > 0 {
        plan.profile.duplication = 0; // Client expiry assumes no duplicates; see `kv::random_run`.
    }
    for (_, fault) in &mut plan.faults {
        // A partition isolates every node that it does not list, so add the untargeted nodes.
        if let Fault::Partition(groups) = fault {
            let others = nodes.iter().filter(|node| !targets.contains(node)).copied();
            match groups.first_mut() {
                Some(first) => first.extend(others),
                None => groups.push(others.collect()),
            }
        }
    }
    plan
}
