//! Tests that the verdict on a primary/backup store passes right designs, and refuses wrong ones with a
//! reason. The subtler wrong ones are the mutants of the solution.

#[path = "../../../shell.rs"]
mod shell;
#[path = "../../../verdict.rs"]
mod verdict;

use shell::Shell;
use verdict::Judge;

#[test]
fn solution_passes_one_server() {
    Judge::new("solution").assert_passes_stage(1);
}

#[test]
fn solution_passes_retries() {
    Judge::new("solution").assert_passes_stage(2);
}

#[test]
fn solution_passes_failover() {
    Judge::new("solution").assert_passes_stage(3);
}

#[test]
fn solution_passes_new_backup() {
    Judge::new("solution").assert_passes_stage(4);
}

#[test]
fn solution_passes_deposed_primary() {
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
fn pbservice_passes_all_stages() {
    Judge::new("synod").assert_passes();
}

#[test]
#[ignore = "long"]
fn pbservice_without_disks_passes_all_stages() {
    Judge::new("synod-in-memory").assert_passes();
}

#[test]
#[ignore = "long"]
fn seed_repeats_its_run() {
    Judge::new("solution").assert_seed_repeats_its_run();
    Judge::new("synod").assert_seed_repeats_its_run();
}

#[test]
#[ignore = "long"]
fn single_server_passes_all_stages_before_the_failover() {
    Judge::new("one-server").assert_fails(3, "must be answered within 20 s");
}

#[test]
#[ignore = "long"]
fn design_that_keeps_its_data_at_the_view_service_is_refused() {
    Judge::new("at-the-view-service").assert_fails(3, "not at the view service");
}

#[test]
#[ignore = "long"]
fn design_whose_clients_relay_the_state_passes_all_stages() {
    Judge::new("relayed").assert_passes();
}

#[test]
#[ignore = "long"]
fn early_acknowledgment_is_caught_although_clients_relay_the_state() {
    Judge::new("relayed-acknowledges-early").assert_fails(4, "a get must see each write");
}

#[test]
#[ignore = "long"]
fn explanation_shows_the_late_copy_that_has_undone_a_write() {
    // The line of the late copy is the only one that ends with these words.
    Judge::new("relayed-takes-older-state").assert_fails(3, "(2 times so far)");
}

#[test]
#[ignore = "long"]
fn explanation_shows_that_a_backup_awaits_an_acknowledgment() {
    Judge::new("relayed-never-acknowledges").assert_fails(3, "until it calls `acknowledge(2)`");
}

#[test]
#[ignore = "long"]
fn real_backup_takes_over_from_a_killed_primary() {
    let mut shell = Shell::start("solution");
    let primary = shell.await_log(&[1, 2, 3], "has acknowledged view");

    // The transfer is over, so the backup has this write only if the primary forwards it.
    shell.expect("put greeting hello", "ok");
    shell.expect(&format!("kill {primary}"), "killed");
    shell.expect("get greeting", r#""hello""#);
    shell.quit();
}

#[test]
#[ignore = "long"]
fn real_pbservice_keeps_a_value_through_kills_of_all_servers() {
    let mut shell = Shell::start("synod");
    shell.expect("put greeting hello", "ok");
    for server in 1..=3 {
        shell.expect(&format!("kill {server}"), "killed");
    }
    for server in 1..=3 {
        shell.expect(&format!("start {server}"), "started");
    }
    shell.expect("get greeting", r#""hello""#);
    shell.quit();
}
