//! The time and the randomness of a run.
//!
//! Inside a runtime, the system's clocks show the time of that runtime. Outside of any runtime, they show the
//! start of the run.

use std::{
    cell::Cell,
    sync::{Mutex, OnceLock},
    time::{Duration, Instant},
};

use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::runtime::{Builder, Handle, Runtime};

/// The time of day at which each run begins, in seconds since 1970. That is in January 2027.
const START_OF_RUN: Duration = Duration::from_secs(1_800_000_000);

/// The randomness of the run. It is set once the process is taken over.
static RANDOMNESS: OnceLock<Mutex<StdRng>> = OnceLock::new();
/// The instant at which the run began.
static ORIGIN: OnceLock<Instant> = OnceLock::new();

thread_local! {
    static IS_ASKING_RUNTIME: Cell<bool> = const { Cell::new(false) };
}

/// Replaces the clock and the randomness of this process until it ends. Call it before any runtime exists.
///
/// # Panics
///
/// If it is called a second time.
pub fn take_over_process(seed: u64) {
    let is_first = RANDOMNESS.set(StdRng::seed_from_u64(seed).into()).is_ok();
    assert!(is_first, "each run needs a process of its own");
    ORIGIN.get_or_init(Instant::now);
}

/// Returns a runtime without I/O, whose clock begins at the start of the run and moves only while all its
/// tasks wait.
///
/// # Panics
///
/// If the process has not been [taken over](take_over_process).
#[must_use]
pub fn new_runtime() -> Runtime {
    assert!(is_taken_over(), "call `take_over_process` first");
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime without I/O can be built")
}

/// Returns the time since the start of the run on the clock of this runtime, or zero outside of any runtime.
///
/// # Panics
///
/// If that clock is not paused.
#[must_use]
pub fn now() -> Duration {
    match ORIGIN.get() {
        Some(origin) if Handle::try_current().is_ok() => {
            // A clock that is not paused asks the system, and so comes here again while it holds its own lock.
            assert!(
                !IS_ASKING_RUNTIME.replace(true),
                "tokio's clock must stay paused in virtual time"
            );
            let now = tokio::time::Instant::now().into_std();
            IS_ASKING_RUNTIME.set(false);
            now - *origin
        }
        _ => Duration::ZERO,
    }
}

pub(crate) fn is_taken_over() -> bool {
    RANDOMNESS.get().is_some()
}

/// Returns the time since 1970.
pub(crate) fn time_of_day() -> Duration {
    START_OF_RUN + now()
}

/// Returns the next `count` random bytes of the run.
pub(crate) fn random_bytes(count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    RANDOMNESS.get().expect("the process is taken over").lock().unwrap().fill_bytes(&mut bytes);
    bytes
}
