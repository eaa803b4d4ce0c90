//! Tests that the verdict on a replicated store passes right designs, and refuses wrong ones with a reason.
//! The subtler wrong ones are the mutants of the solution.

#[path = "../../../shell.rs"]
mod shell;
#[path = "../../../verdict.rs"]
mod verdict;

use shell::Shell;
use verdict::Judge;

#[test]
fn solution_passes_one_client() {
    Judge::new("solution").assert_passes_stage(1);
}

#[test]
fn solution_passes_retries() {
    Judge::new("solution").assert_passes_stage(2);
}

#[test]
fn solution_passes_partitions() {
    Judge::new("solution").assert_passes_stage(3);
}

#[test]
fn solution_passes_restarts() {
    Judge::new("solution").assert_passes_stage(4);
}

#[test]
fn solution_passes_bounded_log() {
    Judge::new("solution").assert_passes_stage(5);
}

#[test]
fn solution_passes_random_faults() {
    Judge::new("solution").assert_passes_stage(6);
}

#[test]
fn starter_fails_the_first_stage() {
    Judge::new("starter").assert_fails(1, "write `execute`");
}

#[test]
#[ignore = "long"]
fn kvpaxos_passes_all_stages() {
    Judge::new("synod").assert_passes();
}

#[test]
#[ignore = "long"]
fn seed_repeats_its_run() {
    Judge::new("solution").assert_seed_repeats_its_run();
    Judge::new("synod").assert_seed_repeats_its_run();
}

#[test]
#[ignore = "long"]
fn design_that_spins_is_told_where() {
    Judge::new("spins").with_cpu_seconds(1).assert_fails(1, "n1 spins");
}

#[test]
#[ignore = "long"]
fn real_processes_keep_a_value_through_kills() {
    for design in ["solution", "synod"] {
        let mut shell = Shell::start(design);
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
    let mut shell = Shell::start("solution");
    shell.expect("put greeting", "error: that is no command");
    shell.expect(r#"put j {"a":1}"#, "error: a word would not be taken as you typed it");
    shell.expect("put issue number #12", "error: a word would not be taken as you typed it");
    shell.expect("kill 7", "error: there is no server n7");
    shell.expect("start 1", "error: n1 is running");
    shell.quit();
}
