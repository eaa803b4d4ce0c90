//! The leader's in-memory state: timers, and long polls that wait for a lock.
//!
//! Leases work as in etcd: their deadlines are in the leader's memory, and only an expiry is
//! logged. Three rules ensure that an acknowledged renewal lasts for a whole lease.
//!
//! 1. A renewal is a linearizable read, so a deposed leader cannot acknowledge one.
//! 2. Once a lease's timer has fired, the leader no longer acknowledges renewals of that lease.
//! 3. A leader acknowledges renewals only after it has started an *epoch* by logging
//!    [`LogEntry::NewEpoch`]. That restarts every lease. Expiries that were proposed in earlier
//!    epochs may still be chosen, but are then ignored.

#![deny(clippy::disallowed_methods)]

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use paxosrsm::{
    Codec,
    scheduler::{Action, Event, Now, Pending, Scheduler},
};
use protocol::Time;

use super::{Applied, LockStateMachine, Response};
use crate::{
    Owner, Reply,
    message::{LockServiceReply, LogEntry, Query},
    table::{RETRY_INTERVAL, Timers},
};

/// The longest delay of a reply to [`Query::AwaitOutcome`]. Shorter than a client's attempt
/// timeout.
const LONG_POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest normal gap between two ticks. After a longer gap, the process must have been paused
/// and may have unread renewals, so the leader restarts all leases.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// The shortest delay before the next tick. Not zero, because a core must not leave a deadline that
/// is already due.
const MIN_TICK_DELAY: Duration = Duration::from_micros(1);

#[derive(Debug, Default)]
enum Role {
    #[default]
    Follower,
    /// Leader that has not started its epoch yet. Proposes [`LogEntry::NewEpoch`] at this time.
    Starting(Time),
    /// Leader whose timers reflect the first `applied` entries.
    Active { timers: Timers, applied: u64 },
}

/// The leader's part of the lock service: runs the timers and holds long polls.
///
/// It emits its entries as notifications, because only [`server`](crate::server) knows the
/// configured policy that a new epoch needs. The server submits them.
#[derive(Debug, Default)]
pub struct LockScheduler {
    now: Time,
    role: Role,
    /// At most one long poll for each session, with its deadline.
    polls: BTreeMap<Owner, (Time, Pending)>,
    poll_deadlines: BTreeSet<(Time, Owner)>,
}

impl Scheduler<LockStateMachine> for LockScheduler {
    fn step(
        &mut self,
        now: Now,
        machine: &LockStateMachine,
        event: Event<LockStateMachine>,
        out: &mut Vec<Action>,
    ) {
        match event {
            Event::Wake => self.on_wake(now.local, machine, out),
            Event::Leading(true) => self.start_epoch(),
            Event::Leading(false) => {
                let old = std::mem::replace(self, Self { now: self.now, ..Self::default() });
                out.extend(old.polls.into_values().map(|(_, request)| Action::Reject(request)));
            }
            // Clients retry until the first epoch has set the policy.
            Event::Command(request, LogEntry::Client(_)) if machine.epoch == 0 => {
                return out.push(Action::Reject(request));
            }
            Event::Applied(_, ref response) => self.on_applied(machine, response, out),
            // Also renew on arrival, so that a slow disk or peer does not cause the lease to expire.
            Event::Query(_, Query::Renew(owner)) => _ = self.renew(machine, owner),
            Event::Evaluated(request, reply) => {
                return self.on_evaluated(machine, request, &reply, out);
            }
            _ => {}
        }
        event.proceed(out);
    }

    fn deadline(&self) -> Option<Time> {
        let (tick, timer) = match &self.role {
            Role::Follower => (None, None),
            Role::Starting(due) => (Some(*due), None),
            // Tick regularly, so that an idle leader is not mistaken for a paused one.
            Role::Active { timers, .. } => (Some(self.now.plus(MAX_PAUSE / 4)), timers.deadline()),
        };
        let poll = self.poll_deadlines.first().map(|(due, _)| *due);
        let earliest = [tick, timer, poll].into_iter().flatten().min()?;
        Some(earliest.max(self.now.plus(MIN_TICK_DELAY)))
    }
}

impl LockScheduler {
    fn on_wake(&mut self, now: Time, machine: &LockStateMachine, out: &mut Vec<Action>) {
        let was_paused = now.since(self.now) > MAX_PAUSE;
        self.now = now;
        match self.timers(machine.applied) {
            Some(_) if was_paused => self.start_epoch(),
            Some(timers) => {
                let epoch = machine.epoch;
                let commands = timers.fire(&machine.state, now);
                if !commands.is_empty() {
                    out.push(Action::Notify(LogEntry::Timeouts { epoch, commands }.to_bytes()));
                }
            }
            None => {}
        }
        if matches!(self.role, Role::Starting(due) if due <= now) {
            self.role = Role::Starting(now.plus(RETRY_INTERVAL));
            out.push(Action::Notify(LogEntry::NewEpoch(machine.state.policy()).to_bytes()));
        }
        while let Some(&(_, owner)) = self.poll_deadlines.first().filter(|(due, _)| *due <= now) {
            self.end_poll(owner, out);
        }
    }

    fn on_applied(
        &mut self,
        machine: &LockStateMachine,
        response: &Response,
        out: &mut Vec<Action>,
    ) {
        match (&mut self.role, &response.reply) {
            // The reply to `NewEpoch`.
            (Role::Starting(_) | Role::Active { .. }, LockServiceReply::Policy(_)) => {
                let timers = Timers::start(&machine.state, self.now);
                self.role = Role::Active { timers, applied: machine.applied };
            }
            (Role::Active { timers, applied }, _) => {
                *applied = applied.wrapping_add(1);
                for Applied { command, reply, events } in &response.applied {
                    timers.on_applied(&machine.state, self.now, command, reply, events);
                }
            }
            _ => {}
        }
        for event in response.applied.iter().flat_map(|applied| &applied.events) {
            self.end_poll(event.owner(), out);
        }
    }

    fn on_evaluated(
        &mut self,
        machine: &LockStateMachine,
        mut request: Pending,
        reply: &LockServiceReply,
        out: &mut Vec<Action>,
    ) {
        match (Query::decode(&request.bytes), reply) {
            // Rules 2 and 3: an expiry may be on its way into the log. The client retries until it
            // is known whether the session has survived.
            (Some(Query::Renew(owner)), LockServiceReply::Renewed { .. })
                if !self.renew(machine, owner) =>
            {
                out.push(Action::Reject(request));
            }
            (Some(Query::AwaitOutcome(request_id)), LockServiceReply::Outcome(Reply::Waiting)) => {
                self.end_poll(request_id.owner, out);
                // The second evaluation must not wait again.
                request.bytes = Query::Outcome(request_id).to_bytes();
                let deadline = self.now.plus(LONG_POLL_TIMEOUT);
                self.poll_deadlines.insert((deadline, request_id.owner));
                self.polls.insert(request_id.owner, (deadline, request));
            }
            _ => out.push(Action::Reply(request, reply.to_bytes())),
        }
    }

    /// Returns the timers of an active leader. If they have missed one of the state machine's
    /// `applied_entries`, discards them and starts a new epoch instead.
    fn timers(&mut self, applied_entries: u64) -> Option<&mut Timers> {
        if matches!(self.role, Role::Active { applied, .. } if applied != applied_entries) {
            self.start_epoch();
        }
        match &mut self.role {
            Role::Active { timers, .. } => Some(timers),
            _ => None,
        }
    }

    fn start_epoch(&mut self) {
        self.role = Role::Starting(self.now.plus(MIN_TICK_DELAY));
    }

    /// Restarts the owner's lease. Returns whether the renewal may be acknowledged.
    fn renew(&mut self, machine: &LockStateMachine, owner: Owner) -> bool {
        let now = self.now;
        self.timers(machine.applied).is_some_and(|timers| timers.renew(&machine.state, now, owner))
    }

    /// Answers the owner's long poll, if it has one, with the current outcome of its request.
    fn end_poll(&mut self, owner: Owner, out: &mut Vec<Action>) {
        if let Some((deadline, request)) = self.polls.remove(&owner) {
            self.poll_deadlines.remove(&(deadline, owner));
            out.push(Action::Evaluate(request));
        }
    }
}
