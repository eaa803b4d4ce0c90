//! Tests of cross-group transactions.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

// Helpers, without tests
mod fixture;

// The votes of one shard
mod votes;

// Counting the votes
mod decisions;

// One group
mod full_group;
mod results;
mod state_machine;
mod txn;
mod txn_scheduler;

// Retries and migration
mod clerk;
mod transfer;

// One transaction at a time
mod attempts;

// Every order of messages
mod model_check;

// Real servers: isolation, fairness and outages
mod anomalies;
mod end_to_end;
mod large;
mod outages;
mod requests;
mod shared_client;

// Simulated scenarios
mod scenarios;

// Simulated random faults
mod random_runs;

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

/// The simulations spend a third of their time in the system's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
