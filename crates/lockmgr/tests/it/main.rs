//! The tests of the lock table and the lock service.

mod commands;
mod formats;
mod leases;
mod limits;
mod model;
mod random;
mod scripts;
mod service;
#[path = "../../examples/tour.rs"]
mod tour;

#[test]
fn tour_runs() {
    tour::main();
}

sim::planted_bugs! {
    "random::table_agrees_with_the_naive_model" => [
        upgrade_barges,
        shares_past_a_queued_writer,
        never_wakes_after_a_cancel,
        newer_edge_overwrites,
        expired_owner_releases,
        token_reused_after_restart,
    ],
}
