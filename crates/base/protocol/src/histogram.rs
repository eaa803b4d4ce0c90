//! A histogram of durations that fits into a status reply.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The upper bound of the first bucket. Each further bound is twice the one before.
const FIRST_BOUND: Duration = Duration::from_micros(125);
/// The number of buckets, of which the last has no upper bound.
const BUCKETS: usize = 18;

/// Counts durations in buckets with upper bounds from 125 µs to 8.192 s.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Histogram {
    /// The number of durations in each bucket. The last has those above all [bounds](Self::bounds).
    pub counts: [u64; BUCKETS],
    /// The sum of all durations, in microseconds.
    pub sum_us: u64,
}

impl Histogram {
    /// Returns the inclusive upper bounds of all buckets but the last.
    pub fn bounds() -> impl Iterator<Item = Duration> {
        (0..BUCKETS - 1).map(|bucket| FIRST_BOUND * (1 << bucket))
    }

    /// Counts one duration.
    pub fn record(&mut self, duration: Duration) {
        let bucket = Self::bounds().take_while(|bound| *bound < duration).count();
        self.counts[bucket] += 1;
        self.sum_us = self.sum_us.saturating_add(duration.as_micros() as u64);
    }
}
