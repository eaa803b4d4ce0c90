//! Tests of the sharded store.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

mod clerk;
mod end_to_end;
mod fixture;
mod golden;
mod handover;
mod harness;
mod kept_reads;
mod master_calls;
mod migrator;
mod model_check;
#[path = "../../examples/quickstart.rs"]
mod quickstart;
mod scripts;
mod state_machine;
mod test_cluster;
mod transfer;
mod txn;
mod txn_scheduler;

#[test]
fn quickstart_runs() {
    quickstart::main().expect("the example succeeds");
}

sim::mutants! {
    "kept_reads::oldest_values_are_discarded_but_request_stays_done" => [
        keeps_all_read_values,
        discards_record_with_its_values,
    ],
    "master_calls::waiting_requests_share_a_failure" => [asks_shardmaster_in_turn],
    "master_calls::failed_renewal_does_not_make_id_younger" => [notes_renewal_before_success],
    "txn_scheduler::slow_clock_does_not_win_conflict" => [accepts_slow_clocks],
    "txn_scheduler::stuck_transaction_is_reported_rarely_until_a_request_waits" => [
        stuck_checks_never_slow_down,
        stuck_checks_ignore_new_waiters,
    ],
}
