//! Tests of the clerk, sessions, the replica and the conformance suites.

mod broken;
mod clerk;
mod conformance;
mod golden;
mod paged_map;
mod read_queue;
mod replica;
mod scripts;
mod server;
mod sessions;
mod snapshot_transfer;
mod snapshot_worker;

#[path = "../../examples/quickstart.rs"]
mod quickstart;

#[test]
fn quickstart_runs() {
    quickstart::main();
}
