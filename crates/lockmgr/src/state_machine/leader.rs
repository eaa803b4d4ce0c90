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
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use paxosrsm::{Codec, Scheduled, Scheduler};
use protocol::{Responder, Time};

use super::{Applied, LockStateMachine, Response};
use crate::{
    LockRequestId, Owner, Reply,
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
    polls: BTreeMap<Owner, (Time, LockRequestId, Responder)>,
    poll_deadlines: BTreeSet<(Time, Owner)>,
    // The replica empties both queues in each step.
    scheduled: VecDeque<Scheduled>,
    proposals: VecDeque<LogEntry>,
}

impl LockScheduler {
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
    fn end_poll(&mut self, owner: Owner) {
        if let Some((deadline, request_id, responder)) = self.polls.remove(&owner) {
            self.poll_deadlines.remove(&(deadline, owner));
            self.scheduled
                .push_back(Scheduled::AnswerNow(responder, Query::Outcome(request_id).to_bytes()));
        }
    }
}

impl Scheduler<LockStateMachine> for LockScheduler {
    fn tick(&mut self, now: Time, machine: &LockStateMachine) {
        let was_paused = now.since(self.now) > MAX_PAUSE;
        self.now = now;
        match self.timers(machine.applied) {
            Some(_) if was_paused => self.start_epoch(),
            Some(timers) => {
                let (epoch, commands) = (machine.epoch, timers.fire(&machine.state, now));
                if !commands.is_empty() {
                    self.proposals.push_back(LogEntry::Timeouts { epoch, commands });
                }
            }
            None => {}
        }
        if matches!(self.role, Role::Starting(due) if due <= now) {
            self.role = Role::Starting(now.plus(RETRY_INTERVAL));
            self.proposals.push_back(LogEntry::NewEpoch(machine.state.policy()));
        }
        while let Some(&(_, owner)) = self.poll_deadlines.first().filter(|(due, _)| *due <= now) {
            self.end_poll(owner);
        }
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

    fn on_leader_start(&mut self, _: &LockStateMachine) {
        self.start_epoch();
    }

    fn on_leader_stop(&mut self) -> Vec<Responder> {
        let old = std::mem::replace(self, Self { now: self.now, ..Self::default() });
        let polls = old.polls.into_values().map(|(.., responder)| responder);
        polls.chain(old.scheduled.into_iter().map(Scheduled::into_responder)).collect()
    }

    fn on_command(
        &mut self,
        machine: &LockStateMachine,
        responder: Responder,
        entry: Bytes,
    ) -> Option<(Responder, Bytes)> {
        // Clients retry until the first epoch has set the policy.
        if machine.epoch == 0 && matches!(LogEntry::decode(&entry), Some(LogEntry::Client(_))) {
            self.scheduled.push_back(Scheduled::Reject(responder));
            return None;
        }
        Some((responder, entry))
    }

    fn on_applied(
        &mut self,
        machine: &LockStateMachine,
        responder: Responder,
        _: &Bytes,
        response: Response,
    ) -> Option<(Responder, Response)> {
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
            self.end_poll(event.owner());
        }
        Some((responder, response))
    }

    fn on_query(
        &mut self,
        machine: &LockStateMachine,
        responder: Responder,
        query: Bytes,
    ) -> Option<(Responder, Bytes)> {
        // Also renew on arrival, so that a slow disk or peer does not cause the lease to expire.
        if let Some(Query::Renew(owner)) = Query::decode(&query) {
            self.renew(machine, owner);
        }
        Some((responder, query))
    }

    fn on_query_result(
        &mut self,
        machine: &LockStateMachine,
        responder: Responder,
        query: &Bytes,
        reply: LockServiceReply,
    ) -> Option<(Responder, LockServiceReply)> {
        match (Query::decode(query), &reply) {
            // Rules 2 and 3: an expiry may be on its way into the log. The client retries until it
            // is known whether the session has survived.
            (Some(Query::Renew(owner)), LockServiceReply::Renewed { .. })
                if !self.renew(machine, owner) =>
            {
                self.scheduled.push_back(Scheduled::Reject(responder));
                None
            }
            (Some(Query::AwaitOutcome(request_id)), LockServiceReply::Outcome(Reply::Waiting)) => {
                self.end_poll(request_id.owner);
                let deadline = self.now.plus(LONG_POLL_TIMEOUT);
                self.poll_deadlines.insert((deadline, request_id.owner));
                self.polls.insert(request_id.owner, (deadline, request_id, responder));
                None
            }
            _ => Some((responder, reply)),
        }
    }

    fn has_scheduled(&self) -> bool {
        !self.scheduled.is_empty()
    }

    fn next_scheduled(&mut self) -> Option<Scheduled> {
        self.scheduled.pop_front()
    }

    fn next_notification(&mut self) -> Option<Bytes> {
        self.proposals.pop_front().map(|entry| entry.to_bytes())
    }
}
