//! Start timestamps, and the correction of a client's slow clock.
//!
//! The older transaction wins a conflict, so a client with a slow clock would win all of them. A
//! leader therefore refuses a new transaction whose timestamp is too old, and replies with its own
//! time. Only the client changes the timestamp: wound-wait is free of deadlocks only if a
//! transaction has the same timestamp in every group.

use std::time::{Duration, UNIX_EPOCH};

use lockmgr::StartTimestamp;
use protocol::Time;

use super::Client;
use crate::command::TxnStart;

/// How long a client uses a correction. The time is limited because the client's or the leader's
/// clock may be adjusted.
const CORRECTION_LIFETIME: Duration = Duration::from_secs(10);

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
pub(super) struct Correction {
    offset_micros: u64,
    measured_at: Time,
}

impl Correction {
    fn new(leader: StartTimestamp, client: StartTimestamp, now: Time) -> Self {
        Self { offset_micros: leader.0.saturating_sub(client.0), measured_at: now }
    }

    /// Adds the offset to a timestamp that no leader has checked yet, unless this correction is too
    /// old. Leaders do not check the corrected timestamp.
    fn apply(self, start: TxnStart, now: Time) -> TxnStart {
        if !start.should_check || now.since(self.measured_at) >= CORRECTION_LIFETIME {
            return start;
        }
        StartTimestamp(start.timestamp.0.saturating_add(self.offset_micros)).into()
    }
}

impl Client {
    /// Returns the start timestamp for a new request. Leaders use it only to order conflicting
    /// requests.
    #[must_use]
    pub fn txn_start(&self) -> TxnStart {
        self.corrected(TxnStart { timestamp: self.read_clock(), should_check: true })
    }

    fn read_clock(&self) -> StartTimestamp {
        match self.clock {
            Some(clock) => clock(),
            None => StartTimestamp(self.environment().wall_clock().as_micros() as u64),
        }
    }

    /// Corrects `start` if a leader has recently refused a timestamp of this client.
    pub(crate) fn corrected(&self, start: TxnStart) -> TxnStart {
        match *self.shared.correction.lock() {
            Some(correction) => correction.apply(start, self.now()),
            None => start,
        }
    }

    /// Notes the time of a leader that has refused a timestamp.
    pub(super) fn correct_clock(&self, leader: StartTimestamp) {
        self.environment().trace("client corrected its clock");
        *self.shared.correction.lock() =
            Some(Correction::new(leader, self.read_clock(), self.now()));
    }
}
