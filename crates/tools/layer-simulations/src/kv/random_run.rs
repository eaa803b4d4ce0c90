//! Draws the parameters and the fault plan of a random run of the replicated store.
//!
//! Most limits are drawn as powers of two, from tiny ones up, so that short runs reach each limit. All
//! chances and rates are per mille.

use std::time::Duration;

use protocol::Rng;
use simulator::{FaultPlan, add_leader_churn};

use super::Params;
use crate::{
    random_runs::{RunSummary, run},
    sim_cluster::StoreParams,
    workload::WorkloadParams,
};

const FAULT_PHASE: Duration = Duration::from_millis(2500);
const MAX_CLIENTS: u64 = 12;
const MAX_KEYS: u64 = 8;

pub fn run_kv(seed: u64) -> RunSummary {
    let (params, plan) = setup(seed);
    run(&params, plan)
}

pub fn setup(seed: u64) -> (Params, FaultPlan) {
    setup_with(seed, None)
}

/// Like [`setup`], and with a given number of replicas if there is one.
pub fn setup_with(seed: u64, replicas: Option<u16>) -> (Params, FaultPlan) {
    let mut rng = Rng::new(seed).fork(0x05_4A_9E);
    let has_churn = rng.chance(350);
    let mut params = random_params(&mut rng, has_churn);
    params.group.replicas = replicas.unwrap_or(params.group.replicas);
    let mut plan = FaultPlan::random(seed, &params.nodes(), FAULT_PHASE);

    let evicts_sessions = params.max_sessions < Params::new(1).max_sessions;
    if evicts_sessions {
        // If a client's first attempt finds its session evicted, the client concludes that nothing was
        // applied. That holds only if each attempt is delivered at most once, as it is over a socket.
        plan.profile.duplication = 0;
    }
    if has_churn {
        add_leader_churn(seed, &params.nodes(), &mut plan);
    }
    (params, plan)
}

fn random_params(rng: &mut Rng, has_churn: bool) -> Params {
    let replicas = rng.pick(&[1, 3, 3, 3, 3, 3, 5, 5]);
    let workload = WorkloadParams::random(rng, MAX_CLIENTS, MAX_KEYS);
    let mut params = Params { workload, ..Params::new(replicas) };
    params.workload.mix.padding_rate = 200;
    params.workload.mix.max_padding_bytes = 600;

    // With churn, many small batches are in flight when a leader falls, and its successor completes them.
    params.group.max_in_flight_batches = 1 + rng.below(8) as usize;
    params.group.max_batch_commands = 1 << rng.below(7);
    if has_churn {
        params.group.replicas = replicas.max(3);
        params.group.election_timeout = Some(Duration::from_millis(20));
        params.group.max_in_flight_batches = 8;
        params.group.max_batch_commands = 1 + rng.below(2) as usize;
    } else if rng.chance(500) {
        params.group.election_timeout = Some(Duration::from_millis(20 << rng.below(4)));
    }

    // Most runs take snapshots, and so truncate their logs.
    if rng.chance(850) {
        params.group.snapshot_bytes = 200 << rng.below(9);
        // The second factor makes this zero in half of the runs.
        params.group.trailing_slots = rng.below(51) * rng.below(2);
    }

    // Some runs fill the queue of commands, or have too few sessions for their clients.
    if rng.chance(150) {
        params.group.max_queue_commands = 1 + rng.below(3) as usize;
    }
    params.group.max_page_bytes = 64 << rng.below(10);
    if rng.chance(200) {
        params.max_sessions = 2.max(params.workload.clients / 2 + rng.below(3) as usize);
    }
    params.pinned_rate = rng.pick(&[0, 300, 1000]);

    // Snapshots travel in many chunks, take a while to write, and in some runs fail to be written.
    params.group.chunk_bytes = 32 << rng.below(8);
    params.group.max_write_time = Duration::from_millis(1 << rng.below(8));
    if rng.chance(200) {
        params.group.write_failure_rate = 1 << rng.below(8);
    }
    params
}
