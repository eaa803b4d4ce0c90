//! The leader's in-memory state: timers, and *long polls*, which are queries whose replies are held
//! back while a request waits for a lock.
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
    Command, IN_GRACE_PERIOD, LockRequestId, Locker, Reply,
    message::{LockServiceReply, LogEntry, Query},
    production::grace::{self, GraceTimer},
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

/// A client's query for the outcome of its waiting request. The leader holds the reply back.
#[derive(Debug)]
struct LongPoll {
    /// The time at which the leader replies even if the request is still waiting.
    deadline: Time,
    request: Pending,
}

/// The leader's part of the lock service: runs the timers and holds long polls.
///
/// It emits its entries as notifications, because only [`server`](crate::server) knows the
/// configured policy that a new epoch needs. The server submits them.
#[derive(Debug, Default)]
pub struct LockScheduler {
    now: Time,
    role: Role,
    /// At most one long poll for each session.
    polls: BTreeMap<Locker, LongPoll>,
    /// The sessions in `polls`, ordered by the deadlines of their long polls.
    poll_deadlines: BTreeSet<(Time, Locker)>,
    grace: GraceTimer,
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
            Event::StartedLeading => self.start_epoch(),
            Event::StoppedLeading => self.step_down(out),
            // Clients retry until the first epoch has set the policy.
            Event::Command(request, LogEntry::Client(_)) if machine.epoch == 0 => {
                out.push(Action::Reject(request));
                return;
            }
            // Only a recovery begins a grace period, so an old state never lacks one.
            Event::Command(request, LogEntry::Client(Command::Open { .. }))
                if grace::is_running(&machine.state) =>
            {
                let reply = LockServiceReply::Outcome(Reply::Refused(IN_GRACE_PERIOD));
                out.push(Action::Reply(request, reply.to_bytes()));
                return;
            }
            Event::Applied(_, _, ref response) => self.on_applied(machine, response, out),
            // Restart the lease as soon as the renewal arrives, and again in `on_evaluated`. Otherwise
            // the lease could expire while a slow disk or peer delays the read.
            Event::Query(_, Query::Renew(locker)) => {
                self.renew(machine, locker);
            }
            Event::Evaluated(request, query, reply) => {
                self.on_evaluated(machine, request, query, &reply, out);
                return;
            }
            _ => {}
        }

        event.proceed(out);
    }

    fn deadline(&self) -> Option<Time> {
        let for_role = match &self.role {
            Role::Follower => None,
            Role::Starting(deadline) => Some(*deadline),
            Role::Active { timers, .. } => {
                // Tick regularly, so that an idle leader is not mistaken for a paused one.
                let tick = self.now.plus(MAX_PAUSE / 4);
                Some(timers.deadline().map_or(tick, |deadline| deadline.min(tick)))
            }
        };
        let for_polls = self.poll_deadlines.first().map(|(deadline, _)| *deadline);

        let earliest = [for_role, for_polls].into_iter().flatten().min()?;
        Some(earliest.max(self.now.plus(MIN_TICK_DELAY)))
    }
}

impl LockScheduler {
    /// Discards the timers, and rejects the long polls so that their clients find the new leader.
    fn step_down(&mut self, out: &mut Vec<Action>) {
        self.role = Role::Follower;
        self.poll_deadlines.clear();
        for poll in std::mem::take(&mut self.polls).into_values() {
            out.push(Action::Reject(poll.request));
        }
    }

    /// Does what is due at `now`: fires timers, proposes a new epoch, and ends long polls.
    fn on_wake(&mut self, now: Time, machine: &LockStateMachine, out: &mut Vec<Action>) {
        let was_paused = now.since(self.now) > MAX_PAUSE;
        self.now = now;

        match self.timers(machine.applied) {
            Some(_) if was_paused => self.start_epoch(),
            Some(timers) => {
                let mut commands = timers.fire(&machine.state, now);
                commands.extend(self.grace.advance(&machine.state, now));
                if !commands.is_empty() {
                    let entry = LogEntry::Timeouts { epoch: machine.epoch, commands };
                    out.push(Action::Notify(entry.to_bytes()));
                }
            }
            None => {}
        }

        // A proposal may be lost, so the leader repeats `NewEpoch` until the entry is applied.
        if matches!(self.role, Role::Starting(deadline) if deadline <= now) {
            self.role = Role::Starting(now.plus(RETRY_INTERVAL));
            out.push(Action::Notify(LogEntry::NewEpoch(machine.state.policy()).to_bytes()));
        }

        while let Some(&(deadline, locker)) = self.poll_deadlines.first()
            && deadline <= now
        {
            self.end_poll(locker, out);
        }
    }

    /// Brings the timers and long polls up to date with an entry that the replica has applied.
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

        // An event may have ended the wait of its locker.
        for event in response.applied.iter().flat_map(|applied| &applied.events) {
            self.end_poll(event.locker(), out);
        }
    }

    /// Decides what to do with the result of a query: send it, reject the query, or hold it back.
    fn on_evaluated(
        &mut self,
        machine: &LockStateMachine,
        request: Pending,
        query: Query,
        reply: &LockServiceReply,
        out: &mut Vec<Action>,
    ) {
        match (query, reply) {
            // Rules 2 and 3: an expiry may be on its way into the log. The client retries until it
            // is known whether the session has survived.
            (Query::Renew(locker), LockServiceReply::Renewed { .. })
                if !self.renew(machine, locker) =>
            {
                out.push(Action::Reject(request));
            }
            (Query::AwaitOutcome(request_id), LockServiceReply::Outcome(Reply::Waiting)) => {
                self.start_poll(request_id, request, out);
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

    /// Restarts the locker's lease. Returns whether the renewal may be acknowledged.
    fn renew(&mut self, machine: &LockStateMachine, locker: Locker) -> bool {
        let now = self.now;
        self.timers(machine.applied).is_some_and(|timers| timers.renew(&machine.state, now, locker))
    }

    /// Holds back `request`, which asks for the outcome of `request_id`. It replaces the locker's
    /// earlier long poll.
    fn start_poll(
        &mut self,
        request_id: LockRequestId,
        mut request: Pending,
        out: &mut Vec<Action>,
    ) {
        let locker = request_id.locker;
        self.end_poll(locker, out);

        // The second evaluation must not wait again.
        request.bytes = Query::Outcome(request_id).to_bytes();
        let deadline = self.now.plus(LONG_POLL_TIMEOUT);
        self.poll_deadlines.insert((deadline, locker));
        self.polls.insert(locker, LongPoll { deadline, request });
    }

    /// Answers the locker's long poll, if it has one, with the current outcome of its request.
    fn end_poll(&mut self, locker: Locker, out: &mut Vec<Action>) {
        if let Some(poll) = self.polls.remove(&locker) {
            self.poll_deadlines.remove(&(poll.deadline, locker));
            out.push(Action::Evaluate(poll.request));
        }
    }
}
