//! All tests of the crate.
#![allow(unreachable_pub, reason = "a test binary has no outside")]

mod checkpoints;
mod golden;
mod hostile;
mod node;
mod pinger;
mod scenarios;
mod scene;
mod scripts;
mod search;

#[path = "../../examples/tour.rs"]
mod tour;

#[test]
fn tour_runs() {
    tour::main();
}
