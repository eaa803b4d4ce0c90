//! From a bad day to the few events that made it bad.

use crate::FaultPlan;

/// Minimizes a failing plan by removing ever smaller chunks of faults while `still_fails` holds.
///
/// Calls `still_fails` at most `max_runs` times.
pub fn shrink(
    mut plan: FaultPlan,
    mut max_runs: usize,
    mut still_fails: impl FnMut(&FaultPlan) -> bool,
) -> FaultPlan {
    let mut chunk_len = plan.faults.len().div_ceil(2);
    while chunk_len > 0 && max_runs > 0 {
        let mut start = 0;
        let mut has_shrunk = false;
        while start < plan.faults.len() && max_runs > 0 {
            let mut candidate = plan.clone();
            let end = (start + chunk_len).min(candidate.faults.len());
            candidate.faults.drain(start..end);
            max_runs -= 1;
            if still_fails(&candidate) {
                plan = candidate;
                has_shrunk = true;
            } else {
                start += chunk_len;
            }
        }
        if !has_shrunk {
            chunk_len /= 2;
        }
    }
    plan
}
