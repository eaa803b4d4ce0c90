//! All tests of the crate.
#![allow(unreachable_pub, reason = "a test binary has no outside")]

mod checkpoints;
mod golden;
mod harness;
mod invalid_messages;
mod model_check;
mod pinger;
mod scenarios;
mod scripts;
mod server;

#[path = "../../examples/quickstart.rs"]
mod quickstart;

#[test]
fn quickstart_runs() {
    quickstart::main();
}
