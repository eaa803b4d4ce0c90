//! The tests of the lock table and the lock service.

mod commands;
mod golden;
mod leases;
mod limits;
#[path = "../../examples/quickstart.rs"]
mod quickstart;
mod random;
mod reference_model;
mod scripts;
mod service;

#[test]
fn quickstart_runs() {
    quickstart::main();
}

sim::mutants! {
    "service::holder_keeps_its_lock_while_replies_are_slower_than_one_attempt" => [
        gives_up_slow_renewals,
    ],
    "service::holder_with_slow_replies_stops_using_its_lock_before_the_next_grant" => [
        lease_counts_from_the_reply,
    ],
    "random::table_matches_reference_model" => [
        upgrade_ignores_holders,
        reader_overtakes_queued_writer,
        never_wakes_after_a_cancel,
        newer_edge_overwrites,
        expired_owner_releases,
        token_reused_after_restart,
    ],
}
