//! Start timestamps, and the correction of a client's slow clock.
//!
//! The older transaction wins a conflict, so a client with a slow clock would win all of them. A
//! leader therefore refuses a new transaction whose timestamp is too old, and replies with its own
//! time. Only the client changes the timestamp: wound-wait is free of deadlocks only if a
//! transaction has the same timestamp in every group.

use std::time::{Duration, UNIX_EPOCH};

use lockmgr::StartTimestamp;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// How far the timestamp of a new transaction may be behind the leader's clock on arrival.
pub(super) const MAX_CLOCK_LAG: Duration = Duration::from_millis(250);

/// How long a client uses a correction. The time is limited because the client's or the leader's
/// clock may be adjusted.
const CORRECTION_LIFETIME: Duration = Duration::from_secs(10);

/// A transaction's start timestamp, as sent to a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnStart {
    /// The transaction's priority in conflicts. The older one wins.
    pub timestamp: StartTimestamp,
    /// Whether the leader compares the timestamp with its clock. False in retries, which keep the
    /// timestamp of the first attempt, for a corrected timestamp, and for large transactions.
    pub should_check: bool,
}

/// Wraps a timestamp that no leader checks.
impl From<StartTimestamp> for TxnStart {
    fn from(timestamp: StartTimestamp) -> Self {
        Self { timestamp, should_check: false }
    }
}

/// Returns this machine's Unix time in microseconds.
#[must_use]
pub fn wall_clock() -> StartTimestamp {
    StartTimestamp(UNIX_EPOCH.elapsed().map_or(0, |time| time.as_micros() as u64))
}

/// How far a client's clock is behind that of the last leader that refused it.
///
/// The offset is zero if the request was merely delayed. Even then the client's timestamps go
/// unchecked while the correction lasts, so that a slow link or an overloaded leader does not make
/// the client send every transaction twice.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Correction {
    offset_micros: u64,
    measured_at: Instant,
}

impl Correction {
    pub(crate) fn new(leader: StartTimestamp, client: StartTimestamp) -> Self {
        Self { offset_micros: leader.0.saturating_sub(client.0), measured_at: Instant::now() }
    }

    pub(crate) fn apply(self, start: TxnStart) -> TxnStart {
        if !start.should_check || self.measured_at.elapsed() >= CORRECTION_LIFETIME {
            return start;
        }
        StartTimestamp(start.timestamp.0.saturating_add(self.offset_micros)).into()
    }
}
