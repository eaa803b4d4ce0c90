//! Tests of the state machine alone, and of three-replica clusters with clients.

mod cluster;
mod conformance;
mod golden;
mod memory;
mod multi_key;
mod multi_key_client;
mod scripts;
mod shutdown;
mod store;
mod validation;

#[path = "../../examples/quickstart.rs"]
mod quickstart;

#[test]
fn quickstart_runs() {
    quickstart::main().unwrap();
}

/// Converts a string to `Bytes`.
fn b(text: &str) -> bytes::Bytes {
    text.to_owned().into()
}
