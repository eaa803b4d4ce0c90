//! The parameters and the random fault plan of a run of the sharded store.

use std::{ops::Range, time::Duration};

use group_simulation::GroupParams;
use paxosrsm::ClusterVersion;
use protocol::{Gid, NodeId, Rng, Time};
use shardmaster::Scheme;
use simulator::{Fault, FaultPlan};

#[cfg(feature = "txn2pc")]
use super::memory::HeapMeter;
use super::{memory::MemoryParams, node::replicas};
use crate::{Layer, StoreLimits, workload::WorkloadParams};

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
    pub callers_per_client: usize,
    /// The mean time between random configuration changes; `None` if only the script makes changes.
    pub change_interval: Option<Duration>,
    /// Whether all groups join at the start and stay, so that only single shards move.
    pub has_fixed_groups: bool,
    pub limits: StoreLimits,
    pub version: ClusterVersion,
    /// The time since 1970 at which the run begins. If it is zero, the replicas are not told the time.
    pub epoch: Duration,
    pub full_disks: Option<FullDisks>,
    pub memory: Option<MemoryParams>,
    /// Whether clients of `datastore` fill the groups to their limit of memory, and empty them at the end.
    pub is_filled: bool,
    pub outage: Option<Outage>,
    /// The share of clients that let their id expire instead of renewing it, per mille.
    pub expiring_client_rate: u64,
    /// The number of clients that run random transactions.
    /// If there are any, the other random clients of `txn2pc` and `datastore` run beside them.
    pub txn_clients: usize,
    /// The share of transactions during which the client crashes, per mille.
    pub txn_crash_rate: u64,
}

/// A period in which the replicas of one group have no space.
#[derive(Clone, Debug)]
pub struct FullDisks {
    pub gid: Gid,
    pub period: Range<Time>,
}

/// A long period in which all replicas of some groups are down.
#[derive(Clone, Debug)]
pub struct Outage {
    /// The groups, with `Gid::NONE` for the shardmaster.
    pub groups: Vec<Gid>,
    pub period: Range<Time>,
    /// Whether the nodes are paused, so that calls time out. Otherwise they crash, and calls are refused.
    pub is_silent: bool,
    /// Whether the run has no other fault, so that the remaining groups must serve without a gap.
    pub is_only_fault: bool,
}

/// The shortest life of a client id: the shardmaster's clock then ticks every 5 ms.
const SHORT_ID_LIFETIME: Duration = Duration::from_millis(900);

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
            callers_per_client: 1,
            change_interval: None,
            has_fixed_groups: false,
            limits: StoreLimits::DEFAULT,
            version: ClusterVersion::NEWEST,
            epoch: Duration::ZERO,
            full_disks: None,
            memory: None,
            is_filled: false,
            outage: None,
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
        params.txn_clients = (2 + rng.below(5) as usize).div_ceil(params.callers_per_client);
        params.txn_crash_rate = rng.pick(&[0, 20, 100]);
        params
    }

    /// Draws random parameters with transactions, and an outage that outlasts every timeout.
    #[cfg(feature = "txn2pc")]
    pub fn with_outage(seed: u64) -> Self {
        let mut rng = Rng::new(seed).fork(0x0_07A6E);
        let mut params = Self { has_fixed_groups: true, ..Self::with_transactions(seed) };
        params.workload.clients = 1;
        params.txn_clients = 2;
        params.shards = 3 + rng.below(4) as u16;
        params.callers_per_client = 2 + rng.below(3) as usize;
        params.workload.max_think_time = Duration::from_millis(30);
        params.limits.shrink(&mut rng, 1000);

        let groups = [&[1][..], &[1], &[0, 1], &[0, 1], &[0], &[1, 2]][rng.below(6) as usize];
        // The longest timeout that is not drawn is the 4 s after which a leader forces the votes on
        // any transaction.
        let start =
            Time::ZERO.plus(rng.between(Duration::from_millis(900), Duration::from_millis(1100)));
        let period = start..start.plus(Duration::from_millis(4500));
        let is_silent = rng.chance(300);
        let is_only_fault = rng.chance(500);

        if is_only_fault {
            params.workload.loss = 0;
            params.expiring_client_rate = 0;
            params.full_disks = None;
            params.change_interval = Some(Duration::from_secs(1 << 30));
            // Calls that wait for locked keys delay the calls behind them.
            params.limits.shardkv.max_waiting_calls = shardkv::Limits::DEFAULT.max_waiting_calls;
        }

        let groups = groups.iter().copied().map(Gid).collect();
        Self { outage: Some(Outage { groups, period, is_silent, is_only_fault }), ..params }
    }

    /// Draws random parameters with transactions, listings, watches, backups and keys that expire.
    #[cfg(feature = "datastore")]
    pub fn with_data_model(seed: u64) -> Self {
        let epoch = Duration::from_secs(1_800_000_000);
        Self { layer: Layer::Datastore, epoch, ..Self::with_transactions(seed) }
    }

    /// Draws random parameters with clients that fill all groups, while single shards move.
    #[cfg(feature = "datastore")]
    pub fn with_full_store(seed: u64, heap_meter: Option<HeapMeter>) -> Self {
        let mut rng = Rng::new(seed).fork(0xF0_11);
        let drawn = Self::from_seed(seed);
        // A few shards grow large, and with many each transaction leaves more records.
        let (shards, first_group_factor) = rng.pick(&[(6, 4), (48, 1)]);
        let mut params = Self::new(3, drawn.group.replicas, shards);
        params.layer = Layer::Datastore;
        params.is_filled = true;
        params.has_fixed_groups = true;
        params.change_interval = Some(Duration::from_millis(300 << rng.below(3)));
        params.workload = WorkloadParams { clients: 1, loss: 0, ..drawn.workload };
        params.group.snapshot_bytes = 2 << 20;
        params.limits.txn2pc.max_result_bytes = 16 << 10;
        params.memory = Some(MemoryParams {
            data_limit_bytes: 2 << 20,
            first_group_factor,
            until: Time(u64::MAX),
            put_rate: 0,
            heap_meter,
        });
        params
    }

    /// Adds a small limit of memory to parameters with transactions, and large transactions that reach it.
    #[cfg(feature = "txn2pc")]
    pub fn with_memory_limit(mut self, seed: u64, heap_meter: Option<HeapMeter>) -> Self {
        let mut rng = Rng::new(seed).fork(0x3E_30_41);
        let data_limit_bytes = (64 << 10) << rng.below(3);
        let put_rate = rng.pick(&[0, 300, 700, 700]);
        self.memory = Some(MemoryParams {
            data_limit_bytes,
            first_group_factor: 1,
            // Little headroom slows the writes down, so filling it takes longer than the usual run.
            until: Time::ZERO.plus(3 * FAULT_PHASE),
            put_rate,
            heap_meter,
        });
        self.limits.txn2pc.max_result_bytes = (16 << 10) << rng.below(5);
        // A crashed client leaves its stored responses behind.
        self.txn_crash_rate = rng.pick(&[20, 100, 300]);
        if put_rate == 0 {
            // Without data, only the results of crashed clients can fill the memory. Their own limit must
            // not stop them first.
            self.limits.txn2pc.max_result_bytes = txn2pc::Limits::DEFAULT.max_result_bytes;
            self.txn_crash_rate = 300;
        }

        // The older version has no reservations.
        self.version = ClusterVersion::NEWEST;
        // These states are large, and the run must not spend its time on their snapshots and chunks.
        self.group.snapshot_bytes = self.group.snapshot_bytes.max(64 << 10);
        self.limits.shardkv.max_chunk_bytes = self.limits.shardkv.max_chunk_bytes.max(8 << 10);
        self
    }

    /// Draws random parameters for `shardkv` alone.
    pub fn from_seed(seed: u64) -> Self {
        let mut rng = Rng::new(seed).fork(0x5_4A_9E);
        let replicas = rng.pick(&[1, 1, 3, 3, 3, 3, 3, 3]);
        let shards = rng.pick(&[1, 2, 4, 8, 10]);
        let mut params = Self::new(3, replicas, shards);
        params.workload = WorkloadParams::random(&mut rng, 8, 16);
        params.callers_per_client = 1 + rng.below(3) as usize;

        if rng.chance(500) {
            params.group.election_timeout = Some(Duration::from_millis(40 << rng.below(3)));
        }
        if rng.chance(600) {
            params.group.snapshot_bytes = 400 << rng.below(9);
            // The second factor makes this zero in half of these runs.
            params.group.trailing_slots = rng.below(51) * rng.below(2);
        }
        params.group.max_write_time = Duration::from_millis(1 << rng.below(6));

        params.workload.max_think_time = Duration::from_millis(6 << rng.below(4));
        params.workload.timeout = Duration::from_millis(60 << rng.below(3));
        params.workload.abandon_rate = rng.pick(&[0, 0, 100, 500]);
        params.change_interval = Some(Duration::from_millis(20 << rng.below(6)));
        if rng.chance(300) {
            params.limits.shardkv.id_lifetime = SHORT_ID_LIFETIME;
            params.expiring_client_rate = 500;
        }

        params.limits.shrink(&mut rng, 500);
        if rng.chance(200) {
            let start = Time::ZERO.plus(rng.between(Duration::ZERO, FAULT_PHASE / 2));
            let period = start..start.plus(FAULT_PHASE / 2);
            params.full_disks = Some(FullDisks { gid: Gid(2), period });
        }
        if rng.chance(200) {
            params.version = ClusterVersion::V1;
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
/// The time for which clients [fill](Params::is_filled) the groups.
const FILLING_PHASE: Duration = Duration::from_secs(18);

/// Draws the fault plan for `seed`. Most plans target one group, because the same number of faults
/// spread over all nodes would rarely overlap within a group.
pub fn random_plan(seed: u64, params: &Params) -> FaultPlan {
    let mut rng = Rng::new(seed).fork(0x91_A6);
    let nodes = params.nodes();
    let targets = match rng.below(3) {
        0 => nodes.clone(),
        _ => params.members(Gid(rng.below(u64::from(params.groups) + 1) as u32)),
    };
    let fault_phase = match &params.memory {
        Some(_) if params.is_filled => FILLING_PHASE,
        Some(memory) => memory.until.since(Time::ZERO),
        None => FAULT_PHASE,
    };
    let mut plan = match &params.outage {
        Some(outage) => outage_plan(seed, params, outage, &targets),
        None => FaultPlan::random(seed, &targets, fault_phase),
    };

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

/// Returns a plan with `outage`, and perhaps with random faults at `targets`.
fn outage_plan(seed: u64, params: &Params, outage: &Outage, targets: &[NodeId]) -> FaultPlan {
    let Range { start, end } = outage.period;
    let duration = end.since(Time::ZERO) + Duration::from_millis(500);
    let mut plan = if outage.is_only_fault {
        FaultPlan::fault_free(seed, duration)
    } else {
        FaultPlan::random(seed, targets, duration)
    };

    // A random restart must not end the outage.
    let nodes: Vec<_> = outage.groups.iter().flat_map(|gid| params.members(*gid)).collect();
    plan.faults.retain(|(at, fault)| {
        let restarts_outage_node = matches!(fault, Fault::Restart(node) if nodes.contains(node));
        !(restarts_outage_node && outage.period.contains(at))
    });

    for node in nodes {
        let fault = if outage.is_silent {
            Fault::Pause(node, end.since(start))
        } else {
            Fault::Crash(node)
        };
        plan.faults.extend([(start, fault), (end, Fault::Restart(node))]);
    }
    plan.faults.sort_by_key(|(at, _)| *at);
    plan
}
