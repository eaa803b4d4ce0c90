//! The deadlines of leases, lock delays, waits and deadlock searches. They are never stored.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use protocol::{SeqNum, Time};

use super::state::{Phase, TableState};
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
        let fire_if_due = |timer: &mut Option<Time>| {
            let is_due = timer.is_some_and(|due| due <= now);
            if is_due {
                *timer = Some(now.plus(RETRY_INTERVAL));
            }
            is_due
        };
        while let Some(&(_, owner)) = self.by_deadline.first().filter(|(due, _)| *due <= now)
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
                let waiter = state.oldest_waiter_behind(owner);
                searches += usize::from(waiter.is_some());
                match waiter.and_then(|_| state.find_cycle(owner)) {
                    Some(_) => commands.push(Command::BreakDeadlocks(owner)),
                    None => deadlines.search = None,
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
            return self.set(owner, Deadlines::default());
        };
        let old = self.owners.get(&owner).copied().unwrap_or_default();
        let mut new = old;
        match entry.phase {
            Phase::Prepared => new.lease = None,
            Phase::Expired => {
                new.lease = None;
                new.lock_delay.get_or_insert(now.plus(entry.options.lock_delay));
            }
            _ if old.lease.is_none() || (lease == Lease::Restart && !old.is_expiring) => {
                new.lease = entry.options.lease.map(|length| now.plus(length));
            }
            _ => {}
        }
        new.seq = entry.is_waiting().then_some(entry.seq);
        if new.seq != old.seq {
            new.timeout = new.seq.map(|_| now.plus(entry.timeout));
            // No request waits for an owner that holds no locks and is last in each queue, so
            // that owner cannot close a cycle.
            let can_deadlock = state.policy == Policy::Detect && !entry.held.is_empty();
            new.search = new.seq.filter(|_| can_deadlock).map(|_| now.plus(DEADLOCK_SEARCH_DELAY));
        }
        if new != old {
            self.set(owner, new);
        }
    }

    fn set(&mut self, owner: Owner, deadlines: Deadlines) {
        let earliest = deadlines.earliest();
        let old = match earliest {
            Some(_) => self.owners.insert(owner, deadlines),
            None => self.owners.remove(&owner),
        };
        if let Some(due) = old.and_then(|old| old.earliest()) {
            self.by_deadline.remove(&(due, owner));
        }
        self.by_deadline.extend(earliest.map(|due| (due, owner)));
    }
}
