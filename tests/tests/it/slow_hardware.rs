//! Random runs on slow links and disks, with large values or many clients.
//!
//! The servers use their production timeouts. The hardware stays slow after the faults have ended,
//! so a store reaches quiescence only if it can elect a leader and catch up at that speed.

use std::time::Duration;

use protocol::{NodeId, Rng};
use sim::FaultPlan;

use crate::{
    group::GroupParams,
    history::OperationMix,
    kv::{self, KvStore},
    pb::{self, PbStore},
    random_runs,
    shard::{self, ShardedStore},
    sim_cluster::{SimStore, scenario},
    workload::WorkloadParams,
};

/// The fault phase is this many times as long as in the other random runs.
const STRETCH_FACTOR: u64 = 5;

/// Draws one of three workloads: small values, values of 1 MiB, or 128 clients on one key.
fn workload(seed: u64) -> WorkloadParams {
    let mut rng = Rng::new(seed).fork(0x51_0A);
    let (clients, keys, large_rate, think_ms) =
        [(4, 4, 0, 200), (6, 3, 600, 2000), (128, 1, 0, 5000)][rng.below(3) as usize];
    WorkloadParams {
        clients,
        mix: OperationMix { keys, large_rate, has_cas: false, ..OperationMix::DEFAULT },
        max_think_time: Duration::from_millis(think_ms),
        timeout: Duration::from_secs(5),
        ..WorkloadParams::SCRIPTED
    }
}

/// Returns the production defaults, except that half of the runs take frequent snapshots.
fn group_params(seed: u64, replicas: u16) -> GroupParams {
    let defaults = GroupParams { max_in_flight_batches: 2, ..GroupParams::new(replicas) };
    if seed.is_multiple_of(2) {
        return defaults;
    }
    GroupParams { snapshot_bytes: 4 << 20, trailing_slots: 2, ..defaults }
}

fn run<S: SimStore>(params: &S::Params, nodes: &[NodeId], plan: FaultPlan) {
    let plan = plan.on_slow_hardware(nodes, STRETCH_FACTOR);
    println!("seed {}: {:?} {:?}", plan.seed, plan.hardware, workload(plan.seed).mix);
    random_runs::run::<S>(params, plan);
}

#[test]
fn kv_makes_progress() {
    scenario(30, |seed| {
        let replicas = if seed.is_multiple_of(5) { 5 } else { 3 };
        let (group, workload) = (group_params(seed, replicas), workload(seed));
        let params = kv::Params { group, workload, ..kv::Params::new(replicas) };
        let plan = FaultPlan::random(seed, &params.nodes(), Duration::from_secs(2));
        run::<KvStore>(&params, &params.nodes(), plan);
    });
}

#[test]
fn pb_makes_progress() {
    scenario(15, |seed| {
        let params =
            pb::Params { is_durable: true, workload: workload(seed), ..pb::Params::new(3) };
        run::<PbStore>(&params, &params.nodes(), pb::params::random_plan(seed, &params));
    });
}

#[test]
fn shards_and_transactions_make_progress() {
    scenario(10, |seed| {
        let params = shard::Params {
            group: group_params(seed, 3),
            workload: workload(seed),
            change_interval: Some(Duration::from_secs(4)),
            txn_clients: 2,
            ..shard::Params::new(2, 3, 4)
        };
        run::<ShardedStore>(&params, &params.nodes(), shard::params::random_plan(seed, &params));
    });
}
