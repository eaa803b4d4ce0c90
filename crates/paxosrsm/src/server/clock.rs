//! The task that tells a replica the wall-clock time.

use std::time::{Duration, UNIX_EPOCH};

use super::ReplicaHandle;
use crate::{ConsensusEngine, message::Request};

/// How often a replica is told the time.
const CLOCK_INTERVAL: Duration = Duration::from_millis(250);

/// Sends this machine's time to a replica until the replica stops. Spawn it on every node of a group
/// whose scheduler needs [`set_clock`](crate::Scheduler::set_clock).
pub async fn run_clock<E: ConsensusEngine>(handle: ReplicaHandle<E>) {
    let reading = || Request::WallClock(UNIX_EPOCH.elapsed().unwrap_or_default());
    while handle.request(None, reading()).await.is_ok() {
        tokio::time::sleep(CLOCK_INTERVAL).await;
    }
}
