//! A fault plan for groups whose leader has a lease.

use simulator::{Fault, FaultPlan};

/// Replaces slow nodes with clocks that drift as much as leases tolerate.
pub fn with_drift(mut plan: FaultPlan) -> FaultPlan {
    for (_, fault) in &mut plan.faults {
        if let Fault::Slow { node, .. } = *fault {
            *fault = Fault::Drift { node, millis: 10 * paxos::core::MAX_CLOCK_DRIFT_PERCENT };
        }
    }
    plan
}
