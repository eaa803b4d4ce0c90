//! Runs whose sizes, workload and faults are drawn from the seed.

use std::panic::{self, AssertUnwindSafe};

use protocol::Time;
use simulator::{CodeProbes, FaultPlan};

use crate::sim_cluster::{SimCluster, SimStore, StoreParams};

/// How many runs may be spent on shrinking a failed plan.
const MAX_SHRINK_RUNS: usize = 300;

// The rare states that `cargo xtask soak` must reach, as labels of code probes (see `CodeProbes`).
const COMMON_PROBES: &[&str] = &[
    "log truncated",
    "restart with truncated records",
    "restart after all nodes were down",
    "client gave up",
    "message lost",
    "write torn by a power cut",
    "event waited at a slow node",
];

/// About one run in a hundred reaches this state, so a test with few runs can miss it by chance.
const LONG_DELAY_PROBE: &str = "message delayed by 4-5 s";
/// The number of runs from which a test must reach [`LONG_DELAY_PROBE`].
const RUNS_FOR_LONG_DELAY: usize = 600;

/// The probe counts of a run, and the hash of its events.
pub type RunSummary = (CodeProbes, u64);

/// Runs a fault plan. When replaying a failure, also prints a minimal plan that reproduces it.
pub fn run<S: SimStore>(params: &dyn StoreParams<Store = S>, plan: FaultPlan) -> RunSummary {
    let attempt = |plan: &FaultPlan| {
        panic::catch_unwind(AssertUnwindSafe(|| {
            let mut cluster = SimCluster::start(params, plan.clone());
            cluster.run_for(plan.fault_phase_end.since(Time::ZERO));
            (cluster.quiesce_and_verify(), cluster.world.hash())
        }))
    };
    let failure = match attempt(&plan) {
        Ok(summary) => return summary,
        Err(failure) => failure,
    };

    if simulator::is_replay() && !simulator::is_tracing() && !simulator::is_recording() {
        println!("{params:?}");
        shrink(plan, &|plan| {
            let message = simulator::panic_text(&*attempt(plan).err()?);
            // A failure message starts with the name of the violated invariant.
            message.split([':', '\n']).next().map(str::to_owned)
        });
    }
    panic::resume_unwind(failure)
}

/// Prints the smallest plan found that violates the same invariant as `plan`. `violation` runs a
/// plan and returns the name of the violated invariant.
fn shrink(plan: FaultPlan, violation: &dyn Fn(&FaultPlan) -> Option<String>) {
    // Most of these runs panic, and their messages would bury the result.
    let hook = panic::take_hook();
    panic::set_hook(Box::new(|_| {}));
    let original = violation(&plan);
    let plan = simulator::shrink(plan, MAX_SHRINK_RUNS, |plan| violation(plan) == original);
    panic::set_hook(hook);

    println!("{:?}\nthese faults suffice to reproduce the failure:", plan.profile);
    for (at, fault) in &plan.faults {
        println!("{:>12}  {fault:?}", at.to_string());
    }
}

/// Returns how many of `runs` must reach a common state: half of them. The few seeds of a shallow
/// run say little about a share, so one run is enough there.
pub fn enough_runs(runs: usize) -> usize {
    if simulator::is_shallow() { 1 } else { runs.div_ceil(2) }
}

/// Runs `count` seeds, and asserts that the runs did enough work to be meaningful.
pub fn run_seeds(
    count: u64,
    run: fn(u64) -> RunSummary,
    required_probes: &[&str],
) -> Vec<RunSummary> {
    let runs = simulator::seeds(count, run);
    if simulator::is_replay() {
        return runs;
    }

    let runs_reaching =
        |label, min| runs.iter().filter(|(probes, _)| probes.count(label) >= min).count();
    for (label, min) in [("event", 2000), ("acknowledged", 50)] {
        let choice = format!("half of the runs count `{label}` at least {min} times");
        simulator::assert_choice(runs_reaching(label, min) >= enough_runs(runs.len()), &choice);
    }

    let mut labels = COMMON_PROBES.to_vec();
    if runs.len() >= RUNS_FOR_LONG_DELAY {
        labels.push(LONG_DELAY_PROBE);
    }
    labels.extend(required_probes);
    for label in labels {
        println!("{:>6} runs: {label}", runs_reaching(label, 1));
        assert!(!simulator::is_soak() || runs_reaching(label, 1) > 0, "never reached: {label}");
    }
    runs
}
