//! Counts and times the requests that clients send to one replica.

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::message::RequestStats;

pub(crate) struct Meter {
    created_at: Instant,
    stats: Mutex<RequestStats>,
}

/// A request that waits for its reply. A command counts as failed if this is dropped, which also
/// happens when its client disconnects.
pub(crate) struct Measurement<'a> {
    meter: &'a Meter,
    /// `None` unless the request is a command.
    arrived_at: Option<Instant>,
}

impl Meter {
    pub(crate) fn new() -> Self {
        Self { created_at: Instant::now(), stats: Mutex::default() }
    }

    pub(crate) fn read(&self) -> RequestStats {
        RequestStats { period: self.created_at.elapsed(), ..*self.stats() }
    }

    fn stats(&self) -> MutexGuard<'_, RequestStats> {
        self.stats.lock()
    }

    pub(crate) fn begin(&self, is_command: bool) -> Measurement<'_> {
        if is_command {
            self.stats().pending_commands += 1;
        }
        Measurement { meter: self, arrived_at: is_command.then(Instant::now) }
    }
}

impl Measurement<'_> {
    pub(crate) fn succeed(mut self) {
        let mut stats = self.meter.stats();
        match self.arrived_at.take() {
            Some(arrived_at) => {
                stats.pending_commands -= 1;
                stats.command_times.record(arrived_at.elapsed());
            }
            None => stats.queries += 1,
        }
    }
}

impl Drop for Measurement<'_> {
    fn drop(&mut self) {
        if self.arrived_at.is_some() {
            let mut stats = self.meter.stats();
            stats.pending_commands -= 1;
            stats.failed_commands += 1;
        }
    }
}
