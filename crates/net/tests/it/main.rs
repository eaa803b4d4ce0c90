//! The whole crate at work: servers, peers and drivers on every network, and what hostile bytes,
//! broken connections and bad weather do to them.

#![allow(unreachable_pub, reason = "modules of one test binary; nothing is reachable from outside")]

mod broken;
mod codec;
mod driving;
mod golden;
mod greeting;
mod hostile;
mod keeper;
mod networks;
#[path = "../../src/pending_replies.rs"]
mod pending_replies;
mod reconnect;
mod stopping;
#[path = "../../examples/tour.rs"]
mod tour;
mod toy;

#[test]
fn the_tour_runs() {
    tour::main().unwrap();
}
