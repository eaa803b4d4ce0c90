//! Runs whose sizes, workload and faults are drawn from the seed.

use std::time::Duration;

use layer_simulations::{
    pb::{Params, params::random_plan, random_run::run_pb},
    random_runs::{run, run_seeds},
    sim_cluster::scenario,
    slow_hardware::{self, workload},
};
use protocol::Time;
use simulator::power_cut_plan;

/// The rare states that `cargo xtask soak` must reach, as labels of code probes.
const PROBES: &[&str] = &[
    "primary deposed by its backup",
    "client interrupted",
    "refused as not primary",
    "state transfer resumed",
    "primary crashed with the last chunk in flight",
    "backup promoted right after the last chunk",
    "retry answered from the session",
    "retry answered from transferred sessions",
    "primary recovered from disk",
    "backup recovered from disk and took over",
    "primary restarted empty, backup promoted",
    "backup reported lost",
    "forward of an old view refused",
    "power lost during a checkpoint",
    "view service restarted",
    "last copy of the data lost",
    "start refused without a disk",
    "state compared with a twin node",
    "duplicate request was idempotent",
];

#[test]
fn pb_survives_faults() {
    let runs = run_seeds(200, run_pb, PROBES);
    let lost =
        runs.iter().filter(|(probes, _)| probes.count("last copy of the data lost") > 0).count();
    let is_rare = simulator::is_replay() || lost * 5 < runs.len();
    simulator::assert_choice(
        is_rare,
        "less than a fifth of these runs lose the last copy of the data",
    );
}

#[test]
fn durable_pb_survives_power_cuts() {
    scenario(40, |seed| {
        let mut params = Params { is_durable: true, ..Params::from_seed(seed) };
        if seed.is_multiple_of(2) {
            // A checkpoint advances with the bytes that clients write, so small values finish few.
            params.workload.mix.padding_rate = 500;
            params.workload.mix.max_padding_bytes = 40_000;
        }
        let mut plan = power_cut_plan(seed, &params.nodes());
        // The first view needs time to form.
        plan.faults.retain(|(at, _)| at.since(Time::ZERO) > Duration::from_millis(300));
        run(&params, plan);
    });
}

#[test]
fn pb_makes_progress_on_slow_hardware() {
    scenario(15, |seed| {
        let params = Params { is_durable: true, workload: workload(seed), ..Params::new(3) };
        slow_hardware::run(&params, random_plan(seed, &params));
    });
}
