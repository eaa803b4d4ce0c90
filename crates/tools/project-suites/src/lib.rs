//! Verdicts on designs of one's own, from what their clients can see in virtual time.
//!
//! Each project has a module whose function `judge` is the `main` of a program. `cargo xtask project`
//! starts that program once for each test and seed.
//!
//! A test is a script. It starts clients, injects faults, and lets time pass. It sees only the results of
//! the clients and the size of each disk, and never looks into a message, a record or a state. A failure
//! does show the design's calls, but only to explain itself. Each requirement of a test must be on the page
//! of its project.
//!
//! # Where to start reading
//!
//! `replicated_store.rs` has the tests of one project. They act on a `World`, whose machines are in
//! `world.rs`, its faults in `world/faults.rs`, and its clients in `world/clients.rs`. `failure.rs` chooses
//! the events that explain a failure.

// No single project uses all of the harness.
#![cfg_attr(
    not(all(
        feature = "primary-backup",
        feature = "replicated-store",
        feature = "sharded-store",
        feature = "transactions"
    )),
    allow(dead_code, unused_imports)
)]

// The projects
#[cfg(feature = "primary-backup")]
pub mod primary_backup;
#[cfg(feature = "replicated-store")]
pub mod replicated_store;
#[cfg(feature = "sharded-store")]
pub mod sharded_store;
#[cfg(feature = "transactions")]
pub mod transactions;

// The harness
mod failure;
mod judge;
mod key_value;
mod machine;
mod token;
mod trace;
mod world;
