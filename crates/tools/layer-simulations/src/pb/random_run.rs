//! Random runs of the primary/backup store.

use super::{Params, params::random_plan};
use crate::random_runs::{RunSummary, run};

pub fn run_pb(seed: u64) -> RunSummary {
    let params = Params::from_seed(seed);
    run(&params, random_plan(seed, &params))
}
