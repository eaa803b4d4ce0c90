//! All tests of the crate.
#![allow(unreachable_pub, reason = "a test binary has no outside")]

mod golden;
mod group;
#[cfg(feature = "net")]
mod node;
mod replica;
mod scenarios;
mod scripts;
mod search;
mod weather;

#[path = "../../examples/tour.rs"]
mod tour;

#[test]
fn tour_runs() {
    tour::main();
}

#[cfg(feature = "net")]
#[path = "../../examples/tour_node.rs"]
mod tour_node;

#[cfg(feature = "net")]
#[test]
fn tour_node_runs() {
    tour_node::main().expect("the example succeeds");
}

// The simulations in `tests` hunt the other bugs of this crate. They need hundreds of seeds for these.
sim::planted_bugs! {
    "replica::rules::p2c_the_highest_vote_binds" => [adopts_first_reported],
    "replica::rules::votes_at_different_ballots_do_not_add_up" => [counts_mixed_ballots],
}
