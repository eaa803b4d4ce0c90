//! Draws the faults of a random run of the sharded store.

use std::time::Duration;

use protocol::Rng;
use sim::{Fault, FaultPlan};

use super::Params;

pub const FAULT_PHASE: Duration = Duration::from_millis(2000);

/// Draws the fault plan for `seed`. The fault rate does not grow with the number of nodes, so most
/// plans concentrate their faults on one group.
pub fn random_plan(seed: u64, params: &Params) -> FaultPlan {
    let mut rng = Rng::new(seed).fork(0x91_A6);
    let nodes = params.nodes();
    let targets = match rng.below(3) {
        0 => nodes.clone(),
        _ => params.members(protocol::Gid(rng.below(u64::from(params.groups) + 1) as u32)),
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
