//! Draws the parameters and the fault plan of a random run of the replicated store.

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

    if params.max_sessions < 1000 {
        // Sessions will be evicted. If a client's first attempt finds its session evicted, the
        // client concludes that nothing was applied. That holds only if each attempt is delivered
        // at most once, as it is over a socket.
        plan.profile.duplication = 0;
    }
    if has_churn {
        add_leader_churn(seed, &params, &mut plan);
    }
    (params, plan)
}

fn random_params(rng: &mut Rng, has_churn: bool) -> Params {
    let replicas = [1, 3, 3, 3, 3, 3, 5, 5][rng.below(8) as usize];
    let mut params =
        Params { workload: WorkloadParams::random(rng, 12, 8), ..Params::new(replicas) };
    params.workload.mix.padding_rate = 200;
    params.workload.mix.max_padding_bytes = 600;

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

    if rng.chance(850) {
        params.group.snapshot_bytes = 200 << rng.below(9);
        // The second factor makes this zero in half of the runs.
        params.group.trailing_slots = rng.below(51) * rng.below(2);
    }

    if rng.chance(150) {
        params.group.max_queue_commands = 1 + rng.below(3) as usize;
    }
    params.group.max_page_bytes = 64 << rng.below(10);
    if rng.chance(200) {
        params.max_sessions = 2.max(params.workload.clients / 2 + rng.below(3) as usize);
    }
    params.pinned_rate = [0, 300, 1000][rng.below(3) as usize];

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
    // Choose the kinds of faults: pauses (1), also link faults (3), or also crashes (4).
    let kind_count = [1, 3, 4][rng.below(3) as usize];

    let mut start = Time::ZERO.plus(Duration::from_millis(100));
    while start < plan.fault_phase_end {
        let mut random_node = || nodes[rng.below(nodes.len() as u64) as usize];
        let node = random_node();
        let peer = random_node();
        let duration = rng.between(Duration::from_millis(5), interval);
        let end = start.plus(duration);
        match rng.below(kind_count) {
            0 => plan.faults.push((start, Fault::Pause(node, duration))),
            1 => {
                plan.faults.push((start, Fault::Cut { from: node, to: peer }));
                plan.faults.push((end, Fault::Heal));
            }
            2 => {
                let partition = Fault::Partition(random_partition(&mut rng, &nodes));
                plan.faults.extend([(start, partition), (end, Fault::Heal)]);
            }
            _ => plan.faults.extend([(start, Fault::Crash(node)), (end, Fault::Restart(node))]),
        }
        start = start.plus(rng.between(Duration::from_millis(5), 2 * interval));
    }
    plan.faults.sort_by_key(|(start, _)| *start);
}
