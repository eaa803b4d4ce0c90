//! The check with which each run begins.

use std::{
    hash::{BuildHasher, RandomState},
    time::{Duration, Instant, UNIX_EPOCH},
};

use tokio::time::sleep;

use crate::{event_log, process::time_of_day};

/// Checks that the standard library uses the replaced clock and randomness. Call it first in a run.
///
/// A later release of Rust could ask the system in another way, and a seed would no longer repeat its run. For
/// the randomness, this adds a random number to the run's hash, which would then vary.
///
/// # Panics
///
/// If a clock is not simulated.
pub async fn begin_run() {
    const PAUSE: Duration = Duration::from_millis(5);
    let started = Instant::now();
    sleep(PAUSE).await;
    assert_eq!(started.elapsed(), PAUSE, "the monotonic clock is not simulated");
    assert_eq!(UNIX_EPOCH.elapsed().ok(), Some(time_of_day()), "the wall clock is not simulated");

    event_log::hash(RandomState::new().hash_one(0_u64));
}
