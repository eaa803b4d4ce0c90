//! All tests of the crate.
#![allow(unreachable_pub, reason = "test modules export nothing")]

mod golden;
mod harness;
mod invalid_messages;
mod model_check;
mod pinger;
mod recovery;
mod scenarios;
mod scripts;
mod server;

#[path = "../../examples/quickstart.rs"]
mod quickstart;

#[test]
fn quickstart_runs() {
    quickstart::main();
}
