//! Tests of cross-group transactions.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

mod anomalies;
mod attempts;
mod direct;
mod end_to_end;
mod model_check;
mod outages;
mod scripts;
mod shared_client;

/// Shared with the tests of `shardkv`.
#[path = "../../../shardkv/tests/it/test_cluster.rs"]
#[allow(dead_code, reason = "the tests of shardkv use the rest")]
mod test_cluster;

#[path = "../../../shardkv/tests/it/harness.rs"]
mod harness;

#[path = "../../examples/quickstart.rs"]
mod quickstart;

#[test]
fn quickstart_runs() {
    quickstart::main().expect("the example succeeds");
}

sim::mutants! {
    "model_check::resolver_races_with_coordinator" => [
        takes_absent_for_no,
        aborts_alone_after_a_yes,
        fence_leaves_no_mark,
    ],
    "model_check::participant_votes_no_and_client_continues" => [
        no_vote_not_recorded,
        accepts_closed_requests,
    ],
    "model_check::client_expires_and_is_forgotten" => [
        expiry_drops_finished_records,
        forgets_before_expiry,
        takes_forgotten_for_no,
    ],
    "model_check::leader_refuses_prepare_without_voting" => [takes_clock_refusal_for_no],
    "outages::unreachable_group_does_not_hide_other_orphans" => [orphan_scan_always_starts_over],
    "outages::coordinators_end_while_group_is_away" => [coordinator_never_gives_up],
    "shared_client::open_transaction_does_not_stop_others" => [waits_for_full_session],
    "shared_client::commit_overtakes_requests_that_wait_for_it" => [unlock_queues_behind_waiters],
}
