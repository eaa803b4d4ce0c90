//! All tests of the crate.
#![allow(unreachable_pub, reason = "test modules export nothing")]

// Helpers, without tests
mod harness;

// View changes
mod scenarios;

// The pinger, restarts and invalid messages
mod invalid_messages;
mod pinger;
mod recovery;

// Every order of events
mod model_check;

// A real server
mod server;

// Recorded traces and byte formats
mod golden;
mod scripts;

// The example
#[path = "../../examples/quickstart.rs"]
mod quickstart;

#[test]
fn quickstart_runs() {
    quickstart::main();
}
