//! Keys that expire: deadlines, and the leader's timer for them.
//!
//! A key exists until a command deletes it, so all replicas agree, and reads compare no deadlines.
//! The state machine knows no clock. The leader writes its time into each command that sets a
//! deadline, and logs a *tick* with its time when a deadline is reached. The tick deletes the due keys.
//!
//! The leader's time is the [median of its group's clocks](paxosrsm::Scheduler::set_clock).

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use protocol::Time;
use serde::{Deserialize, Serialize};

/// The maximum number of keys that one tick deletes.
pub const MAX_KEYS_PER_TICK: usize = 1000;
/// The shortest time between two ticks.
const MIN_TICK_INTERVAL: Duration = Duration::from_millis(1);
/// The time after which a tick is repeated if nothing has been applied since.
const TICK_TIMEOUT: Duration = Duration::from_millis(100);

/// A wall-clock time in microseconds since 1970.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// Adds `duration`, saturating on overflow.
    #[must_use]
    pub fn plus(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)))
    }
}

impl From<SystemTime> for Timestamp {
    fn from(time: SystemTime) -> Self {
        Self(0).plus(time.duration_since(UNIX_EPOCH).unwrap_or_default())
    }
}

impl From<Timestamp> for SystemTime {
    fn from(time: Timestamp) -> Self {
        UNIX_EPOCH + Duration::from_micros(time.0)
    }
}

/// When a key is to be deleted. A time that has passed deletes it at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expiry {
    /// The key does not expire.
    Never,
    /// This long after the leader has received the command.
    In(Duration),
    /// At this time, by the clocks of the servers.
    At(Timestamp),
}

impl Expiry {
    /// Returns the deadline that a command sets at the leader's time `now`.
    #[must_use]
    pub fn deadline(self, now: Timestamp) -> Option<Timestamp> {
        match self {
            Self::Never => None,
            Self::In(duration) => Some(now.plus(duration)),
            Self::At(deadline) => Some(deadline),
        }
    }
}

/// Tells a leader's scheduler the time, and when to log a tick.
#[derive(Clone, Debug, Default)]
pub struct ExpiryTimer {
    now: Time,
    /// The Unix time at [`Time::ZERO`], if it is known.
    epoch: Option<Duration>,
    /// The earliest deadline of a key.
    next_due: Option<Timestamp>,
    last_tick: Time,
    /// Whether nothing has been applied since the last tick.
    is_ticking: bool,
}

impl ExpiryTimer {
    /// Advances the timer, and returns the time of a tick if one is to be proposed.
    pub fn advance(&mut self, now: Time) -> Option<Timestamp> {
        self.now = now;
        self.next_tick().filter(|due| *due <= now)?;
        (self.last_tick, self.is_ticking) = (now, true);
        self.time()
    }

    /// Sets the Unix time at [`Time::ZERO`]. Without one, no key expires.
    pub fn set_clock(&mut self, epoch: Option<Duration>) {
        self.epoch = epoch;
    }

    /// Returns the group's time, or `None` while too few of its clocks agree.
    #[must_use]
    pub fn time(&self) -> Option<Timestamp> {
        Some(Timestamp(0).plus(self.epoch?.saturating_add(self.now.since(Time::ZERO))))
    }

    /// Sets the earliest deadline of a key. Call it after each applied batch, and with `None` when
    /// the replica stops leading.
    pub fn set_next_due(&mut self, deadline: Option<Timestamp>) {
        (self.next_due, self.is_ticking) = (deadline, false);
    }

    /// Returns when [`advance`](Self::advance) must be called next. It is never in the past.
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        Some(self.next_tick()?.max(self.now.plus(Duration::from_micros(1))))
    }

    fn next_tick(&self) -> Option<Time> {
        let due = Duration::from_micros(self.next_due?.0).saturating_sub(self.epoch?);
        let pause = if self.is_ticking { TICK_TIMEOUT } else { MIN_TICK_INTERVAL };
        Some(Time::ZERO.plus(due).max(self.last_tick.plus(pause)))
    }
}
