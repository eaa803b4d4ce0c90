//! Tests that the verdict on a replicated store passes right designs, and refuses wrong ones with a reason.
//! The subtler wrong ones are the mutants of the solution.

#[path = "../../../verdict.rs"]
mod verdict;

use verdict::Judge;

const fn judge(design: &'static str) -> Judge {
    Judge::new(env!("CARGO_BIN_EXE_judge-replicated-store"), design)
}

#[test]
fn solution_passes_one_client() {
    judge("solution").assert_passes_stage(1);
}

#[test]
fn solution_passes_retries() {
    judge("solution").assert_passes_stage(2);
}

#[test]
fn solution_passes_partitions() {
    judge("solution").assert_passes_stage(3);
}

#[test]
fn solution_passes_restarts() {
    judge("solution").assert_passes_stage(4);
}

#[test]
fn solution_passes_bounded_log() {
    judge("solution").assert_passes_stage(5);
}

#[test]
fn solution_passes_random_faults() {
    judge("solution").assert_passes_stage(6);
}

#[test]
fn starter_fails_the_first_stage() {
    judge("starter").assert_fails(1, "write `execute`");
}

#[test]
#[ignore = "long"]
fn kvpaxos_passes_all_stages() {
    judge("synod").assert_passes();
}

#[test]
#[ignore = "long"]
fn seed_repeats_its_run() {
    judge("solution").assert_seed_repeats_its_run();
    judge("synod").assert_seed_repeats_its_run();
}

#[test]
#[ignore = "long"]
fn design_that_spins_is_told_where() {
    judge("spins").with_cpu_seconds(1).assert_fails(1, "n1 spins");
}
