//! Draws the parameters and the fault plan of a random run of the replicated store.
//!
//! Most limits are drawn as powers of two, from tiny ones up, so that short runs reach each limit. All
//! chances and rates are per mille.

use std::time::Duration;

use protocol::{Rng, Time};
use simulator::{Fault, FaultPlan, random_partition};

use super::Params;
use crate::simulation::{
    random_runs::{RunSummary, run},
    sim_cluster::StoreParams,
    workload::WorkloadParams,
};

const FAULT_PHASE: Duration = Duration::from_millis(2500);
const MAX_CLIENTS: u64 = 12;
const MAX_KEYS: u64 = 8;

/// A kind of short fault that can cost a leader its role.
#[derive(Clone, Copy)]
enum ChurnFault {
    Pause,
    Cut,
    Partition,
    Crash,
}

/// The kinds of faults that a run with leader churn may use: pauses, also link faults, or also crashes.
const CHURN_FAULT_SETS: [&[ChurnFault]; 3] = [
    &[ChurnFault::Pause],
    &[ChurnFault::Pause, ChurnFault::Cut, ChurnFault::Partition],
    &[ChurnFault::Pause, ChurnFault::Cut, ChurnFault::Partition, ChurnFault::Crash],
];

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
        add_leader_churn(seed, &params, &mut plan);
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

/// Replaces the plan's faults with many short ones and adds disk stalls, so that leaders change
/// constantly.
///
/// A vote may then reach a leader that has lost and regained leadership since requesting it, and
/// new leaders must complete the proposals of their predecessors.
fn add_leader_churn(seed: u64, params: &Params, plan: &mut FaultPlan) {
    let mut rng = Rng::new(seed).fork(0x3D_71_4F);
    plan.profile.delay.max = Duration::from_micros(400 + rng.below(3000));
    plan.profile.stragglers = 200;
    plan.profile.loss = rng.below(300);
    plan.profile.stalls = rng.below(120);
    plan.profile.sync_latency.max = Duration::from_millis(1);
    plan.faults.clear();

    let nodes = params.nodes();
    let interval = Duration::from_millis(20 << rng.below(2));
    let kinds = rng.pick(&CHURN_FAULT_SETS);

    let mut start = Time::ZERO.plus(Duration::from_millis(100));
    while start < plan.fault_phase_end {
        let node = rng.pick(&nodes);
        let peer = rng.pick(&nodes);
        let duration = rng.between(Duration::from_millis(5), interval);
        let end = start.plus(duration);
        match rng.pick(kinds) {
            ChurnFault::Pause => plan.faults.push((start, Fault::Pause(node, duration))),
            ChurnFault::Cut => {
                plan.faults.push((start, Fault::Cut { from: node, to: peer }));
                plan.faults.push((end, Fault::Heal));
            }
            ChurnFault::Partition => {
                let partition = Fault::Partition(random_partition(&mut rng, &nodes));
                plan.faults.extend([(start, partition), (end, Fault::Heal)]);
            }
            ChurnFault::Crash => {
                plan.faults.extend([(start, Fault::Crash(node)), (end, Fault::Restart(node))]);
            }
        }
        start = start.plus(rng.between(Duration::from_millis(5), 2 * interval));
    }
    plan.faults.sort_by_key(|(start, _)| *start);
}
