//! Tests of the clerk, sessions, the replica and the conformance suites.

// Sessions
mod sessions;

// The clerk
mod budget;
mod clerk;

// One replica
mod backlog;
mod clock;
mod read_queue;
mod replica;
mod scheduling;

// Snapshots
mod snapshot_transfer;
mod snapshot_worker;

// The conformance suites
mod conformance;
mod decoding;
mod flawed_state_machines;

// Real servers
mod local;
mod membership;
mod mistakes;
mod other_group;
mod server;
mod service;
mod slow_service;
mod versions;

// Recorded traces and byte formats
mod golden;
mod scripts;

// The examples
mod queue;
#[path = "../../examples/quickstart.rs"]
mod quickstart;
mod web;

#[test]
fn quickstart_runs() {
    quickstart::main();
}
