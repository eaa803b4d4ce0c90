//! Tests of cross-group transactions.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

mod anomalies;

mod attempts;

mod direct;

mod model_check;

mod scripts;

mod end_to_end;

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
    "schedules::resolver_races_with_the_coordinator" => [
        takes_absent_for_no,
        aborts_alone_after_a_yes,
        fence_leaves_no_mark,
    ],
    "schedules::participant_votes_no_and_the_client_moves_on" => [
        no_vote_not_recorded,
        accepts_closed_requests,
    ],
    "schedules::client_expires_and_is_forgotten" => [
        expiry_drops_finished_records,
        forgets_before_expiry,
        takes_forgotten_for_no,
    ],
}
