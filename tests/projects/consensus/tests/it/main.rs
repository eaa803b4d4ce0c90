//! The judge passes two different designs, and explains why it fails the wrong ones.
//!
//! Each failure must also fit a screen, which `verdict` checks.

#[path = "../../../verdict.rs"]
mod verdict;

use verdict::Judge;

const SOLUTION: Judge = Judge::new("solution");

#[test]
fn solution_passes_stage_elect() {
    SOLUTION.assert_passes_stage(1);
}

#[test]
fn solution_passes_stage_replicate() {
    SOLUTION.assert_passes_stage(2);
}

#[test]
fn solution_passes_stage_restart() {
    SOLUTION.assert_passes_stage(3);
}

#[test]
fn solution_passes_stage_competing_leaders() {
    SOLUTION.assert_passes_stage(4);
}

#[test]
fn solution_passes_stage_reads() {
    SOLUTION.assert_passes_stage(5);
}

#[test]
fn solution_passes_stage_snapshots() {
    SOLUTION.assert_passes_stage(6);
}

#[test]
fn solution_passes_stage_random_faults() {
    SOLUTION.assert_passes_stage(7);
}

#[test]
fn paxos_of_synod_passes() {
    Judge::new("synod").assert_passes();
}

#[test]
fn starter_fails_for_lack_of_a_leader() {
    Judge::new("starter").assert_fails(1, "`Role::Leader`");
}

#[test]
fn failure_shows_tracing_lines_of_the_design() {
    Judge::new("starter").assert_fails(1, "logs: n1 has started, and has no protocol yet");
}

#[test]
fn design_that_never_syncs_passes_two_stages_and_then_loses_an_entry() {
    Judge::new("never-syncs")
        .assert_fails(3, "A committed entry has changed: n1 outputs entry 1 as [c");
}

#[test]
fn design_that_spins_is_stopped_with_its_node_and_call() {
    Judge::new("spins").with_cpu_seconds(1).assert_fails(1, "while n1 was in `recover`");
}

#[test]
fn seed_repeats_its_run() {
    SOLUTION.assert_seed_repeats_its_run();
}
