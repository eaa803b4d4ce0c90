//! Random runs on slow links and disks, with large values or many clients.
//!
//! The servers use their production timeouts. The hardware stays slow after the faults have ended,
//! so a store reaches quiescence only if it can elect a leader and catch up at that speed.

use std::time::Duration;

use protocol::Rng;
use simulator::FaultPlan;

use crate::{
    history::OperationMix,
    random_runs,
    sim_cluster::{SimStore, StoreParams},
    workload::WorkloadParams,
};

/// The fault phase is this many times as long as in the other random runs.
const STRETCH_FACTOR: u64 = 5;

/// Draws one of three workloads: small values, values of 1 MiB, or 128 clients on one key.
pub fn workload(seed: u64) -> WorkloadParams {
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

pub fn run<S: SimStore>(params: &dyn StoreParams<Store = S>, plan: FaultPlan) {
    let plan = plan.on_slow_hardware(&params.nodes(), STRETCH_FACTOR);
    println!("seed {}: {:?} {:?}", plan.seed, plan.hardware, workload(plan.seed).mix);
    random_runs::run(params, plan);
}
