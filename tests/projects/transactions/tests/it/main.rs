//! Tests that the verdict on transactions passes right designs, and refuses wrong ones with a reason.
//! The subtler wrong ones are the mutants of the solution.

#[path = "../../../shell.rs"]
mod shell;
#[path = "../../../verdict.rs"]
mod verdict;

use shell::Shell;
use verdict::Judge;

#[test]
fn solution_passes_one_group() {
    Judge::new("solution").assert_passes_stage(1);
}

#[test]
fn solution_passes_all_or_nothing() {
    Judge::new("solution").assert_passes_stage(2);
}

#[test]
fn solution_passes_isolation() {
    Judge::new("solution").assert_passes_stage(3);
}

#[test]
fn solution_passes_deadlocks() {
    Judge::new("solution").assert_passes_stage(4);
}

#[test]
fn solution_passes_crashed_clients() {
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
fn txn2pc_passes_all_stages() {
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
fn design_with_all_keys_in_one_group_is_told_so() {
    Judge::new("one-group").assert_fails(1, "It must not need another group");
}

#[test]
#[ignore = "long"]
fn design_that_relies_on_a_task_of_a_crashed_client_is_told_so() {
    Judge::new("watchdog").assert_fails(5, "No task of that");
}

#[test]
#[ignore = "long"]
fn design_that_writes_an_old_value_again_is_told_so() {
    Judge::new("repeats-writes").assert_fails(3, "has gone back to");
}

#[test]
#[ignore = "long"]
fn real_processes_keep_a_transaction_through_kills() {
    for design in ["solution", "synod"] {
        let mut shell = Shell::start(design);
        shell.expect("if ada 5", "error: that is no command");

        // A new group serves only once all its servers have been up together.
        shell.expect("if-missing bob; put ada 5; put cy 1", "committed: ok; ok");
        shell.expect("kill 1", "killed");
        shell.expect("kill 5", "killed");
        shell.expect("if ada 5; put ada 0 ; append bob 5", "committed: ok; ok");
        shell.expect("if ada 5; put ada 0; append bob 5", "refused");
        shell.expect("get ada; get bob; get dan", r#"committed: "0"; "5"; no value"#);
        shell.quit();
    }
}
