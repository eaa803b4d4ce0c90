//! Tests of the sharded store.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

// Helpers, without tests
mod fixture;

// One group
mod state_machine;

// The clerk
mod clerk;

// Migration
mod handover;
mod migrator;
mod transfer;

// Migration with messages in any order
mod model_check;

// Real servers
mod end_to_end;
mod lost_groups;
mod master_calls;

// What a higher layer needs
mod layer;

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
