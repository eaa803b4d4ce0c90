//! A clock, disks and a network on which async code runs in virtual time, the same way for each seed.
//!
//! Servers run on it unchanged, with their real log, RPC and timers. It serves the simulation of the whole
//! store (`tests/virtual-store`) and the verdicts on projects (`project-suites`), and names no layer above
//! `wal`.
//!
//! **A program that uses this crate no longer has the system's clock.** So each run needs a process of its
//! own, and a real server must not link the crate.
//!
//! # Where to start reading
//!
//! [`clock`] makes time and randomness repeatable. [`disk`] and [`network`] are the devices, and
//! [`event_log`] shows whether two runs were the same.

pub mod clock;
pub mod disk;
pub mod event_log;
pub mod network;

use std::hash::{BuildHasher, RandomState};

/// Begins the run at the present time of this runtime, whose clock must be paused.
///
/// It checks that the C library's clock is replaced. It also adds a random number to the run's hash, which
/// then varies unless the library's randomness is replaced too. An update of a dependency could break
/// either replacement, and a seed would no longer repeat its run.
///
/// # Panics
///
/// If the clock is not simulated.
pub async fn begin_run() {
    clock::start().await;
    event_log::hash(RandomState::new().hash_one(0_u64));
}
