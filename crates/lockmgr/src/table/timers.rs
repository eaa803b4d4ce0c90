//! The deadlines of leases, lock delays, waits and deadlock searches. They are never stored.
//!
//! The replicated table reads no clock, or its replicas would disagree on whether a lease has expired.
//! So a timer never changes the table itself. `Timers::fire` returns a command, such as `Expire`, and
//! the timer takes effect when the table applies that command.
//!
//! A lease whose timer has fired can no longer be renewed. Otherwise the client would count on a whole
//! new lease, while the `Expire` could be applied at any moment.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use protocol::{SeqNum, Time};

use super::state::{LockerState, Phase, TableState};
use crate::{
    CancelReason, Command, LockEvent, LockRequestId, Locker, Policy, Reply,
    policy::DEADLOCK_SEARCH_DELAY,
};

/// A timer fires again after this time if its command has not been applied.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// [`Timers::fire`] stops after this many timers, so that its commands fit into a log entry.
const MAX_FIRED: usize = 32_768;
/// The maximum number of deadlock searches in one [`Timers::fire`]; the others are postponed by
/// [`RETRY_INTERVAL`]. A search may visit every waiter, and all searches are due together after
/// [`Timers::start`].
const MAX_SEARCHES: usize = 64;

/// The effect of an update on a running lease.
#[derive(Clone, Copy, PartialEq)]
enum Lease {
    Keep,
    Restart,
}

/// The deadlines of one locker.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Deadlines {
    lease: Option<Time>,
    /// The lease timer has fired. The expiry may be applied at any time, so renewals are refused.
    is_expiring: bool,
    lock_delay: Option<Time>,
    /// The waiting request that `timeout` and `search` belong to.
    seq: Option<SeqNum>,
    timeout: Option<Time>,
    search: Option<Time>,
}

impl Deadlines {
    fn earliest(&self) -> Option<Time> {
        [self.lease, self.lock_delay, self.timeout, self.search].into_iter().flatten().min()
    }

    /// Makes the timers of the lease and of the lock delay match the locker's phase.
    fn update_lease(&mut self, locker: &LockerState, now: Time, lease: Lease) {
        match locker.phase {
            Phase::Prepared => self.lease = None,
            Phase::Expired => {
                self.lease = None;
                self.lock_delay.get_or_insert(now.plus(locker.options.lock_delay));
            }
            Phase::Active | Phase::Shrinking | Phase::Aborted(_) => {
                let is_renewed = lease == Lease::Restart && !self.is_expiring;
                if self.lease.is_none() || is_renewed {
                    self.lease = locker.options.lease.map(|length| now.plus(length));
                }
            }
        }
    }

    /// Starts the timeout and the deadlock search of a request that has begun to wait, and stops
    /// those of a request that no longer waits.
    fn update_wait(&mut self, locker: &LockerState, now: Time, policy: Policy) {
        if !locker.is_waiting() {
            self.seq = None;
            self.timeout = None;
            self.search = None;
            return;
        }
        if self.seq == Some(locker.seq) {
            return;
        }

        self.seq = Some(locker.seq);
        self.timeout = Some(now.plus(locker.timeout));

        // Search for a cycle only if the locker holds a lock. Otherwise its new request is last in each
        // queue, so no request waits for this locker, and the locker cannot close a cycle.
        let can_deadlock = policy == Policy::Detect && !locker.held.is_empty();
        self.search = if can_deadlock { Some(now.plus(DEADLOCK_SEARCH_DELAY)) } else { None };
    }
}

/// The deadlines of a [`TableState`]. Call [`on_applied`](Self::on_applied) after every command
/// that the state applies.
#[derive(Debug, Default)]
pub struct Timers {
    lockers: BTreeMap<Locker, Deadlines>,
    /// Each locker at its earliest deadline.
    by_deadline: BTreeSet<(Time, Locker)>,
}

impl Timers {
    /// Starts every lease, lock delay and wait of `state` at its full length.
    #[must_use]
    pub fn start(state: &TableState, now: Time) -> Self {
        let mut timers = Self::default();
        for locker in state.lockers.keys() {
            timers.update(state, now, *locker, Lease::Keep);
        }
        timers
    }

    /// Returns the time at which to call [`fire`](Self::fire).
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }

    /// Restarts the locker's lease. Returns false, and does nothing, if its timer has fired.
    pub fn renew(&mut self, state: &TableState, now: Time, locker: Locker) -> bool {
        self.update(state, now, locker, Lease::Restart);
        !self.lockers.get(&locker).is_some_and(|deadlines| deadlines.is_expiring)
    }

    /// Starts and stops timers after `state` has applied `command`. A request renews its locker's
    /// lease.
    pub fn on_applied(
        &mut self,
        state: &TableState,
        now: Time,
        command: &Command,
        reply: &Reply,
        events: &[LockEvent],
    ) {
        match (command, reply) {
            (_, Reply::Opened(locker)) | (Command::Register { locker, .. }, _) => {
                self.update(state, now, *locker, Lease::Restart);
            }
            (Command::Acquire(acquire), _) => {
                self.update(state, now, acquire.request_id.locker, Lease::Restart);
            }
            (Command::Release(release), _) => {
                self.update(state, now, release.request_id.locker, Lease::Restart);
            }
            (
                Command::Prepare(locker) | Command::Close(locker) | Command::EndLockDelay(locker),
                _,
            ) => {
                self.update(state, now, *locker, Lease::Keep);
            }
            _ => {}
        }

        for event in events {
            self.update(state, now, event.locker(), Lease::Keep);
        }
    }

    /// Returns the commands that are due. Each is harmless if it is applied late or twice.
    pub fn fire(&mut self, state: &TableState, now: Time) -> Vec<Command> {
        let mut expired = Vec::new();
        let mut commands = Vec::new();
        let mut searches = 0;

        // A timer that fires is set again, in case its command never reaches the log.
        let fire_if_due = |timer: &mut Option<Time>| {
            let is_due = timer.is_some_and(|deadline| deadline <= now);
            if is_due {
                *timer = Some(now.plus(RETRY_INTERVAL));
            }
            is_due
        };

        while let Some(&(deadline, locker)) = self.by_deadline.first()
            && deadline <= now
            && expired.len() + commands.len() < MAX_FIRED
        {
            let mut deadlines = self.lockers[&locker];
            if fire_if_due(&mut deadlines.lease) {
                deadlines.is_expiring = true;
                expired.push(locker);
            }

            if fire_if_due(&mut deadlines.lock_delay) {
                commands.push(Command::EndLockDelay(locker));
            }

            if fire_if_due(&mut deadlines.search) && searches < MAX_SEARCHES {
                // A locker can close a cycle only if some request waits for one of its locks.
                let is_awaited = state.oldest_waiter_behind(locker).is_some();
                if is_awaited {
                    searches += 1;
                }
                if is_awaited && state.find_cycle(locker).is_some() {
                    commands.push(Command::BreakDeadlocks(locker));
                } else {
                    deadlines.search = None;
                }
            }

            if fire_if_due(&mut deadlines.timeout)
                && let Some(seq) = deadlines.seq
            {
                let request_id = LockRequestId { locker, seq };
                commands.push(Command::Cancel { request_id, reason: CancelReason::TimedOut });
            }

            self.set(locker, deadlines);
        }

        // Expiries go first and together, so that no lock is granted to a locker whose lease is
        // over.
        if !expired.is_empty() {
            commands.insert(0, Command::Expire(expired));
        }
        commands
    }

    /// Makes the locker's timers match its state.
    fn update(&mut self, state: &TableState, now: Time, locker: Locker, lease: Lease) {
        let Some(entry) = state.lockers.get(&locker) else {
            self.set(locker, Deadlines::default());
            return;
        };

        let old = self.lockers.get(&locker).copied().unwrap_or_default();
        let mut new = old;
        new.update_lease(entry, now, lease);
        new.update_wait(entry, now, state.policy);
        if new != old {
            self.set(locker, new);
        }
    }

    /// Replaces the locker's deadlines. A locker without a deadline is forgotten.
    fn set(&mut self, locker: Locker, deadlines: Deadlines) {
        if let Some(old) = self.lockers.remove(&locker)
            && let Some(deadline) = old.earliest()
        {
            self.by_deadline.remove(&(deadline, locker));
        }

        if let Some(deadline) = deadlines.earliest() {
            self.lockers.insert(locker, deadlines);
            self.by_deadline.insert((deadline, locker));
        }
    }
}
