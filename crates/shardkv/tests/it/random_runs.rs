//! Runs whose sizes, workload and faults are drawn from the seed.

use layer_simulations::{
    random_runs::{run, run_seeds},
    shard::{Params, params::random_plan, random_run::run_shards},
    sim_cluster::scenario,
};

/// The rare states that `cargo xtask soak` must reach, as labels of code probes.
const PROBES: &[&str] = &[
    "client used a stale shard map",
    "client expired",
    "outcome unknown",
    "write refused for space",
    "limit of responses reached",
    "limit of a chunk reached",
    "limit of waiting calls reached",
    "request of a migrator failed",
    "shard returned to an earlier owner",
    "leader replaced while receiving a shard",
    "leader replaced while sending a shard",
    "retry answered after a move",
    "snapshot restored with a partially received shard",
    "frozen shard had no new owner",
    "migrated shard dropped",
    "value chosen by a second leader",
    "snapshot taken",
    "snapshot installed from a peer",
];

#[test]
fn shards_survive_faults() {
    run_seeds(100, run_shards, PROBES);
}

#[test]
fn eight_groups_survive_faults() {
    scenario(10, |seed| {
        let params = Params { groups: 8, shards: 10, ..Params::from_seed(seed) };
        run(&params, random_plan(seed, &params));
    });
}
