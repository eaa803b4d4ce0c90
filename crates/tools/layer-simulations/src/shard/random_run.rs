//! Random runs of the sharded store, one for each layer.

use super::{Params, params::random_plan};
use crate::random_runs::{RunSummary, run};

/// Runs `shardkv`: operations on single keys, while shards move.
pub fn run_shards(seed: u64) -> RunSummary {
    let params = Params::from_seed(seed);
    run(&params, random_plan(seed, &params))
}

/// Runs `txn2pc`: transactions, and plain operations on their keys.
#[cfg(feature = "txn2pc")]
pub fn run_transactions(seed: u64) -> RunSummary {
    let params = Params::with_transactions(seed);
    run(&params, random_plan(seed, &params))
}

/// Runs `txn2pc` through a long outage of whole groups.
#[cfg(feature = "txn2pc")]
pub fn run_outage(seed: u64) -> RunSummary {
    let params = Params::with_outage(seed);
    run(&params, random_plan(seed, &params))
}

/// Runs `datastore`: transactions beside listings, watches, backups and keys that expire.
#[cfg(feature = "datastore")]
pub fn run_data_model(seed: u64) -> RunSummary {
    let params = Params::with_data_model(seed);
    run(&params, random_plan(seed, &params))
}
