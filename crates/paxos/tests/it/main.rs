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
