//! The clerk, sessions, the replica, and the conformance suites.

mod aside;
mod broken;
mod clerk;
mod golden;
mod questions;
mod replica;
mod sessions;
mod suites;
mod wire;

#[path = "../../examples/tour.rs"]
mod tour;

#[test]
fn tour_runs() {
    tour::main();
}
