//! Tests of the state machine alone, and of three-replica clusters with clients.

// Helpers, without tests
mod harness;

// Single keys
mod store;

// Several keys and scans
mod multi_key;

// Determinism and snapshots
mod conformance;

// Three servers and their clients
mod end_to_end;
mod multi_key_client;
mod shutdown;
mod validation;

// Simulated scenarios
mod scenarios;

// Simulated random faults
mod random_runs;

// Memory
mod memory;

// Recorded traces and byte formats
mod golden;
mod scripts;

use simulator::b;

// The example
#[path = "../../examples/quickstart.rs"]
mod quickstart;

#[test]
fn quickstart_runs() {
    quickstart::main().unwrap();
}
