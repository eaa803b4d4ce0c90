//! Tests of the shardmaster.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

mod balance;
mod change;
mod client_ids;
mod fixture;
mod golden;
mod partition;
#[path = "../../examples/tour.rs"]
mod tour;
mod work;

#[test]
fn tour_runs() {
    tour::main().expect("the tour succeeds");
}
