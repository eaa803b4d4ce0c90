//! Tests that the verdict on a replicated store passes right designs, and refuses wrong ones with a reason.
//! The subtler wrong ones are the mutants of the solution.

#[path = "../../../shell.rs"]
mod shell;
#[path = "../../../verdict.rs"]
mod verdict;

use shell::Shell;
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

#[test]
#[ignore = "long"]
fn real_processes_keep_a_value_through_kills() {
    for design in ["solution", "synod"] {
        let mut shell = Shell::start(env!("CARGO_BIN_EXE_node-replicated-store"), design);
        shell.expect("put greeting hello", "ok");
        shell.expect("kill 1", "killed");
        shell.expect("append greeting ' world'", "ok");

        // One server cannot answer. The request waits until a second one is back.
        shell.expect("kill 2", "killed");
        shell.expect("get greeting", "no answer yet");
        shell.expect("start 1", r#"`get greeting` is answered: "hello world""#);

        shell.expect("kill 1", "killed");
        shell.expect("kill 3", "killed");
        shell.expect("start 2", "started");
        shell.expect("start 3", "started");
        shell.expect("get greeting", r#""hello world""#);
        shell.quit();
    }
}

#[test]
fn shell_refuses_wrong_commands_and_goes_on() {
    let mut shell = Shell::start(env!("CARGO_BIN_EXE_node-replicated-store"), "solution");
    shell.expect("put greeting", "error: that is no command");
    shell.expect("kill 7", "error: there is no server n7");
    shell.expect("start 1", "error: n1 is running");
    shell.quit();
}
