//! Fault plans that stress one thing: lost messages, power cuts or changes of the leader.

use std::time::Duration;

use protocol::{NodeId, Rng, Time};

use crate::{Fault, FaultPlan, random_partition};

/// Returns a fault-free plan that outlasts any script.
pub fn reliable_plan(seed: u64) -> FaultPlan {
    FaultPlan::fault_free(seed, Duration::from_secs(3600))
}

/// Returns a plan whose only fault is the loss of `loss` per mille of the messages between nodes.
pub fn lossy_plan(seed: u64, loss: u64) -> FaultPlan {
    let mut plan = reliable_plan(seed);
    plan.profile.loss = loss;
    plan
}

/// Draws a plan of frequent power cuts, some of which hit all nodes at once.
pub fn power_cut_plan(seed: u64, nodes: &[NodeId]) -> FaultPlan {
    let mut rng = Rng::new(seed).fork(0x8909);
    let mut plan = FaultPlan::fault_free(seed, Duration::from_secs(3));
    plan.profile.sync_latency.max = Duration::from_millis(1 << rng.below(6));
    let mut crash_at = Time::ZERO.plus(Duration::from_millis(50));
    while crash_at < plan.fault_phase_end {
        let restart_at =
            crash_at.plus(rng.between(Duration::from_millis(1), Duration::from_millis(60)));
        if rng.chance(200) {
            plan.faults.push((crash_at, Fault::CrashAll));
            plan.faults.extend(nodes.iter().map(|node| (restart_at, Fault::Restart(*node))));
        } else {
            let node = rng.pick(nodes);
            plan.faults.push((crash_at, Fault::Crash(node)));
            plan.faults.push((restart_at, Fault::Restart(node)));
        }
        crash_at = crash_at.plus(rng.between(Duration::from_millis(5), Duration::from_millis(120)));
    }
    plan.faults.sort_by_key(|(time, _)| *time);
    plan
}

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

/// Replaces the plan's faults with many short ones and adds disk stalls, so that leaders change
/// constantly.
///
/// A vote may then reach a leader that has lost and regained leadership since requesting it, and
/// new leaders must complete the proposals of their predecessors.
pub fn add_leader_churn(seed: u64, nodes: &[NodeId], plan: &mut FaultPlan) {
    let mut rng = Rng::new(seed).fork(0x3D_71_4F);
    plan.profile.delay.max = Duration::from_micros(400 + rng.below(3000));
    plan.profile.stragglers = 200;
    plan.profile.loss = rng.below(300);
    plan.profile.stalls = rng.below(120);
    plan.profile.sync_latency.max = Duration::from_millis(1);
    plan.faults.clear();

    let interval = Duration::from_millis(20 << rng.below(2));
    let kinds = rng.pick(&CHURN_FAULT_SETS);

    let mut start = Time::ZERO.plus(Duration::from_millis(100));
    while start < plan.fault_phase_end {
        let node = rng.pick(nodes);
        let peer = rng.pick(nodes);
        let duration = rng.between(Duration::from_millis(5), interval);
        let end = start.plus(duration);
        match rng.pick(kinds) {
            ChurnFault::Pause => plan.faults.push((start, Fault::Pause(node, duration))),
            ChurnFault::Cut => {
                plan.faults.push((start, Fault::Cut { from: node, to: peer }));
                plan.faults.push((end, Fault::Heal));
            }
            ChurnFault::Partition => {
                let partition = Fault::Partition(random_partition(&mut rng, nodes));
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
