//! Tests of the shardmaster.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

// Helpers, without tests
mod fixture;

// Keys, shards and their balance
mod balance;
mod partition;

// Configurations and client ids
mod client_ids;
mod configurations;
mod members;

// The client, as the servers of any sharded store use it
mod groups;

// Rebalancing by load
mod rebalance;

// Recorded traces and byte formats
mod golden;
mod scripts;

// The example
#[path = "../../examples/quickstart.rs"]
mod quickstart;

#[test]
fn quickstart_runs() {
    quickstart::main().expect("the example succeeds");
}
