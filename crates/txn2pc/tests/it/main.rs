//! What transactions may be relied on for, seen from outside.
#![allow(unreachable_pub, reason = "a test binary has no outside")]

mod anomalies;

mod attempts;

mod direct;

mod schedules;

mod scripts;

mod served;

/// The same store that its own tests have.
#[path = "../../../shardkv/tests/it/town.rs"]
#[allow(dead_code, reason = "its own tests use the rest")]
mod town;

#[path = "../../../shardkv/tests/it/stage.rs"]
mod stage;

#[path = "../../examples/tour.rs"]
mod tour;

#[test]
fn the_tour_runs() {
    tour::main().expect("the tour succeeds");
}

sim::planted_bugs! {
    "schedules::resolver_races_with_the_coordinator" => [
        takes_absent_for_no,
        aborts_alone_after_a_yes,
        fence_leaves_no_mark,
    ],
    "schedules::participant_votes_no_and_the_client_moves_on" => [
        no_vote_not_recorded,
        floor_lets_late_prepares_in,
    ],
    "schedules::client_expires_and_is_forgotten" => [
        expiry_drops_finished_records,
        forgets_before_expiry,
        takes_forgotten_for_no,
    ],
}
