//! Tests that the verdict on a sharded store passes right designs, and refuses wrong ones with a reason.
//! The subtler wrong ones are the mutants of the solution.

#[path = "../../../shell.rs"]
mod shell;
#[path = "../../../verdict.rs"]
mod verdict;

use shell::Shell;
use verdict::Judge;

#[test]
fn solution_passes_fixed_shards() {
    Judge::new("solution").assert_passes_stage(1);
}

#[test]
fn solution_passes_joins_and_leaves() {
    Judge::new("solution").assert_passes_stage(2);
}

#[test]
fn solution_passes_retries_across_a_move() {
    Judge::new("solution").assert_passes_stage(3);
}

#[test]
fn solution_passes_other_shards_keep_serving() {
    Judge::new("solution").assert_passes_stage(4);
}

#[test]
fn solution_passes_old_copies_go() {
    Judge::new("solution").assert_passes_stage(5);
}

#[test]
fn solution_passes_crashes_within_a_move() {
    Judge::new("solution").assert_passes_stage(6);
}

#[test]
fn solution_passes_random_faults() {
    Judge::new("solution").assert_passes_stage(7);
}

#[test]
fn starter_fails_the_first_stage() {
    Judge::new("starter").assert_fails(1, "write `execute`");
}

#[test]
fn design_that_sends_all_keys_to_one_group_is_told_so() {
    Judge::new("one-group")
        .assert_fails(1, "a group must serve its own shards without the other groups");
    Judge::new("one-group")
        .assert_fails(1, "The key 1a is in shard 1, which group 2 (n4, n5, n6) owns");
}

#[test]
#[ignore = "long"]
fn shardkv_passes_all_stages() {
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
fn real_processes_keep_a_value_through_a_move_and_kills() {
    for design in ["solution", "synod"] {
        let mut shell = Shell::start(design);
        shell.expect("put 0a hello", "ok");
        shell.expect("map", "group 1 (n1, n2, n3) owns the shards [0, 3, 6]");
        shell.expect("move 0 1", "error: ");
        shell.expect("move 0 4", "error: that is no command");

        shell.expect("kill 1", "killed");
        shell.expect("kill 4", "killed");
        shell.expect("move 0 2", "group 2 (n4, n5, n6) owns the shards [0, 1, 4, 7]");
        shell.expect("append 0a ' world'", "ok");
        shell.expect("leave 2", "configuration 3");
        shell.expect("get 0a", r#""hello world""#);
        shell.quit();
    }
}
