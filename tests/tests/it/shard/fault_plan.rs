//! Draws the faults of a random run of the sharded store.

use std::time::Duration;

use protocol::Rng;
use sim::{Fault, FaultPlan};

use super::Params;

/// How long the storm of a random day lasts.
pub const FAULT_PHASE: Duration = Duration::from_millis(2000);

/// The plan of this seed's day. A store of many nodes has as many faults as one of few, so on some
/// days they all hit the same group.
pub fn random_plan(seed: u64, params: &Params) -> FaultPlan {
    let mut rng = Rng::new(seed).fork(0x91_A6);
    let nodes = params.nodes();
    let targets = match rng.below(3) {
        0 => nodes.clone(),
        _ => params.members(protocol::Gid(rng.below(u64::from(params.groups) + 1) as u32)),
    };
    let mut plan = FaultPlan::random(seed, &targets, FAULT_PHASE);
    if params.expiring_client_rate > 0 {
        plan.profile.duplication = 0; // As for a store that forgets clients: see `kv::random_run`.
    }
    for (_, fault) in &mut plan.faults {
        // Whoever is in no group of a partition would be cut off from everybody.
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
