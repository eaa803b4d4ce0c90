//! The *grace period* of a service that has lost the end of its log: it opens no session.
//!
//! The lost entries may have granted any lock, and its holder relies on it until its lease runs out. All
//! sessions end with the recovery, so refusing new ones is enough to keep every lock ungranted.
//!
//! The period is stored as one placeholder locker for each [`STEP`], whose lock delay is the length of that
//! step. The leader closes one after the other, so a new leader repeats at most one step. Replicas of
//! release 0.1.0 apply these commands too, and so keep the same state.

#![deny(clippy::disallowed_methods)]

use std::time::Duration;

use bytes::Bytes;
use protocol::Time;

use crate::{
    Command, Locker, LockerOptions, Name, Refusal, StartTimestamp, TableState,
    command::MAX_DURATION, table::RETRY_INTERVAL,
};

/// The grace period that outlasts the longest possible lease and lock delay.
pub const MAX_GRACE_PERIOD: Duration = MAX_DURATION.saturating_mul(2);
/// The longest part of a grace period that one placeholder stands for.
const STEP: Duration = Duration::from_secs(10);

/// The refusal of a session. It is the lock delay of the empty name, which no client can lock, because
/// clients of release 0.1.0 know no other fitting refusal.
pub const IN_GRACE_PERIOD: Refusal = Refusal::LockDelay(Name(Bytes::new()));

/// Returns the placeholder with this number. Sessions count their `client` from 1.
const fn placeholder(number: u64) -> Locker {
    Locker { client: 0, nonce: 0, number }
}

/// Iterates over the placeholders that are left, with their lengths.
fn steps(state: &TableState) -> impl Iterator<Item = (Locker, Duration)> {
    let placeholders = state.options_of(placeholder(0)..=placeholder(u64::MAX));
    placeholders.map(|(locker, options)| (locker, options.lock_delay))
}

/// Returns the commands that begin a grace period of `length`, which is at most [`MAX_GRACE_PERIOD`].
pub(crate) fn begin(length: Duration) -> Vec<Command> {
    let mut commands = Vec::new();
    let mut left = length.min(MAX_GRACE_PERIOD);
    while !left.is_zero() {
        let step = left.min(STEP);
        left -= step;
        commands.push(Command::Register {
            locker: placeholder(commands.len() as u64),
            start_ts: StartTimestamp(0),
            options: LockerOptions { lock_delay: step, ..LockerOptions::TRANSACTION },
        });
    }
    commands
}

/// Returns whether a grace period is running.
pub(crate) fn is_running(state: &TableState) -> bool {
    steps(state).next().is_some()
}

/// Returns the length of the steps that are left, including the one that has begun.
pub(crate) fn time_left(state: &TableState) -> Duration {
    steps(state).map(|(_, length)| length).sum()
}

/// The leader's timer for the present step.
#[derive(Debug, Default)]
pub(crate) struct GraceTimer(Option<(Locker, Time)>);

impl GraceTimer {
    /// Returns the command that ends the present step, if that is due. An active leader calls this at
    /// each of its ticks.
    pub(crate) fn advance(&mut self, state: &TableState, now: Time) -> Option<Command> {
        let (locker, length) = steps(state).next()?;
        self.0.take_if(|(timed, _)| *timed != locker);
        let (_, deadline) = self.0.get_or_insert((locker, now.plus(length)));
        if now < *deadline {
            return None;
        }

        // The command may never reach the log.
        *deadline = now.plus(RETRY_INTERVAL);
        Some(Command::Close(locker))
    }
}
