//! Tests of the sharded store.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

mod admission;
mod clerk;
mod fixture;
mod golden;
mod group;
mod mover;
mod moves;
mod plan;
mod scripts;
mod served;
mod stage;
#[path = "../../examples/tour.rs"]
mod tour;
mod town;
mod transfer;

#[test]
fn tour_runs() {
    tour::main().expect("the tour succeeds");
}
