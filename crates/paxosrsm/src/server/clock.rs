//! What a server tells a replica about time: the wall clock, and how long its state machine has run.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tokio::time::Instant;

use super::ReplicaHandle;
use crate::{ConsensusEngine, core::Stopwatch, message::Request};

/// How often a replica is told the time.
const CLOCK_INTERVAL: Duration = Duration::from_millis(250);

/// A node's wall clock. Outside of tests it is `Arc::new(SystemTime::now)`.
pub type WallClock = Arc<dyn Fn() -> SystemTime + Send + Sync>;

/// Sends the time of `clock` to a replica until the replica stops.
pub(super) async fn run_clock<E: ConsensusEngine>(handle: ReplicaHandle<E>, clock: WallClock) {
    let reading = || Request::WallClock(clock().duration_since(UNIX_EPOCH).unwrap_or_default());
    while handle.request(None, reading()).await.is_ok() {
        tokio::time::sleep(CLOCK_INTERVAL).await;
    }
}

impl Stopwatch for Instant {
    fn restart(&mut self) {
        *self = Self::now();
    }

    fn elapsed(&mut self) -> Duration {
        Self::elapsed(self)
    }
}
