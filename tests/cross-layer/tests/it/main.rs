//! Tests of several layers together, and of the suites that judge a replaced layer.

// The consensus suite
mod consensus;
mod erratic_consensus;
mod flawed_consensus;

// Real servers
mod combinations;
mod full_disks;
mod other_cluster;

// The simulated benchmark
mod throughput;

// Determinism
mod determinism;

// Formats
mod variants;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
