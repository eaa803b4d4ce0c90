//! The timeouts of calls between nodes.
//!
//! A call that times out is sent again from its first byte, so a timeout that is too short stops a
//! group on a slow link for good. The timeouts here are therefore generous. That does not delay
//! failover: the shorter timers in [`Config`] detect a failed leader.

use std::time::Duration;

use super::{Accept, PeerRequest, Request};
use crate::Config;

/// The timeout of a small message that does not wait for a disk.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of a message with values, before the time for their transfer is added.
const DATA_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for `Accept`, whose reply waits for a disk. It covers two syncs of 2 s: the sync that is
/// running when the value arrives, and that of the value.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of `Prepare`. It exceeds the longest wait for a promise, which is 4.8 s by default.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time allowed for sending one KiB. It corresponds to 4 Mbit/s.
const MILLIS_PER_KIB: u64 = 2;
/// The maximum number of times that a timeout doubles.
pub(super) const MAX_DOUBLINGS: u32 = 3;

/// Returns the time allowed for sending `kib` KiB.
pub(crate) fn transfer_time(kib: usize) -> Duration {
    Duration::from_millis(kib as u64 * MILLIS_PER_KIB)
}

/// Doubles `timeout` for each failure, at most [`MAX_DOUBLINGS`] times.
pub(crate) fn with_backoff(timeout: Duration, failures: u32) -> Duration {
    timeout * (1 << failures.min(MAX_DOUBLINGS))
}

impl Accept {
    /// Returns the interval at which to resend this proposal over a transport that may lose it
    /// silently. The first resend leaves before the leader would report itself unhealthy.
    pub(crate) fn resend_interval(&self, config: &Config) -> Duration {
        (config.tuning.stall_timeout / 2).max(config.tuning.heartbeat_interval)
            + transfer_time(self.in_flight_kib)
    }
}

impl Request {
    /// Returns how long a driver should wait for a peer's reply before it reports a failed call.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        let Self::Peer(_, request) = self else { return CONTROL_TIMEOUT };
        match request {
            PeerRequest::Prepare { .. } => PREPARE_TIMEOUT,
            PeerRequest::Accept(accept) => ACCEPT_TIMEOUT + transfer_time(accept.in_flight_kib),
            PeerRequest::Fetch(fetch) => with_backoff(DATA_TIMEOUT, fetch.failures),
            // The value travels to the leader, to the acceptors, and back in the reply.
            PeerRequest::Forward(forward) => {
                DATA_TIMEOUT + 3 * transfer_time(forward.value.size() / 1024)
            }
            _ => CONTROL_TIMEOUT,
        }
    }
}
