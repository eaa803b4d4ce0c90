//! Tests of the sharded store.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

// Helpers, without tests
mod fixture;

// Who serves a shard
mod ownership;

// Writes in one group
mod state_machine;

// Copying a shard
mod transfer;

// Groups that fail, and what a higher layer needs
mod handover;
mod layer;
mod lost_groups;
mod reservations;

// The clerk
mod clerk;

// Migration with messages in any order
mod model_check;

// Real servers
mod end_to_end;
mod master_calls;

// Simulated scenarios
mod scenarios;

// Simulated random faults
mod random_runs;

// Choices: the exact requests of the migrator
mod migrator;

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
