//! All tests of the crate.
#![allow(unreachable_pub, reason = "a test binary has no outside")]

mod clerk;
mod disks;
mod golden;
mod hostile;
mod ledger;
mod parts;
mod replica;
mod search;
mod served;
mod shell;
mod sockets;
mod stopping;

#[path = "../../examples/tour.rs"]
mod tour;

#[test]
fn tour_runs() {
    tour::main().expect("the example succeeds");
}
