//! Measures the load on each shard, by which the shardmaster balances the groups.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use protocol::Time;
use shardmaster::ShardId;

use crate::hash_map::Map;

/// The shortest period over which operation rates are measured.
const MIN_RATE_WINDOW: Duration = Duration::from_secs(1);

/// The operation count of each served shard at one time.
#[derive(Debug)]
struct Measurement {
    time: Time,
    op_counts: Map<ShardId, u64>,
}

/// Turns a group's counts of operations into rates.
#[derive(Debug, Default)]
pub(crate) struct LoadMeter {
    last_measurement: Option<Measurement>,
    /// Smoothed operations per second for each shard.
    rates: Map<ShardId, u32>,
}

impl LoadMeter {
    /// Returns operations per second for each shard that was measured before. Each rate is averaged
    /// with the previous one, so that a burst does not trigger a rebalance.
    pub(crate) fn update_rates(
        &mut self,
        now: Time,
        op_counts: Vec<(ShardId, u64)>,
    ) -> Vec<(ShardId, u32)> {
        if let Some(last) = &self.last_measurement
            && now.since(last.time) < MIN_RATE_WINDOW
        {
            return Vec::new();
        }
        let current = Measurement { time: now, op_counts: op_counts.iter().copied().collect() };
        let Some(previous) = self.last_measurement.replace(current) else { return Vec::new() };

        let seconds = now.since(previous.time).as_secs_f64();
        let mut rates = Vec::new();
        for (shard, count) in op_counts {
            let Some(&previous_count) = previous.op_counts.get(&shard) else { continue };
            let rate = (count.saturating_sub(previous_count) as f64 / seconds) as u32;
            let previous_rate = self.rates.get(&shard).copied().unwrap_or(rate);
            rates.push((shard, u32::midpoint(rate, previous_rate)));
        }

        self.rates = rates.iter().copied().collect();
        rates
    }
}

/// Counts operations since the replica started. It is not replicated state, so all
/// counters compare equal.
#[derive(Debug, Default)]
pub(crate) struct OpCounter(AtomicU64);

impl OpCounter {
    pub(crate) fn increment(&self) {
        self.0.fetch_add(1, Relaxed);
    }

    pub(crate) fn total(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

impl Clone for OpCounter {
    fn clone(&self) -> Self {
        Self(AtomicU64::new(self.total()))
    }
}

impl PartialEq for OpCounter {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for OpCounter {}
