//! Tests of cross-group transactions.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

mod anomalies;
mod attempts;
mod direct;
mod end_to_end;
mod model_check;
mod scripts;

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
}
