//! The leader's timer for deadlines.
//!
//! The leader's time is the [median of its group's clocks](Now::group).

use std::time::Duration;

use paxosrsm::scheduler::Now;
use protocol::Time;
use table::Timestamp;

/// The shortest time between two ticks.
const MIN_TICK_INTERVAL: Duration = Duration::from_millis(1);
/// The time after which a tick is repeated if nothing has been applied since.
const TICK_TIMEOUT: Duration = Duration::from_millis(100);

/// For how long a leader without a time lets clients retry. A new leader hears its peers' clocks by then.
const MAX_TIME_WAIT: Duration = Duration::from_secs(2);

/// Tells a leader's scheduler when to log a tick.
#[derive(Clone, Debug, Default)]
pub(super) struct ExpiryTimer {
    now: Now,
    /// The earliest deadline of a key.
    next_deadline: Option<Timestamp>,
    last_tick: Time,
    /// Whether nothing has been applied since the last tick.
    is_ticking: bool,
    /// The first time of the group that this leader has had.
    first_time: Option<Timestamp>,
    /// When this replica has begun to lead, or has last had the time.
    had_time_at: Time,
}

impl ExpiryTimer {
    /// Advances the timer, and returns the time of a tick if one is to be proposed.
    pub(super) fn advance(&mut self, now: Now) -> Option<Timestamp> {
        self.now = now;
        if now.group.is_some() {
            self.first_time = self.first_time.or(self.time());
            self.had_time_at = now.local;
        }

        if self.next_tick()? > now.local {
            return None;
        }
        self.last_tick = now.local;
        self.is_ticking = true;
        self.time()
    }

    /// Notes that the replica has become the leader.
    pub(super) fn start_leading(&mut self, now: Now) {
        self.now = now;
        self.first_time = self.time();
        self.had_time_at = now.local;
    }

    /// Returns whether this replica leads a group that has deadlines, and cannot tell which have passed.
    pub(super) fn lacks_time(&self) -> bool {
        self.next_deadline.is_some() && self.now.group.is_none()
    }

    /// Returns whether a leader that lacks the time will probably have it when a client tries again.
    pub(super) fn expects_time(&self) -> bool {
        self.now.local.since(self.had_time_at) < MAX_TIME_WAIT
    }

    /// Returns the time at which this leader began, if a key that had expired by then still exists.
    pub(super) fn first_time_if_key_expired(&self) -> Option<Timestamp> {
        let deadline = self.next_deadline?;
        self.first_time.filter(|time| deadline <= *time)
    }

    /// Returns the group's time, or `None` while too few of its clocks agree.
    fn time(&self) -> Option<Timestamp> {
        Some(Timestamp(0).plus(self.now.group?))
    }

    /// Returns the group's time if a key has expired, in which case a tick will follow.
    pub(super) fn time_if_key_expired(&self) -> Option<Timestamp> {
        let deadline = self.next_deadline?;
        self.time().filter(|time| deadline <= *time)
    }

    /// Sets the earliest deadline of a key. Call it after each applied entry, and with `None` when
    /// the replica stops leading.
    pub(super) fn set_next_deadline(&mut self, deadline: Option<Timestamp>) {
        self.next_deadline = deadline;
        self.is_ticking = false;
    }

    /// Returns when [`advance`](Self::advance) must be called next. It is never in the past.
    pub(super) fn deadline(&self) -> Option<Time> {
        Some(self.next_tick()?.max(self.now.local.plus(Duration::from_micros(1))))
    }

    /// Returns the local time at which the next key expires, but keeps a pause after the last tick.
    fn next_tick(&self) -> Option<Time> {
        let wait = Duration::from_micros(self.next_deadline?.0).saturating_sub(self.now.group?);
        let pause = if self.is_ticking { TICK_TIMEOUT } else { MIN_TICK_INTERVAL };
        Some(self.now.local.plus(wait).max(self.last_tick.plus(pause)))
    }
}
