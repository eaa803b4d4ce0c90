//! The deadlines of leases, lock delays, waits and deadlock searches. They are never stored.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use protocol::{SeqNum, Time};

use super::state::{OwnerState, Phase, TableState};
use crate::{
    CancelReason, Command, LockEvent, LockRequestId, Owner, Policy, Reply,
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

/// The deadlines of one owner.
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

    /// Makes the timers of the lease and of the lock delay match the owner's phase.
    fn update_lease(&mut self, owner: &OwnerState, now: Time, lease: Lease) {
        match owner.phase {
            Phase::Prepared => self.lease = None,
            Phase::Expired => {
                self.lease = None;
                self.lock_delay.get_or_insert(now.plus(owner.options.lock_delay));
            }
            Phase::Active | Phase::Shrinking | Phase::Aborted(_) => {
                let is_renewed = lease == Lease::Restart && !self.is_expiring;
                if self.lease.is_none() || is_renewed {
                    self.lease = owner.options.lease.map(|length| now.plus(length));
                }
            }
        }
    }

    /// Starts the timeout and the deadlock search of a request that has begun to wait, and stops
    /// those of a request that no longer waits.
    fn update_wait(&mut self, owner: &OwnerState, now: Time, policy: Policy) {
        if !owner.is_waiting() {
            self.seq = None;
            self.timeout = None;
            self.search = None;
            return;
        }
        if self.seq == Some(owner.seq) {
            return;
        }

        self.seq = Some(owner.seq);
        self.timeout = Some(now.plus(owner.timeout));

        // No request waits for an owner that holds no locks and is last in each queue, so that
        // owner cannot close a cycle.
        let can_deadlock = policy == Policy::Detect && !owner.held.is_empty();
        self.search = if can_deadlock { Some(now.plus(DEADLOCK_SEARCH_DELAY)) } else { None };
    }
}

/// The deadlines of a [`TableState`]. Call [`on_applied`](Self::on_applied) after every command
/// that the state applies.
#[derive(Debug, Default)]
pub struct Timers {
    owners: BTreeMap<Owner, Deadlines>,
    /// Each owner at its earliest deadline.
    by_deadline: BTreeSet<(Time, Owner)>,
}

impl Timers {
    /// Starts every lease, lock delay and wait of `state` at its full length.
    #[must_use]
    pub fn start(state: &TableState, now: Time) -> Self {
        let mut timers = Self::default();
        for owner in state.owners.keys() {
            timers.update(state, now, *owner, Lease::Keep);
        }
        timers
    }

    /// Returns the time at which to call [`fire`](Self::fire).
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        self.by_deadline.first().map(|(due, _)| *due)
    }

    /// Restarts the owner's lease. Returns false, and does nothing, if its timer has fired.
    pub fn renew(&mut self, state: &TableState, now: Time, owner: Owner) -> bool {
        self.update(state, now, owner, Lease::Restart);
        !self.owners.get(&owner).is_some_and(|deadlines| deadlines.is_expiring)
    }

    /// Starts and stops timers after `state` has applied `command`. A request renews its owner's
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
            (_, Reply::Opened(owner)) | (Command::Register { owner, .. }, _) => {
                self.update(state, now, *owner, Lease::Restart);
            }
            (Command::Acquire(acquire), _) => {
                self.update(state, now, acquire.request_id.owner, Lease::Restart);
            }
            (Command::Release(release), _) => {
                self.update(state, now, release.request_id.owner, Lease::Restart);
            }
            (Command::Prepare(owner) | Command::Close(owner) | Command::EndLockDelay(owner), _) => {
                self.update(state, now, *owner, Lease::Keep);
            }
            _ => {}
        }

        for event in events {
            self.update(state, now, event.owner(), Lease::Keep);
        }
    }

    /// Returns the commands that are due. Each is harmless if it is applied late or twice.
    pub fn fire(&mut self, state: &TableState, now: Time) -> Vec<Command> {
        let mut expired = Vec::new();
        let mut commands = Vec::new();
        let mut searches = 0;

        // A timer that fires is set again, in case its command never reaches the log.
        let fire_if_due = |timer: &mut Option<Time>| {
            let is_due = timer.is_some_and(|due| due <= now);
            if is_due {
                *timer = Some(now.plus(RETRY_INTERVAL));
            }
            is_due
        };

        while let Some(&(due, owner)) = self.by_deadline.first()
            && due <= now
            && expired.len() + commands.len() < MAX_FIRED
        {
            let mut deadlines = self.owners[&owner];
            if fire_if_due(&mut deadlines.lease) {
                deadlines.is_expiring = true;
                expired.push(owner);
            }

            if fire_if_due(&mut deadlines.lock_delay) {
                commands.push(Command::EndLockDelay(owner));
            }

            if fire_if_due(&mut deadlines.search) && searches < MAX_SEARCHES {
                // An owner can close a cycle only if some request waits for one of its locks.
                let is_awaited = state.oldest_waiter_behind(owner).is_some();
                if is_awaited {
                    searches += 1;
                }
                if is_awaited && state.find_cycle(owner).is_some() {
                    commands.push(Command::BreakDeadlocks(owner));
                } else {
                    deadlines.search = None;
                }
            }

            if fire_if_due(&mut deadlines.timeout)
                && let Some(seq) = deadlines.seq
            {
                let request_id = LockRequestId { owner, seq };
                commands.push(Command::Cancel { request_id, reason: CancelReason::TimedOut });
            }

            self.set(owner, deadlines);
        }

        // Expiries go first and together, so that no lock is granted to an owner whose lease is
        // over.
        if !expired.is_empty() {
            commands.insert(0, Command::Expire(expired));
        }
        commands
    }

    /// Makes the owner's timers match its state.
    fn update(&mut self, state: &TableState, now: Time, owner: Owner, lease: Lease) {
        let Some(entry) = state.owners.get(&owner) else {
            self.set(owner, Deadlines::default());
            return;
        };

        let old = self.owners.get(&owner).copied().unwrap_or_default();
        let mut new = old;
        new.update_lease(entry, now, lease);
        new.update_wait(entry, now, state.policy);
        if new != old {
            self.set(owner, new);
        }
    }

    /// Replaces the owner's deadlines. An owner without a deadline is forgotten.
    fn set(&mut self, owner: Owner, deadlines: Deadlines) {
        if let Some(old) = self.owners.remove(&owner)
            && let Some(due) = old.earliest()
        {
            self.by_deadline.remove(&(due, owner));
        }

        if let Some(due) = deadlines.earliest() {
            self.owners.insert(owner, deadlines);
            self.by_deadline.insert((due, owner));
        }
    }
}
