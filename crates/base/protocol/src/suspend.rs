//! The time for which the machine was suspended. For drivers only: a core reads no clock.

use std::time::Duration;

/// The number of attempts to read both clocks without being descheduled in between.
const INITIAL_SAMPLES: usize = 3;

/// Measures the time that `Instant` leaves out while the machine is suspended.
///
/// A driver adds it to its clock, so that a lease ends during a suspension too. The sum advances
/// like `CLOCK_BOOTTIME`, but still follows a test's virtual time. Only Linux is supported; on
/// other systems the result is zero.
#[derive(Debug)]
pub struct SuspendedTime {
    with_suspension: fn() -> Duration,
    without_suspension: fn() -> Duration,
    /// The difference between the clocks at the start, rounded up.
    initial: Duration,
    total: Duration,
}

impl SuspendedTime {
    /// Starts measuring with two clocks, of which only the first counts during a suspension.
    #[must_use]
    pub fn new(with_suspension: fn() -> Duration, without_suspension: fn() -> Duration) -> Self {
        // A delay between the two readings makes a sample too large, so the smallest is the best.
        let samples = (0..INITIAL_SAMPLES).map(|_| {
            let earlier = without_suspension();
            with_suspension().saturating_sub(earlier)
        });
        let initial = samples.min().unwrap_or_default();
        Self { with_suspension, without_suspension, initial, total: Duration::ZERO }
    }

    /// Reads the clocks, and returns whether the total has grown. Call this before reading the clock
    /// to which the total is added.
    pub fn update(&mut self) -> bool {
        let previous = self.total;
        // In this order, a delay between the two readings is not taken for a suspension.
        let difference = (self.with_suspension)().saturating_sub((self.without_suspension)());
        self.total = self.total.max(difference.saturating_sub(self.initial));
        self.total > previous
    }

    /// Returns the length of all suspensions between the start and the latest update.
    #[must_use]
    pub fn total(&self) -> Duration {
        self.total
    }
}

/// Starts measuring with the system's clocks. Requires the feature `system-clock`.
#[cfg(feature = "system-clock")]
impl Default for SuspendedTime {
    #[cfg(target_os = "linux")]
    fn default() -> Self {
        use rustix::time::{ClockId, clock_gettime};
        fn read(clock: ClockId) -> Duration {
            clock_gettime(clock).try_into().expect("the time since boot is not negative")
        }
        Self::new(|| read(ClockId::Boottime), || read(ClockId::Monotonic))
    }

    #[cfg(not(target_os = "linux"))]
    fn default() -> Self {
        Self::new(Duration::default, Duration::default)
    }
}
