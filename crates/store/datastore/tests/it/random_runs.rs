//! Runs whose sizes, workload and faults are drawn from the seed.

use layer_simulations::{
    random_runs::{enough_runs, run, run_seeds},
    shard::{Params, params::random_plan, random_run::run_data_model},
    sim_cluster::scenario,
};

/// The states that half of all runs must reach, as labels of code probes.
const COMMON_PROBES: &[&str] =
    &["keys listed", "backup taken", "key expired", "watched shard moved"];
/// The rare states that `cargo xtask soak` must reach.
const RARE_PROBES: &[&str] = &[
    "plain write met a lock",
    "plain get met a lock",
    "plain write met a pause",
    "backup repeated with a longer pause",
    "client corrected its clock",
];

#[test]
fn listings_watches_backups_and_expiry_survive_faults() {
    let runs = run_seeds(60, run_data_model, &[COMMON_PROBES, RARE_PROBES].concat());
    for label in COMMON_PROBES.iter().filter(|_| !simulator::is_replay()) {
        let reached = runs.iter().filter(|(probes, _)| probes.count(label) > 0).count();
        assert!(reached >= enough_runs(runs.len()), "only {reached} runs: {label}");
    }
}

#[test]
fn listings_watches_backups_and_expiry_survive_faults_with_a_slow_state_machine() {
    scenario(6, |seed| {
        let mut params = Params::with_data_model(seed);
        params.group.slow_call_rate = 2 << (seed % 4);
        run(&params, random_plan(seed, &params));
    });
}
