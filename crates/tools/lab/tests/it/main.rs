//! The tests of the lab.

// Helpers, without tests
mod chromium;

// Runs, without a server
mod broken_rules;
mod commands;
mod recording;
mod runs;
mod sharded_runs;

// The program
mod browser;
mod server;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
