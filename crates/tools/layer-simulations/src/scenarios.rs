//! Runs simulations that follow a script, each over several seeds. A store's `script` has its setups.
//!
//! The first argument of `scenario` and `scenario_on` is the number of seeds. Loss rates are per
//! mille. The argument of `Rng::fork` is an arbitrary label for an independent random sequence.

use crate::sim_cluster::{SimCluster, SimStore};

/// The loss rate of reliable links.
pub const NO_LOSS: u64 = 0;

/// Builds a store from a seed.
pub type Setup<S> = Box<dyn Fn(u64) -> S>;

/// Runs `script` on a new cluster for each of `count` seeds, and verifies each run.
pub fn scenario_on<S: SimStore>(
    count: u64,
    setup: Setup<SimCluster<S>>,
    script: fn(&mut SimCluster<S>, u64),
) {
    simulator::seeds(count, |seed| {
        let mut cluster = setup(seed);
        script(&mut cluster, seed);
        cluster.quiesce_and_verify();
    });
}
