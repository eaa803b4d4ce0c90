//! The time and the randomness of a run.
//!
//! tokio has a virtual clock, but libraries such as tarpc also read the clock and the randomness of the C
//! library. `mad-turmoil` replaces both for the whole process. Inside a runtime, `std::time::Instant` then
//! shows the time of that runtime. Outside of any runtime, it stands still.

use std::{
    sync::OnceLock,
    time::{Duration, Instant},
};

use mad_turmoil::time::SimClocksGuard;
use rand::{SeedableRng, rngs::StdRng};
use tokio::time::sleep;

/// The instant at which the run began.
static ORIGIN: OnceLock<Instant> = OnceLock::new();

/// Replaces the clock and the randomness of this process until it ends. Call it before any runtime exists.
///
/// # Panics
///
/// If it is called a second time.
pub fn take_over_process(seed: u64) {
    mad_turmoil::rand::set_rng(StdRng::seed_from_u64(seed));
    std::mem::forget(SimClocksGuard::init());
}

/// Makes the present time the origin of [`now`], and checks that the C library's clock is replaced.
pub(crate) async fn start() {
    const PAUSE: Duration = Duration::from_millis(5);
    let system_start = Instant::now();
    let simulated_start = tokio::time::Instant::now().into_std();
    ORIGIN.get_or_init(|| simulated_start);

    sleep(PAUSE).await;
    let elapsed = system_start.elapsed();
    assert!(
        system_start == simulated_start && elapsed == PAUSE,
        "the clock is not simulated: it shows {system_start:?} at {simulated_start:?}, and {elapsed:?} after {PAUSE:?}"
    );
}

/// Returns the time since the start of the run on the clock of this runtime, or zero outside of any runtime.
#[must_use]
pub fn now() -> Duration {
    ORIGIN.get().map_or(Duration::ZERO, Instant::elapsed)
}
