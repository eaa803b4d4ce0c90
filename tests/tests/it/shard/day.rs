//! Draws the faults of a random run of the sharded store.

use std::time::Duration;

use protocol::Rng;
use sim::{Fault, Plan};

use super::Shape;

/// How long the storm of a random day lasts.
pub const STORM: Duration = Duration::from_millis(2000);

/// The plan of this seed's day. A store of many nodes has as many faults as one of few, so on some
/// days they all hit the same group.
pub fn plan(seed: u64, shape: &Shape) -> Plan {
    let mut rng = Rng::new(seed).fork(0x91_A6);
    let nodes = shape.nodes();
    let some = match rng.below(3) {
        0 => nodes.clone(),
        _ => shape.members(protocol::Gid(rng.below(u64::from(shape.groups) + 1) as u32)),
    };
    let mut plan = Plan::storm(seed, &some, STORM);
    if shape.sleepy > 0 {
        plan.climate.duplication = 0; // As for a store that forgets clients: see `kv::random`.
    }
    for (_, fault) in &mut plan.faults {
        // Whoever is in no group of a partition would be cut off from everybody.
        if let Fault::Partition(groups) = fault {
            let others = nodes.iter().filter(|node| !some.contains(node)).copied();
            match groups.first_mut() {
                Some(first) => first.extend(others),
                None => groups.push(others.collect()),
            }
        }
    }
    plan
}
