//! Random runs of the sharded store.

use super::{Params, params::random_plan};
use crate::simulation::random_runs::{RunSummary, run};

pub fn run_shards(seed: u64) -> RunSummary {
    let params = Params::from_seed(seed);
    run(&params, random_plan(seed, &params))
}

pub fn run_transactions(seed: u64) -> RunSummary {
    let params = Params::with_transactions(seed);
    run(&params, random_plan(seed, &params))
}

/// Runs transactions beside listings, watches, backups and keys that expire.
pub fn run_data_model(seed: u64) -> RunSummary {
    let params = Params { has_data_model: true, ..Params::with_transactions(seed) };
    run(&params, random_plan(seed, &params))
}
